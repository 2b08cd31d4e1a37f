//! Polls the agents for the fleet's membership, one agent per poll in round-robin order. The
//! results update `Fleet`.

use std::collections::{BTreeSet, HashMap};
use std::net::SocketAddr;
use std::time::Duration;

use mtxfleet_wire::{FleetView, NodeFacts, NodeId, StreamName, StreamView};
use serde::de::DeserializeOwned;
use tokio::net::lookup_host;
use tokio::task::JoinSet;
use tokio::time::timeout;

use crate::fleet::Fleet;

/// The timeout for agent requests and DNS lookups. An unresponsive agent delays the next poll by
/// this much.
const TIMEOUT: Duration = Duration::from_secs(1);

/// One in this many polls goes to an agent that failed its previous poll.
const RETRY_UNRESPONSIVE_EVERY: u32 = 20;

#[derive(Debug)]
pub struct Agents {
    client: reqwest::Client,
    /// The agent URLs from the command line (the seeds). They are always polled in turn with the
    /// others, because all the addresses that were learned from the fleet may become stale.
    seeds: Vec<String>,
    /// The API token. It is sent only to the agents named on the command line, because addresses
    /// that were learned from the fleet are not trusted.
    token: Option<String>,
    /// The URL of the most recently polled agent.
    last: String,
    poll_count: u32,
    /// Agents that failed their most recent poll. This can be permanent, because an agent may
    /// listen only on loopback.
    unresponsive: BTreeSet<String>,
    /// Resolved addresses of nodes that advertise a host name.
    addresses: HashMap<String, SocketAddr>,
    /// Requests to the addresses of dead agents. Each returns the URL and the response.
    probes: JoinSet<Option<(String, FleetView)>>,
}

/// Returns a builder that opens no file, so that it also works while the proxy has no free file
/// descriptor. The system's CA certificates are loaded when a server first needs them.
pub fn client() -> reqwest::ClientBuilder {
    // The connect timeout is divided among all addresses of a host name, so that one dead address
    // does not use up the whole timeout.
    mtxfleet_sys::agent_credentials::direct_to(Vec::new())
        .connect_timeout(TIMEOUT / 2)
        .timeout(TIMEOUT)
}

impl Agents {
    pub fn new(seed_urls: &[String], token: Option<String>) -> Result<Self, reqwest::Error> {
        let client = client().build()?;
        let seeds = seed_urls
            .iter()
            .map(|url| url.trim_end_matches('/').to_owned())
            .collect();
        Ok(Self {
            client,
            seeds,
            token,
            last: String::new(),
            poll_count: 0,
            unresponsive: BTreeSet::new(),
            addresses: HashMap::new(),
            probes: JoinSet::new(),
        })
    }

    /// Polls the next agent. Agents are polled in rotation because any one of them may be
    /// partitioned from the fleet without knowing.
    pub async fn poll(&mut self, known: &Fleet) -> Result<FleetView, reqwest::Error> {
        self.last = self.next(known);
        let view = self.fleet().await;
        if view.is_ok() {
            self.unresponsive.remove(&self.last);
        } else {
            self.unresponsive.insert(self.last.clone());
        }
        view
    }

    /// Removes the dead nodes whose address another fleet has taken. That fleet's servers pass the
    /// health checks, so they would get clients. Call this after each poll. It does not wait.
    pub fn remove_displaced(&mut self, known: &mut Fleet) {
        while let Some(probed) = self.probes.try_join_next() {
            if let Ok(Some((agent, view))) = probed {
                known.remove_if_foreign(&agent, &view);
            }
        }
        if !self.probes.is_empty() {
            return;
        }

        for node in known.nodes.values().filter(|node| !node.has_agent()) {
            let agent = node.agent.clone();
            let request = self.client.get(format!("{agent}/v1/fleet")).send();
            self.probes
                .spawn(async move { Some((agent, request.await.ok()?.json().await.ok()?)) });
        }
    }

    /// Returns the URL of the most recently polled agent, and whether that agent was named on the
    /// command line.
    pub fn last(&self) -> (&str, bool) {
        (&self.last, self.seeds.contains(&self.last))
    }

    fn next(&mut self, known: &Fleet) -> String {
        self.poll_count = self.poll_count.wrapping_add(1);
        // Poll each agent from the command line once first. The nodes that were saved before this
        // process started may belong to a different fleet.
        if let Some(url) = self.seeds.get(self.poll_count.wrapping_sub(1) as usize) {
            return url.clone();
        }

        let mut all: BTreeSet<&String> = known.agents().chain(&self.seeds).collect();
        if all.iter().all(|url| self.unresponsive.contains(*url)) {
            // No agent is responding, so no agent can report that another one has recovered. Try
            // the agents of all known nodes.
            all.extend(known.nodes.values().map(|node| &node.agent));
        }

        let (unresponsive, answering): (Vec<&String>, Vec<&String>) = all
            .iter()
            .partition(|url| self.unresponsive.contains(**url));
        if !answering.is_empty()
            && !unresponsive.is_empty()
            && self.poll_count.is_multiple_of(RETRY_UNRESPONSIVE_EVERY)
        {
            return unresponsive
                [(self.poll_count / RETRY_UNRESPONSIVE_EVERY) as usize % unresponsive.len()]
            .clone();
        }

        let from = if answering.is_empty() {
            unresponsive
        } else {
            answering
        };
        let next = from
            .iter()
            .find(|url| ***url > self.last)
            .or_else(|| from.first());
        next.map(|url| (*url).clone()).unwrap_or_default()
    }

    /// Returns the streams that `nodes` are serving over HLS, according to the most recently polled
    /// agent.
    pub async fn hls_streams_on(
        &self,
        nodes: &BTreeSet<&NodeId>,
    ) -> Result<BTreeSet<StreamName>, reqwest::Error> {
        let streams: Vec<StreamView> = self.get("/v1/streams").await?;
        let played = streams
            .into_iter()
            .filter(|view| view.stream.hls && nodes.contains(&view.node));
        Ok(played.map(|view| view.stream.name).collect())
    }

    async fn get<T: DeserializeOwned>(&self, path: &str) -> Result<T, reqwest::Error> {
        let request = self.client.get(format!("{}{path}", self.last));
        let request = match self.token.as_ref().filter(|_| self.last().1) {
            Some(token) => request.bearer_auth(token),
            None => request,
        };
        request.send().await?.error_for_status()?.json().await
    }

    async fn fleet(&mut self) -> Result<FleetView, reqwest::Error> {
        let mut view: FleetView = self.get("/v1/fleet").await?;
        // Resolve host names here, because HAProxy resolves them only at startup. A name that does
        // not resolve is left unchanged.
        let has_name = |facts: &&mut NodeFacts| facts.rtsp.parse::<SocketAddr>().is_err();
        let facts = view
            .members
            .iter_mut()
            .filter_map(|member| member.facts.as_mut());
        let named: Vec<&mut NodeFacts> = facts.filter(has_name).collect();
        let look_up = |name: String| async move { lookup_host(name).await.ok()?.next() };
        self.addresses
            .extend(look_up_all(named.iter().map(|facts| facts.rtsp.clone()), look_up).await);

        for facts in named {
            if let Some(address) = self.addresses.get(&facts.rtsp) {
                facts.rtsp = address.to_string();
            }
        }
        Ok(view)
    }
}

/// Resolves host names concurrently. Names that fail or time out are omitted.
async fn look_up_all<F: Future<Output = Option<SocketAddr>> + Send + 'static>(
    names: impl Iterator<Item = String>,
    look_up: impl Fn(String) -> F,
) -> Vec<(String, SocketAddr)> {
    let in_time = |name: String| {
        let looking_up = timeout(TIMEOUT, look_up(name.clone()));
        async move { Some((name, looking_up.await.ok()??)) }
    };
    names
        .map(in_time)
        .collect::<JoinSet<_>>()
        .join_all()
        .await
        .into_iter()
        .flatten()
        .collect()
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use mtxfleet_wire::{Liveness, Mono, NodeState};
    use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
    use tokio::net::{TcpListener, TcpSocket, TcpStream};
    use tokio::sync::Barrier;

    use super::*;
    use crate::fixtures::{member, view};

    #[tokio::test]
    async fn token_is_sent_only_to_seed_agents() {
        _ = rustls::crypto::ring::default_provider().install_default();
        let bind = async || TcpListener::bind("127.0.0.1:0").await.unwrap();
        let named = bind().await;
        let discovered = bind().await;
        let url = |listener: &TcpListener| format!("http://{}", listener.local_addr().unwrap());
        let mut agents = Agents::new(&[url(&named) + "/"], Some("secret".to_owned())).unwrap();
        for (listener, expects_token) in [(named, true), (discovered, false)] {
            agents.last = url(&listener);
            let asked = async {
                let mut request = [0; 4096];
                let length = listener
                    .accept()
                    .await
                    .unwrap()
                    .0
                    .read(&mut request)
                    .await
                    .unwrap();
                String::from_utf8_lossy(&request[..length]).to_lowercase()
            };

            let (_, request) = tokio::join!(agents.fleet(), asked);
            assert_eq!(
                request.contains("authorization: bearer secret"),
                expects_token,
                "{request}"
            );
        }
    }

    /// A view in which `dist-2` has the agent at `url`, and each node has the certificate of `keys`.
    fn view_with_keys(keys: [&str; 2], second: Liveness, url: &str) -> FleetView {
        let mut members = [(1, Liveness::Alive), (2, second)]
            .map(|(number, liveness)| member(number, liveness, NodeState::Active));
        for (member, key) in members.iter_mut().zip(keys) {
            member.facts.as_mut().unwrap().tls.agent = Some(key.to_owned());
        }
        members[1].facts.as_mut().unwrap().http = url.to_owned();
        view(members.into())
    }

    #[test]
    fn discovered_agent_needs_a_known_key() {
        let url = "http://dist-2";
        let mut known = Fleet::default();
        known.merge(
            Mono::default(),
            &view_with_keys(["a", "a"], Liveness::Alive, url),
        );
        for (keys, is_ours) in [(["a", "rotated"], true), (["b", "b"], false)] {
            let view = view_with_keys(keys, Liveness::Alive, url);
            assert_eq!(known.accepts_response_from((url, false), &view), is_ours);
        }
        assert_eq!(known.nodes.len(), 1);
    }

    #[tokio::test]
    async fn dead_node_stays_removed_while_another_fleet_has_its_address() {
        _ = rustls::crypto::ring::default_provider().install_default();
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let url = format!("http://{}", listener.local_addr().unwrap());
        let foreign = view_with_keys(["b", "b"], Liveness::Alive, &url);
        let body = serde_json::to_string(&foreign).unwrap();
        let response = format!(
            "HTTP/1.1 200 OK\r\nContent-Length: {}\r\n\r\n{body}",
            body.len()
        );
        tokio::spawn(async move {
            while let Ok((mut socket, _)) = listener.accept().await {
                _ = socket.read(&mut [0; 4096]).await;
                _ = socket.write_all(response.as_bytes()).await;
            }
        });

        let ours = |liveness| view_with_keys(["a", "a"], liveness, &url);
        let mut known = Fleet::default();
        known.merge(Mono::default(), &ours(Liveness::Dead));
        assert_eq!(known.nodes.len(), 2);
        let mut agents = Agents::new(&[], None).unwrap();
        let removed = async {
            while known.nodes.len() == 2 {
                agents.remove_displaced(&mut known);
                tokio::time::sleep(TIMEOUT / 100).await;
            }
        };
        timeout(30 * TIMEOUT, removed).await.unwrap();

        for (liveness, count) in [(Liveness::Dead, 1), (Liveness::Alive, 2)] {
            known.merge(Mono::default(), &ours(liveness));
            assert_eq!(known.nodes.len(), count);
        }
    }

    #[tokio::test]
    async fn dead_address_of_a_host_name_is_skipped() {
        _ = rustls::crypto::ring::default_provider().install_default();
        let lives = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let port = lives.local_addr().unwrap().port();
        let gone = SocketAddr::from(([127, 0, 0, 2], port));
        let socket = TcpSocket::new_v4().unwrap();
        socket.bind(gone).unwrap();

        let _listens = socket.listen(0).unwrap();
        // Fill the accept backlog, so that further connection attempts get no response.
        let mut waiting = Vec::new();
        while let Ok(connected) = timeout(TIMEOUT / 5, TcpStream::connect(gone)).await {
            waiting.push(connected.unwrap());
        }

        let mut agents = Agents::new(&[], None).unwrap();
        let addresses = [gone, lives.local_addr().unwrap()];
        agents.client = client()
            .resolve_to_addrs("agents.example", &addresses)
            .build()
            .unwrap();
        agents.last = format!("http://agents.example:{port}");

        // On a busy machine, the first poll may time out.
        let asks = async { while agents.fleet().await.is_err() {} };
        tokio::select! {
            () = asks => panic!("the listener never responds, so no poll can succeed"),
            accepted = timeout(30 * TIMEOUT, lives.accept()) => drop(accepted.unwrap().unwrap()),
        }
    }

    #[tokio::test]
    async fn host_names_are_resolved_concurrently() {
        let names = ["a", "b", "c"].map(str::to_owned);
        let address = SocketAddr::from(([10, 0, 0, 7], 8554));
        // No lookup completes until all of them have started.
        let all = Arc::new(Barrier::new(names.len()));
        let look_up = |_| {
            let all = Arc::clone(&all);
            async move {
                all.wait().await;
                Some(address)
            }
        };
        assert_eq!(look_up_all(names.into_iter(), look_up).await.len(), 3);
    }

    #[test]
    fn seed_agents_are_polled_first() {
        _ = rustls::crypto::ring::default_provider().install_default();
        let mut known = Fleet::example();
        known
            .nodes
            .values_mut()
            .for_each(|node| node.agent = "http://10.0.0.1".to_owned());

        let mut agents = Agents::new(&["http://a", "http://b"].map(str::to_owned), None).unwrap();
        let asked = [(); 3].map(|()| {
            agents.last = agents.next(&known);
            agents.last.clone()
        });
        assert_eq!(asked, ["http://a", "http://b", "http://10.0.0.1"]);
    }

    #[test]
    fn agents_rotate_and_unresponsive_ones_are_polled_rarely() {
        _ = rustls::crypto::ring::default_provider().install_default();
        let named = ["http://a", "http://b", "http://c"].map(str::to_owned);
        let mut agents = Agents::new(&named, None).unwrap();
        let mut next = |unresponsive: &[&str]| {
            agents.unresponsive = unresponsive.iter().map(|url| (*url).to_owned()).collect();
            agents.last = agents.next(&Fleet::default());
            agents.last.clone()
        };
        assert_eq!(
            [next(&[]), next(&[]), next(&[]), next(&[])],
            ["http://a", "http://b", "http://c", "http://a"]
        );

        let asked: Vec<String> = (0..RETRY_UNRESPONSIVE_EVERY)
            .map(|_| next(&["http://b", "http://c"]))
            .collect();
        assert_eq!(
            asked.iter().filter(|url| *url == "http://a").count() as u32,
            RETRY_UNRESPONSIVE_EVERY - 1
        );
        assert_ne!(
            next(&["http://a", "http://b", "http://c"]),
            "",
            "an agent should be polled even if none responds"
        );
    }

    /// Returns the agents polled during `turns` retry cycles, given which agents are unresponsive.
    fn asked(named: &[&str], known: &Fleet, unresponsive: &[&str], turns: u32) -> BTreeSet<String> {
        _ = rustls::crypto::ring::default_provider().install_default();
        let mut agents =
            Agents::new(&Vec::from_iter(named.iter().map(ToString::to_string)), None).unwrap();
        agents.poll_count = RETRY_UNRESPONSIVE_EVERY;
        agents.unresponsive = unresponsive.iter().map(ToString::to_string).collect();
        let next = |_| {
            agents.last = agents.next(known);
            agents.last.clone()
        };
        (0..turns * RETRY_UNRESPONSIVE_EVERY).map(next).collect()
    }

    #[test]
    fn every_unresponsive_agent_is_retried() {
        let named = ["http://a", "http://b", "http://c"];
        assert_eq!(asked(&named, &Fleet::default(), &named[..2], 2).len(), 3);
    }

    #[test]
    fn dead_agents_are_polled_when_no_other_responds() {
        let mut known = Fleet::default();
        let members = vec![
            member(1, Liveness::Alive, NodeState::Active),
            member(2, Liveness::Dead, NodeState::Active),
        ];
        known.merge(Mono::default(), &view(members));
        known
            .nodes
            .iter_mut()
            .for_each(|(id, node)| node.agent = format!("http://{id}"));
        assert!(!asked(&["http://gone"], &known, &["http://gone"], 2).contains("http://dist-2"));
        assert!(
            asked(
                &["http://gone"],
                &known,
                &["http://gone", "http://dist-1"],
                1
            )
            .contains("http://dist-2")
        );
    }

    #[test]
    fn client_builds_without_reading_the_system_certificates() {
        const FILE: &str = "SSL_CERT_FILE";
        if std::env::var_os(FILE).is_some_and(|file| file == "/dev/null") {
            mtxfleet_sys::tls::install_crypto();
            client().build().unwrap();
            return;
        }

        // Run this test again in a process that can read no CA certificate.
        let name = "agents::tests::client_builds_without_reading_the_system_certificates";
        let output = std::process::Command::new(std::env::current_exe().unwrap())
            .args(["--exact", name])
            .env(FILE, "/dev/null")
            .env_remove("SSL_CERT_DIR")
            .output()
            .unwrap();
        let printed = String::from_utf8_lossy(&output.stdout);
        assert!(printed.contains(" 1 passed"), "{printed}");
    }
}
