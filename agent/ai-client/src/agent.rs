//! How an agent is asked over HTTP.

use std::time::Duration;

use mtxfleet_wire::KEPT_FOR;
use serde::de::DeserializeOwned;
use url::Url;

use crate::config::Trust;

const CONNECT: Duration = Duration::from_secs(2);

/// How long after one agent the next is asked.
const NEXT_AFTER: Duration = Duration::from_millis(200);

/// For each answer.
pub(crate) const ANSWER: Duration = Duration::from_secs(2);

/// Of an answer. 10,000 streams on one page are some 4 MiB.
const LARGEST: usize = 16 << 20;

/// Characters: a sentence or two.
const LONGEST_REASON: usize = 300;

/// For agents. Behind `https://` the worker's own authorities count beside the machine's.
pub(crate) fn http_client(trust: &Trust) -> reqwest::Result<reqwest::Client> {
    // Another provider may have been installed by the application; either will do.
    let _ = rustls::crypto::ring::default_provider().install_default();
    let own = match trust {
        // It was read a moment ago.
        Trust::Authorities(file) => {
            reqwest::Certificate::from_pem_bundle(&mtxfleet_wire::pem_of(std::fs::read(file).unwrap_or_default()))?
        }
        Trust::Machine | Trust::Certificate(_) => Vec::new(),
    };
    let builder = || reqwest::Client::builder().no_proxy().connect_timeout(CONNECT).pool_idle_timeout(KEPT_FOR);
    // A small container has no authorities, and plain HTTP needs none.
    builder().tls_certs_merge(own).build().or_else(|_| builder().tls_certs_only([]).build())
}

/// The first answer. One may be switched off, so the next is asked a moment later.
pub(crate) async fn first_of<'a, T, F: Future<Output = Result<T, String>>>(
    agents: &'a [Url],
    ask: impl Fn(&'a Url) -> F,
) -> Result<T, String> {
    if agents.is_empty() {
        return Err("none is configured".to_owned());
    }
    let in_turn = |(asked, before): (F, u32)| {
        Box::pin(async move {
            tokio::time::sleep(NEXT_AFTER * before).await;
            asked.await
        })
    };
    let asked: Vec<_> = agents.iter().map(ask).zip(0..).map(in_turn).collect();
    Ok(futures::future::select_ok(asked).await?.0)
}

/// `/v1/WHAT` of an agent.
pub(crate) fn url(agent: &Url, what: &str) -> String {
    format!("{}/v1/{what}", agent.as_str().trim_end_matches('/'))
}

/// `GET /v1/WHAT` of an agent.
pub(crate) async fn get<T: DeserializeOwned>(http: &reqwest::Client, agent: &Url, what: &str) -> Result<T, String> {
    let asked = async {
        let mut answer = http.get(url(agent, what)).send().await?.error_for_status()?;
        let mut body = Vec::new();
        while let Some(bytes) = answer.chunk().await? {
            body.extend_from_slice(&bytes);
            if body.len() > LARGEST {
                break;
            }
        }
        Ok::<_, reqwest::Error>(body)
    };
    let body = tokio::time::timeout(ANSWER, asked).await.map_err(|_| format!("no answer in {ANSWER:?}"))?;
    serde_json::from_slice(&body.map_err(|error| error.to_string())?).map_err(|error| error.to_string())
}

/// Why an agent has refused something: it answers with a problem (RFC 9457), and what lies between with anything.
pub(crate) fn reason(answer: &str) -> String {
    let problem: Option<serde_json::Value> = serde_json::from_str(answer).ok();
    let detail = problem.as_ref().and_then(|problem| problem["detail"].as_str().or(problem["error"].as_str()));
    detail.unwrap_or(answer).trim().chars().take(LONGEST_REASON).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_machine_without_authorities_speaks_plain_http() {
        const FILE: &str = "SSL_CERT_FILE";
        const NONE: &str = "/dev/null";
        if std::env::var_os(FILE).is_some_and(|file| file == NONE) {
            let _ = rustls::crypto::ring::default_provider().install_default();
            assert!(reqwest::Client::builder().build().is_err(), "it has some");
            http_client(&Trust::Machine).expect("a client");
            return;
        }
        // Again, in a process that finds none.
        let name = "agent::tests::a_machine_without_authorities_speaks_plain_http";
        let mut again = std::process::Command::new(std::env::current_exe().expect("this test"));
        again.args(["--exact", name]).env(FILE, NONE).env_remove("SSL_CERT_DIR");
        let output = again.output().expect("it runs");
        let said = String::from_utf8_lossy(&output.stdout);
        assert!(output.status.success() && said.contains("1 passed"), "{said}");
    }
}
