//! An in-memory mock of an S3 bucket at `/recordings`. It lists only a few objects per page, to
//! exercise pagination.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;

use axum::Router;
use axum::body::Bytes;
use axum::extract::{Query, State};
use axum::http::{HeaderMap, Method, StatusCode, Uri};
use axum::middleware::map_response;
use axum::response::Response;

/// The number of objects per page of a listing.
const PAGE: usize = 2;

#[derive(Debug, Default)]
pub struct Bucket {
    pub objects: BTreeMap<String, Bytes>,
    pub puts: u32,
    pub refuses: bool,
    /// An upload is rejected if its path contains one of these strings. An upload whose path
    /// contains one of the strings in `endless` never finishes.
    pub refused: Vec<String>,
    pub endless: Vec<String>,
    /// The number of uploads that have started. No upload completes until this number reaches
    /// `waits_for`.
    uploads_started: u32,
    pub waits_for: u32,
}

#[derive(Debug, Clone, Default)]
pub struct Store(Arc<Mutex<Bucket>>);

impl Store {
    /// Stores a segment as if a node had uploaded it.
    pub fn insert(&self, key: &str, segment: Vec<u8>) {
        self.bucket()
            .objects
            .insert(format!("berlin/{key}"), segment.into());
    }

    pub fn bucket(&self) -> MutexGuard<'_, Bucket> {
        self.0.lock().expect("no test panicked in it")
    }

    fn is_waiting(&self) -> bool {
        let bucket = self.bucket();
        bucket.uploads_started < bucket.waits_for
    }

    /// Starts the server and returns its address.
    pub async fn start(&self) -> SocketAddr {
        let listener = tokio::net::TcpListener::bind("127.0.0.1:0")
            .await
            .expect("a port");
        let address = listener.local_addr().expect("bound");
        let router = Router::new()
            .fallback(answer)
            .layer(map_response(async |response: Response| {
                ([("etag", "\"x\"")], response)
            }))
            .with_state(self.clone());
        tokio::spawn(async move { axum::serve(listener, router).await });
        address
    }
}

async fn answer(
    State(store): State<Store>,
    method: Method,
    uri: Uri,
    Query(query): Query<BTreeMap<String, String>>,
    headers: HeaderMap,
    body: Bytes,
) -> (StatusCode, Bytes) {
    let header = |name: &str| {
        headers
            .get(name)
            .and_then(|value| value.to_str().ok())
            .unwrap_or_default()
    };
    let is_signed = header("authorization").starts_with("AWS4-HMAC-SHA256 Credential=AKIDEXAMPLE/")
        && header("authorization").contains("/eu-central-1/s3/aws4_request")
        && header("x-amz-content-sha256") == "UNSIGNED-PAYLOAD";
    if method == Method::PUT {
        store.bucket().uploads_started += 1;
        while store.is_waiting() {
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
    }

    let is_one_of = |names: &[String]| {
        names
            .iter()
            .any(|name| method == Method::PUT && uri.path().contains(name))
    };
    if is_one_of(&store.bucket().endless) {
        std::future::pending::<()>().await;
    }

    let mut bucket = store.bucket();
    if !is_signed || bucket.refuses || is_one_of(&bucket.refused) {
        return (
            StatusCode::FORBIDDEN,
            "<Error><Code>AccessDenied</Code></Error>".into(),
        );
    }

    match (method, uri.path().strip_prefix("/recordings")) {
        (Method::PUT, Some(key)) => {
            assert_eq!(header("content-length"), body.len().to_string());
            bucket.puts += 1;
            bucket
                .objects
                .insert(key.trim_start_matches('/').to_owned(), body);
            (StatusCode::OK, Bytes::new())
        }
        // S3 may return an empty page before the last one, so this store always does.
        (Method::GET, Some("")) if !query.contains_key("continuation-token") => {
            let text = "<ListBucketResult><IsTruncated>true</IsTruncated><NextContinuationToken>a/b=</NextContinuationToken></ListBucketResult>";
            (StatusCode::OK, text.into())
        }
        (Method::GET, Some("")) => {
            let prefix = &query["prefix"];
            let after = &query["start-after"];
            let is_asked = |key: &str| {
                key.strip_prefix(prefix.as_str())
                    .is_some_and(|name| !name.contains('/'))
                    && key > after.as_str()
            };
            let found = bucket
                .objects
                .iter()
                .filter(|(key, _)| is_asked(key))
                .take(PAGE);
            let listed = |(key, bytes): (&String, &Bytes)| {
                format!(
                    "<Contents><Key>{key}</Key><ETag>&quot;x&quot;</ETag><Size>{}</Size></Contents>",
                    bytes.len()
                )
            };
            let listed: String = found.map(listed).collect();
            let text = format!(
                "<?xml version=\"1.0\"?>\n<ListBucketResult xmlns=\"http://s3.amazonaws.com/doc/2006-03-01/\">\
                 <Name>recordings</Name>{listed}</ListBucketResult>"
            );

            (StatusCode::OK, text.into())
        }
        (Method::GET, Some(key)) => match bucket.objects.get(key.trim_start_matches('/')) {
            Some(bytes) => (StatusCode::OK, bytes.clone()),
            None => (StatusCode::NOT_FOUND, Bytes::new()),
        },
        _ => (StatusCode::METHOD_NOT_ALLOWED, Bytes::new()),
    }
}
