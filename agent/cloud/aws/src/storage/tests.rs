//! Tests the storage client against an in-memory store that can imitate the quirks of different providers.

use std::collections::BTreeMap;
use std::sync::Mutex;

use axum::Router;
use axum::body::Bytes;
use axum::extract::{Query, State};
use axum::http::{HeaderMap, Uri};
use base64::Engine as _;
use base64::prelude::BASE64_STANDARD;
use md5::{Digest as _, Md5};

use super::*;

#[derive(Debug, Default)]
struct Bucket {
    /// The stored objects, keyed by their full path.
    objects: BTreeMap<String, Vec<u8>>,
    /// The parts of the current multipart upload, keyed by part number.
    parts: BTreeMap<String, Vec<u8>>,
    /// Whether uploads need a checksum, as in a bucket with Object Lock.
    wants_sums: bool,
    sums: usize,
    /// Whether the bucket is addressed by host name.
    by_host: bool,
    /// Whether a POST needs a Content-Length, as in Google Cloud Storage.
    wants_lengths: bool,
    /// Whether the store responds once with `SlowDown` to the second part.
    is_busy: bool,
}

type Shared = Arc<Mutex<Bucket>>;

async fn start(bucket: Bucket, path: &str) -> (Shared, Storage) {
    _ = rustls::crypto::ring::default_provider().install_default();
    let shared = Arc::new(Mutex::new(bucket));
    let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.expect("a port");
    let url = format!("http://{}{path}", listener.local_addr().expect("bound")).parse().expect("a URL");
    let router = Router::new().fallback(answer).with_state(Arc::clone(&shared));
    tokio::spawn(async move { axum::serve(listener, router).await });
    let keys = Keys::Fixed { id: "id".to_owned(), secret: "secret".to_owned() };
    let storage = Storage::new(&url, "us-east-1".to_owned(), keys, || UnixMillis(1_577_836_800_000));
    (shared, Storage { part: 10, ..storage.expect("on this machine") })
}

type Answer = (StatusCode, [(&'static str, String); 1], String);

fn says(status: StatusCode, text: &str) -> Answer {
    (status, [("etag", String::new())], text.to_owned())
}

fn refuses(status: StatusCode, code: &str) -> Answer {
    says(status, &format!("<Error><Code>{code}</Code></Error>"))
}

async fn answer(
    State(bucket): State<Shared>,
    method: Method,
    uri: Uri,
    Query(query): Query<BTreeMap<String, String>>,
    headers: HeaderMap,
    body: Bytes,
) -> Answer {
    let mut bucket = bucket.lock().expect("no test panicked in it");
    match method {
        Method::GET => bucket.list(uri.path(), &query["prefix"]),
        Method::PUT => {
            let sum = headers.get("content-md5").map(|sum| *sum == BASE64_STANDARD.encode(Md5::digest(&body)));
            bucket.sums += usize::from(sum.is_some());
            if sum == Some(false) || bucket.wants_sums && sum.is_none() {
                return refuses(StatusCode::BAD_REQUEST, "InvalidRequest");
            }
            bucket.put(uri.path(), query.get("partNumber"), body)
        }
        Method::POST if bucket.wants_lengths && !headers.contains_key("content-length") => {
            says(StatusCode::LENGTH_REQUIRED, "")
        }
        _ => bucket.upload(uri.path(), &method, query.get("uploadId"), &String::from_utf8_lossy(&body)),
    }
}

impl Bucket {
    fn list(&self, path: &str, prefix: &str) -> Answer {
        match (self.by_host, path) {
            (false, "/") => says(StatusCode::OK, "<ListAllMyBucketsResult></ListAllMyBucketsResult>"),
            (false, "/recordings") | (true, "/") => {
                let found = self.objects.iter().filter_map(|(path, body)| {
                    let key = path.trim_start_matches(if self.by_host { "/" } else { "/recordings/" });
                    let size = body.len();
                    key.starts_with(prefix).then(|| format!("<Contents><Key>{key}</Key><Size>{size}</Size></Contents>"))
                });
                says(StatusCode::OK, &format!("<ListBucketResult>{}</ListBucketResult>", found.collect::<String>()))
            }
            _ => refuses(StatusCode::NOT_FOUND, if self.by_host { "NoSuchKey" } else { "NoSuchBucket" }),
        }
    }

    fn put(&mut self, path: &str, part: Option<&String>, body: Bytes) -> Answer {
        if body.len() > 10 {
            return refuses(StatusCode::BAD_REQUEST, "EntityTooLarge");
        }
        let Some(part) = part else {
            self.objects.insert(path.to_owned(), body.into());
            return says(StatusCode::OK, "");
        };
        if path.ends_with("/refused") {
            return refuses(StatusCode::FORBIDDEN, "AccessDenied");
        }
        if part == "2" && std::mem::take(&mut self.is_busy) {
            return refuses(StatusCode::SERVICE_UNAVAILABLE, "SlowDown");
        }
        self.parts.insert(part.clone(), body.into());
        (StatusCode::OK, [("etag", format!("\"of{part}\""))], String::new())
    }

    fn upload(&mut self, path: &str, method: &Method, id: Option<&String>, parts: &str) -> Answer {
        let Some(id) = id else {
            self.parts.insert("begun".to_owned(), Vec::new());
            return says(StatusCode::OK, "<InitiateResult><UploadId>a/b+c</UploadId></InitiateResult>");
        };
        assert_eq!(id, "a/b+c");
        let held = std::mem::take(&mut self.parts);
        if method == Method::POST {
            let named = |number: &str| {
                let named = format!("<PartNumber>{number}</PartNumber><ETag>&quot;of{number}&quot;</ETag>");
                number == "begun" || parts.contains(&named)
            };
            assert!(held.keys().all(|number| named(number)), "{parts}");
            self.objects.insert(path.to_owned(), held.into_values().flatten().collect());
        }
        says(StatusCode::OK, "")
    }
}

fn file(text: &str) -> tempfile::NamedTempFile {
    let file = tempfile::NamedTempFile::new().expect("a file");
    std::fs::write(&file, text).expect("written");
    file
}

#[tokio::test]
async fn a_bucket_that_wants_checksums_gets_them_and_no_other_has_files_read_twice() {
    for wants_sums in [false, true] {
        let (bucket, storage) = start(Bucket { wants_sums, ..Bucket::default() }, "/recordings/yard").await;
        for key in ["1", "2"] {
            storage.put(key, file("frames").path(), 6).await.expect("taken");
        }
        let bucket = bucket.lock().expect("no panic");
        assert_eq!((bucket.objects.len(), bucket.sums), (2, if wants_sums { 2 } else { 0 }));
        assert_eq!(bucket.objects["/recordings/yard/1"], b"frames");
    }
}

#[tokio::test]
async fn what_is_too_large_goes_in_parts_and_leaves_none_where_one_is_refused() {
    let (bucket, storage) = start(Bucket { wants_sums: true, ..Bucket::default() }, "/recordings").await;
    let large = file("the frames of a whole day, and more");
    storage.put("cam1/day", large.path(), 29).await.expect("taken");
    let refused = storage.put("cam1/refused", large.path(), 29).await;
    assert!(matches!(refused, Err(StorageError::Refused("s3:PutObject", refusal)) if refusal.code == "AccessDenied"));
    let bucket = bucket.lock().expect("no panic");
    assert_eq!(bucket.objects["/recordings/cam1/day"], b"the frames of a whole day, an");
    assert_eq!((bucket.objects.len(), bucket.parts.len()), (1, 0));
}

async fn takes_parts(bucket: Bucket) {
    let (bucket, storage) = start(bucket, "/recordings").await;
    storage.put("cam1/day", file("the frames of a whole day").path(), 25).await.expect("taken");
    assert_eq!(bucket.lock().expect("no panic").objects["/recordings/cam1/day"], b"the frames of a whole day");
}

#[tokio::test]
async fn a_storage_that_wants_the_length_of_an_empty_request_takes_parts() {
    takes_parts(Bucket { wants_lengths: true, ..Bucket::default() }).await;
}

#[tokio::test]
async fn a_part_for_which_the_storage_was_too_busy_is_sent_again() {
    takes_parts(Bucket { is_busy: true, ..Bucket::default() }).await;
}

#[tokio::test]
async fn a_bucket_is_found_whether_its_name_is_in_the_host_or_in_the_path() {
    for (by_host, path, expected) in [
        (true, "/yard/north", "/yard/north/cam1/1"),
        (true, "", "/cam1/1"),
        (false, "/recordings/north", "/recordings/north/cam1/1"),
    ] {
        let (bucket, storage) = start(Bucket { by_host, ..Bucket::default() }, path).await;
        assert_eq!(storage.list("cam1", "").await.expect("listed"), []);
        storage.put("cam1/1", file("frames").path(), 6).await.expect("taken");
        assert_eq!(storage.list("cam1", "").await.expect("listed"), [Object { key: "cam1/1".to_owned(), size: 6 }]);
        assert!(bucket.lock().expect("no panic").objects.contains_key(expected), "{expected}");
    }
    let (_bucket, storage) = start(Bucket::default(), "/nowhere/north").await;
    let refused = storage.list("cam1", "").await.expect_err("the host has other buckets").to_string();
    assert_eq!(refused, "s3:ListBucket: the object store returned 404 Not Found NoSuchBucket");
}

#[tokio::test]
async fn a_proxy_of_the_environment_leads_to_the_storage() {
    let (_bucket, storage) = start(Bucket::default(), "/recordings").await;
    assert!([&storage.http, &storage.puts].iter().all(|client| format!("{client:?}").contains("proxies")));
}
