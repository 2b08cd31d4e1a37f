//! A minimal mock of AWS. It serves metadata by path and returns the responses that a test has
//! queued for each action.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::net::SocketAddr;
use std::sync::{Arc, Mutex, MutexGuard};

use axum::Router;
use axum::extract::{ConnectInfo, State};
use axum::http::{HeaderMap, Method, StatusCode, Uri};
use axum::middleware::map_response;
use axum::response::Response;
use mtxfleet_aws::{Aws, AwsSettings, Endpoints, Machine, Metadata};
use mtxfleet_wire::{Role, UnixMillis};
use url::Url;
use url::form_urlencoded::parse;

pub type Call = BTreeMap<String, String>;

#[derive(Debug, Default)]
pub struct MockState {
    /// The metadata values, keyed by their path under `/latest/`.
    pub metadata: BTreeMap<String, String>,
    /// The paths under `/latest/` that return status 500.
    pub broken: BTreeSet<String>,
    /// The status of token requests. A token is issued only if it is 200.
    pub token_status: u16,
    /// The number of tokens issued. Only the latest token is valid.
    pub tokens: u32,
    /// The queued responses for each action.
    pub answers: BTreeMap<String, VecDeque<(u16, String)>>,
    /// The default response for each action, used when none is queued. A key can also be an access
    /// key ID. Its value is then the error that S3 returns for requests that are signed with that
    /// key.
    pub always: BTreeMap<String, String>,
    /// Every call received. The field `key` is the access key ID that signed it.
    pub calls: Vec<Call>,
}

#[derive(Debug, Clone)]
pub struct Cloud {
    pub url: Url,
    state: Arc<Mutex<MockState>>,
}

impl Cloud {
    pub async fn start() -> Self {
        // An error only means that a provider is already installed.
        _ = rustls::crypto::ring::default_provider().install_default();
        let listener = tokio::net::TcpListener::bind("127.0.0.1:0")
            .await
            .expect("a port");
        let url = format!("http://{}", listener.local_addr().expect("bound"))
            .parse()
            .expect("a URL");
        let cloud = Self {
            url,
            state: Arc::default(),
        };
        let router = Router::new()
            .fallback(answer)
            .layer(map_response(async |response: Response| {
                ([("etag", "\"x\"")], response)
            }))
            .with_state(cloud.clone());

        tokio::spawn(async move {
            axum::serve(
                listener,
                router.into_make_service_with_connect_info::<SocketAddr>(),
            )
            .await
        });

        let mut state = cloud.state();
        state.token_status = 200;
        for (path, text) in [
            ("meta-data/instance-id", "i-1"),
            ("meta-data/local-ipv4", "10.0.0.7"),
            ("meta-data/placement/region", "eu-central-1"),
            ("meta-data/placement/availability-zone", "eu-central-1a"),
            (
                "meta-data/tags/instance/aws:autoscaling:groupName",
                "viewers",
            ),
            ("meta-data/iam/security-credentials/", "agent"),
        ] {
            state.metadata.insert(path.to_owned(), text.to_owned());
        }

        state.give_credentials("AKFIRST", "2030-01-01T00:00:00Z");
        drop(state);
        cloud
    }

    pub fn state(&self) -> MutexGuard<'_, MockState> {
        self.state.lock().expect("no test panicked in it")
    }

    pub fn answer(&self, action: &str, status: u16, body: &str) {
        self.state()
            .answers
            .entry(action.to_owned())
            .or_default()
            .push_back((status, body.to_owned()));
    }

    /// Returns the `Action` of each call since this was last called, in order.
    pub fn actions(&self) -> Vec<String> {
        std::mem::take(&mut self.state().calls)
            .into_iter()
            .map(|call| call["Action"].clone())
            .collect()
    }

    pub fn metadata(&self) -> Metadata {
        let url = || Some(self.url.clone());
        let endpoints = Endpoints {
            metadata: url(),
            autoscaling: url(),
            elb: url(),
            others: url(),
        };
        Metadata::new(&endpoints.resolve().expect("all on this machine")).expect("a client")
    }

    /// Returns a client for the distribution node on `i-1`, with its clock set to 2020.
    pub async fn aws(&self) -> Aws {
        let metadata = self.metadata();
        let url = || Some(self.url.clone());
        let endpoints = Endpoints {
            metadata: url(),
            autoscaling: url(),
            elb: url(),
            others: url(),
        };
        let settings = AwsSettings {
            endpoints: endpoints.resolve().expect("all on this machine"),
            cluster: "prod".parse().expect("valid"),
            role: Role::Distribution,
            machine: Machine::fetch(&metadata).await.expect("known"),
            target_groups: Vec::new(),
            wall: || UnixMillis(1_577_836_800_000),
        };

        Aws::new(settings, metadata)
    }
}

impl MockState {
    pub fn give_credentials(&mut self, key: &str, until: &str) {
        let given = format!(
            r#"{{"Code": "Success", "AccessKeyId": "{key}", "SecretAccessKey": "s", "Token": "t", "Expiration": "{until}"}}"#
        );
        self.metadata
            .insert("meta-data/iam/security-credentials/agent".to_owned(), given);
    }
}

async fn answer(
    State(cloud): State<Cloud>,
    ConnectInfo(from): ConnectInfo<SocketAddr>,
    method: Method,
    uri: Uri,
    headers: HeaderMap,
    body: String,
) -> (StatusCode, String) {
    let mut state = cloud.state();
    let header = |name: &str| {
        headers
            .get(name)
            .and_then(|value| value.to_str().ok())
            .unwrap_or_default()
    };
    let status = |status: u16| StatusCode::from_u16(status).expect("valid");
    let key = header("authorization")
        .split(['=', '/'])
        .nth(1)
        .unwrap_or_default()
        .to_owned();

    match (method, uri.path().strip_prefix("/latest/")) {
        (Method::PUT, Some("api/token")) => {
            state.tokens += u32::from(state.token_status == 200);
            (
                status(state.token_status),
                format!("token-{}", state.tokens),
            )
        }
        (Method::GET, Some(_))
            if header("x-aws-ec2-metadata-token") != format!("token-{}", state.tokens) =>
        {
            (StatusCode::UNAUTHORIZED, String::new())
        }
        (Method::GET, Some(path)) if state.broken.contains(path) => {
            (StatusCode::INTERNAL_SERVER_ERROR, String::new())
        }
        (Method::GET, Some(path)) => match state.metadata.get(path) {
            Some(text) => (StatusCode::OK, text.clone()),
            None => (StatusCode::NOT_FOUND, String::new()),
        },
        _ if header("x-amz-target") == "secretsmanager.GetSecretValue" => {
            let asked: serde_json::Value = serde_json::from_str(&body).unwrap_or_default();
            match state
                .always
                .get(asked["SecretId"].as_str().unwrap_or_default())
            {
                Some(text) => (
                    StatusCode::OK,
                    serde_json::json!({ "SecretString": text }).to_string(),
                ),
                None => (
                    StatusCode::BAD_REQUEST,
                    r#"{"__type": "ResourceNotFoundException"}"#.to_owned(),
                ),
            }
        }
        _ if header("x-amz-target").starts_with("Logs_") => {
            let action = header("x-amz-target")
                .split('.')
                .nth(1)
                .unwrap_or_default()
                .to_owned();
            let call = [
                ("Action", action.clone()),
                ("body", body),
                ("key", key),
                ("from", from.to_string()),
            ];
            state
                .calls
                .push(call.map(|(name, value)| (name.to_owned(), value)).into());

            let next = state.answers.get_mut(&action).and_then(VecDeque::pop_front);
            let (code, text) = next.unwrap_or((200, "{}".to_owned()));
            (status(code), text)
        }
        // S3 requests have no action name.
        _ if header("x-amz-content-sha256") == "UNSIGNED-PAYLOAD" => {
            let token = header("x-amz-security-token");
            let call = [
                ("Action", "s3"),
                ("path", uri.path()),
                ("key", key.as_str()),
                ("token", token),
            ];
            state.calls.push(
                call.map(|(name, value)| (name.to_owned(), value.to_owned()))
                    .into(),
            );

            let refusal = state.always.get(&key).cloned();
            refusal.map_or((StatusCode::OK, String::new()), |text| {
                (StatusCode::BAD_REQUEST, text)
            })
        }
        _ => {
            let mut call: Call = parse(body.as_bytes()).into_owned().collect();
            call.insert("key".to_owned(), key);
            let action = call["Action"].clone();
            state.calls.push(call);

            let next = state.answers.get_mut(&action).and_then(VecDeque::pop_front);
            let (code, result) = next
                .unwrap_or_else(|| (200, state.always.get(&action).cloned().unwrap_or_default()));
            let body = match code {
                200 => format!(
                    "<{action}Response><{action}Result>{result}</{action}Result></{action}Response>"
                ),
                _ => format!(
                    "<ErrorResponse><Error><Type>Sender</Type>{result}</Error><RequestId>r</RequestId></ErrorResponse>"
                ),
            };
            (status(code), body)
        }
    }
}
