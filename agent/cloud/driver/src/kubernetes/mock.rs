//! A mock Kubernetes API server with one Deployment, its pods and one Secret. Its ReplicaSet
//! controller chooses the pods to remove in the same order as the real one.

use std::collections::{BTreeMap, VecDeque};
use std::sync::{Arc, Mutex, MutexGuard};

use axum::Json;
use axum::extract::{Query, State};
use axum::http::{HeaderMap, Method, StatusCode, Uri};
use serde_json::{Value, json};

use super::KubernetesSettings;
use super::deployments::DELETION_COST;

/// The number of items per page in the mock's list responses. It is small because a real API server
/// may return fewer items than the client's limit.
const PAGE_SIZE: usize = 2;

#[derive(Debug, Clone)]
pub struct Pod {
    pub name: String,
    pub phase: &'static str,
    pub ready: bool,
    pub terminating: bool,
    pub template: &'static str,
    pub annotations: BTreeMap<String, String>,
}

/// Fails the next request whose method and path contain `request`.
#[derive(Debug)]
pub struct Fault {
    pub request: &'static str,
    pub status: StatusCode,
    /// Whether the request takes effect although it fails.
    pub takes_effect: bool,
}

#[derive(Debug, Default)]
pub struct Cluster {
    pub token: String,
    pub replicas: usize,
    pub pods: Vec<Pod>,
    pub faults: VecDeque<Fault>,
    /// A replica count that another client sets just before the next scale request.
    pub concurrent_scale: Option<usize>,
    /// While this is true, the controller does not act on a changed replica count.
    pub is_controller_paused: bool,
    secret: Value,
    version: u64,
    created: u32,
}

pub struct MockApiServer {
    cluster: Arc<Mutex<Cluster>>,
    pub settings: KubernetesSettings,
    task: tokio::task::JoinHandle<()>,
    _credentials: tempfile::TempDir,
}

impl MockApiServer {
    pub async fn start(replicas: usize) -> Self {
        let mut cluster = Cluster {
            replicas,
            secret: json!({}),
            ..Cluster::default()
        };
        cluster.reconcile();

        let cluster = Arc::new(Mutex::new(cluster));
        let listener = tokio::net::TcpListener::bind("127.0.0.1:0")
            .await
            .expect("a free port");
        let credentials = tempfile::tempdir().expect("a temporary directory");
        let settings = KubernetesSettings {
            namespace: "video".to_owned(),
            api_url: format!("http://{}", listener.local_addr().expect("bound"))
                .parse()
                .ok(),
            credentials_dir: credentials.path().to_owned(),
            settings_secret: None,
            watched_deployments: Vec::new(),
            ingestion_deployment: Some("missing".to_owned()),
            distribution_deployment: Some("dist".to_owned()),
        };

        let router = axum::Router::new()
            .fallback(handle)
            .with_state(Arc::clone(&cluster));
        let task = tokio::spawn(async move {
            axum::serve(listener, router)
                .await
                .expect("the server runs")
        });
        let server = Self {
            cluster,
            settings,
            task,
            _credentials: credentials,
        };

        server.rotate_token("first");
        server
    }

    pub fn cluster(&self) -> MutexGuard<'_, Cluster> {
        self.cluster.lock().expect("not poisoned")
    }

    /// Replaces the token as the kubelet does, and stops accepting the previous one.
    pub fn rotate_token(&self, token: &str) {
        std::fs::write(
            self.settings.credentials_dir.join("token"),
            format!("{token}\n"),
        )
        .expect("written");
        self.cluster().token = token.to_owned();
    }

    pub fn fail_next(&self, request: &'static str, status: StatusCode, takes_effect: bool) {
        self.cluster().faults.push_back(Fault {
            request,
            status,
            takes_effect,
        });
    }

    /// Returns the names of the pods that are not terminating.
    pub fn present(&self) -> Vec<String> {
        self.cluster()
            .pods
            .iter()
            .filter(|pod| !pod.terminating)
            .map(|pod| pod.name.clone())
            .collect()
    }

    /// Closes the listening socket.
    pub async fn stop(&mut self) {
        self.task.abort();
        _ = (&mut self.task).await;
    }
}

async fn handle(
    State(cluster): State<Arc<Mutex<Cluster>>>,
    method: Method,
    uri: Uri,
    Query(query): Query<BTreeMap<String, String>>,
    headers: HeaderMap,
    body: String,
) -> (StatusCode, Json<Value>) {
    let mut cluster = cluster.lock().expect("not poisoned");
    let request = format!("{method} {}", uri.path().replace("/namespaces/video/", " "));
    let described = format!("{request}?{}", uri.query().unwrap_or_default());
    let result = if headers["authorization"] != format!("Bearer {}", cluster.token) {
        Err(StatusCode::UNAUTHORIZED)
    } else if method == Method::PATCH && headers["content-type"] != "application/merge-patch+json" {
        Err(StatusCode::UNSUPPORTED_MEDIA_TYPE)
    } else if method == Method::PATCH && !query.contains_key("fieldManager") {
        // A real server would record the change under the manager "unknown".
        Err(StatusCode::BAD_REQUEST)
    } else {
        let body = serde_json::from_str(&body).unwrap_or_default();
        match cluster
            .faults
            .pop_front_if(|fault| described.contains(fault.request))
        {
            Some(fault) if fault.takes_effect => cluster
                .respond(&request, &query, &body)
                .and(Err(fault.status)),
            Some(fault) => Err(fault.status),
            None => cluster.respond(&request, &query, &body),
        }
    };

    cluster.reconcile();
    match result {
        Ok(object) => (StatusCode::OK, Json(object)),
        Err(status) => (
            status,
            Json(json!({"kind": "Status", "message": format!("{request} failed")})),
        ),
    }
}

impl Cluster {
    pub fn pod(&mut self, name: &str) -> Result<&mut Pod, StatusCode> {
        self.pods
            .iter_mut()
            .find(|pod| pod.name == name)
            .ok_or(StatusCode::NOT_FOUND)
    }

    fn respond(
        &mut self,
        request: &str,
        query: &BTreeMap<String, String>,
        body: &Value,
    ) -> Result<Value, StatusCode> {
        let metadata = json!({"name": "dist", "resourceVersion": self.version.to_string()});
        match request {
            "GET /apis/apps/v1 deployments/dist" => {
                let selector = json!({"matchLabels": {"app": "fleet", "role": "dist"}});
                return Ok(
                    json!({"metadata": metadata, "spec": {"replicas": self.replicas, "selector": selector}}),
                );
            }
            "GET /api/v1 pods" => return Ok(self.list_pods(query)),
            "GET /api/v1 secrets/state" => {
                return Ok(json!({"metadata": metadata, "data": self.secret}));
            }
            "PATCH /api/v1 secrets/state" => {
                self.advance_version(body)?;
                self.secret = body["data"].clone();
            }
            "PATCH /apis/apps/v1 deployments/dist/scale" => {
                if let Some(replicas) = self.concurrent_scale.take() {
                    (self.replicas, self.version) = (replicas, self.version + 1);
                }
                self.advance_version(body)?;
                self.replicas =
                    body["spec"]["replicas"].as_u64().expect("a replica count") as usize;
            }
            _ => match request
                .split_once(" /api/v1 pods/")
                .ok_or(StatusCode::NOT_FOUND)?
            {
                ("DELETE", name) => self.pod(name)?.terminating = true,
                ("PATCH", name) => {
                    let annotations = &mut self.pod(name)?.annotations;
                    for (key, value) in body["metadata"]["annotations"]
                        .as_object()
                        .expect("annotations")
                    {
                        match value.as_str() {
                            Some(value) => annotations.insert(key.clone(), value.to_owned()),
                            None => annotations.remove(key),
                        };
                    }
                }
                // The Kubernetes Role in the Helm chart allows no other requests.
                _ => return Err(StatusCode::FORBIDDEN),
            },
        }

        Ok(json!({}))
    }

    fn advance_version(&mut self, patch: &Value) -> Result<(), StatusCode> {
        if patch["metadata"]["resourceVersion"]
            .as_str()
            .is_some_and(|version| version != self.version.to_string())
        {
            return Err(StatusCode::CONFLICT);
        }
        self.version += 1;
        Ok(())
    }

    fn list_pods(&self, query: &BTreeMap<String, String>) -> Value {
        assert_eq!(query["labelSelector"], "app=fleet,role=dist");
        let first: usize = query
            .get("continue")
            .and_then(|token| token.parse().ok())
            .unwrap_or(0);
        let to_json = |pod: &Pod| {
            json!({
                "metadata": {
                    "name": pod.name,
                    "creationTimestamp": "2020-01-01T00:00:00Z",
                    "deletionTimestamp": pod.terminating.then_some("2020-01-02T00:00:00Z"),
                    "labels": {"pod-template-hash": pod.template},
                    "annotations": pod.annotations,
                },
                "status": {
                    "phase": pod.phase,
                    "conditions": [{"type": "Ready", "status": if pod.ready { "True" } else { "False" }}],
                },
            })
        };

        let items: Vec<Value> = self
            .pods
            .iter()
            .skip(first)
            .take(PAGE_SIZE)
            .map(to_json)
            .collect();
        let next = first + PAGE_SIZE;
        let metadata = if next < self.pods.len() {
            json!({"continue": next.to_string()})
        } else {
            json!({})
        };

        json!({"metadata": metadata, "items": items})
    }

    /// Creates or removes pods until their number matches the replica count.
    fn reconcile(&mut self) {
        while !self.is_controller_paused {
            let present: Vec<_> = self
                .pods
                .iter_mut()
                .filter(|pod| !pod.terminating && pod.phase != "Failed")
                .collect();
            if present.len() == self.replicas {
                return;
            }

            if present.len() > self.replicas {
                let cost = |pod: &Pod| {
                    pod.annotations
                        .get(DELETION_COST)
                        .map_or(0, |cost| cost.parse().expect("a cost"))
                };

                // If several pods rank equally, the newest is removed.
                let victim = present
                    .into_iter()
                    .rev()
                    .min_by_key(|pod| (pod.phase != "Pending", pod.ready, cost(pod)));
                victim.expect("there is a surplus").terminating = true;
            } else {
                self.created += 1;
                let name = format!("dist-{}", self.created);
                let annotations = BTreeMap::new();
                self.pods.push(Pod {
                    name,
                    phase: "Running",
                    ready: true,
                    terminating: false,
                    template: "a",
                    annotations,
                });
            }
        }
    }
}
