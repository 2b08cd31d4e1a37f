//! Tests the storage client against an in-memory store that can imitate the quirks of different
//! providers.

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
    needs_checksums: bool,
    sums: usize,
    /// Whether the bucket is addressed by host name.
    by_host: bool,
    /// Whether a POST needs a Content-Length, as in Google Cloud Storage.
    wants_lengths: bool,
    /// Whether the store responds once with `SlowDown` to the second part.
    is_busy: bool,
    /// A proxy's status and page, with which it answers the request that would create an object.
    intercepts: Option<(StatusCode, &'static str)>,
}

type Shared = Arc<Mutex<Bucket>>;

async fn start(bucket: Bucket, path: &str) -> (Shared, Storage) {
    _ = rustls::crypto::ring::default_provider().install_default();
    let shared = Arc::new(Mutex::new(bucket));
    let listener = tokio::net::TcpListener::bind("127.0.0.1:0")
        .await
        .expect("a port");
    let url = format!("http://{}{path}", listener.local_addr().expect("bound"))
        .parse()
        .expect("a URL");
    let router = Router::new()
        .fallback(answer)
        .with_state(Arc::clone(&shared));
    tokio::spawn(async move { axum::serve(listener, router).await });

    let keys = Keys::Fixed {
        id: "id".to_owned(),
        secret: "secret".to_owned(),
    };
    let storage = Storage::new(&url, "us-east-1".to_owned(), keys, || {
        UnixMillis(1_577_836_800_000)
    });
    (
        shared,
        Storage {
            part: 10,
            ..storage.expect("on this machine")
        },
    )
}

type Answer = (StatusCode, [(&'static str, String); 1], String);

fn respond(status: StatusCode, text: &str) -> Answer {
    (status, [("etag", String::new())], text.to_owned())
}

fn refuses(status: StatusCode, code: &str) -> Answer {
    respond(status, &format!("<Error><Code>{code}</Code></Error>"))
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
    let creates_object = match method {
        Method::PUT => query.is_empty(),
        _ => method == Method::POST && query.contains_key("uploadId"),
    };
    if let Some((status, page)) = bucket.intercepts.filter(|_| creates_object) {
        let header = if page.is_empty() { "location" } else { "etag" };
        return (status, [(header, "/sign-in".to_owned())], page.to_owned());
    }

    match method {
        _ if uri.path() == "/sign-in" => respond(StatusCode::OK, ""),
        Method::HEAD => match bucket.objects.get(uri.path()) {
            Some(object) => respond(StatusCode::OK, &String::from_utf8_lossy(object)),
            None => respond(StatusCode::NOT_FOUND, ""),
        },
        Method::GET => bucket.list(uri.path(), &query["prefix"]),
        Method::PUT => {
            let sum = headers
                .get("content-md5")
                .map(|sum| *sum == BASE64_STANDARD.encode(Md5::digest(&body)));
            bucket.sums += usize::from(sum.is_some());
            if sum == Some(false) || bucket.needs_checksums && sum.is_none() {
                return refuses(StatusCode::BAD_REQUEST, "InvalidRequest");
            }
            bucket.put(uri.path(), query.get("partNumber"), body)
        }
        Method::POST if bucket.wants_lengths && !headers.contains_key("content-length") => {
            respond(StatusCode::LENGTH_REQUIRED, "")
        }
        _ => bucket.upload(
            uri.path(),
            &method,
            query.get("uploadId"),
            &String::from_utf8_lossy(&body),
        ),
    }
}

impl Bucket {
    fn list(&self, path: &str, prefix: &str) -> Answer {
        match (self.by_host, path) {
            (false, "/") => respond(
                StatusCode::OK,
                "<ListAllMyBucketsResult></ListAllMyBucketsResult>",
            ),
            (false, "/recordings") | (true, "/") => {
                let found = self.objects.iter().filter_map(|(path, body)| {
                    let key =
                        path.trim_start_matches(if self.by_host { "/" } else { "/recordings/" });
                    let size = body.len();
                    key.starts_with(prefix).then(|| {
                        format!("<Contents><Key>{key}</Key><Size>{size}</Size></Contents>")
                    })
                });
                respond(
                    StatusCode::OK,
                    &format!(
                        "<ListBucketResult>{}</ListBucketResult>",
                        found.collect::<String>()
                    ),
                )
            }
            _ => refuses(
                StatusCode::NOT_FOUND,
                if self.by_host {
                    "NoSuchKey"
                } else {
                    "NoSuchBucket"
                },
            ),
        }
    }

    fn put(&mut self, path: &str, part: Option<&String>, body: Bytes) -> Answer {
        if body.len() > 10 {
            return refuses(StatusCode::BAD_REQUEST, "EntityTooLarge");
        }
        let Some(part) = part else {
            self.objects.insert(path.to_owned(), body.into());
            return respond(StatusCode::OK, "");
        };
        if path.ends_with("/refused") {
            return refuses(StatusCode::FORBIDDEN, "AccessDenied");
        }
        if part == "2" && std::mem::take(&mut self.is_busy) {
            return refuses(StatusCode::SERVICE_UNAVAILABLE, "SlowDown");
        }

        self.parts.insert(part.clone(), body.into());
        (
            StatusCode::OK,
            [("etag", format!("\"of{part}\""))],
            String::new(),
        )
    }

    fn upload(&mut self, path: &str, method: &Method, id: Option<&String>, parts: &str) -> Answer {
        let Some(id) = id else {
            self.parts.insert("begun".to_owned(), Vec::new());
            return respond(
                StatusCode::OK,
                "<InitiateResult><UploadId>a/b+c</UploadId></InitiateResult>",
            );
        };

        assert_eq!(id, "a/b+c");
        let held = std::mem::take(&mut self.parts);
        if method == Method::POST {
            let named = |number: &str| {
                let named =
                    format!("<PartNumber>{number}</PartNumber><ETag>&quot;of{number}&quot;</ETag>");
                number == "begun" || parts.contains(&named)
            };
            assert!(held.keys().all(|number| named(number)), "{parts}");
            self.objects
                .insert(path.to_owned(), held.into_values().flatten().collect());
        }

        respond(StatusCode::OK, "")
    }
}

fn file(text: &str) -> tempfile::NamedTempFile {
    let file = tempfile::NamedTempFile::new().expect("a file");
    std::fs::write(&file, text).expect("written");
    file
}

#[tokio::test]
async fn checksums_are_sent_only_if_required() {
    for needs_checksums in [false, true] {
        let (bucket, storage) = start(
            Bucket {
                needs_checksums,
                ..Bucket::default()
            },
            "/recordings/yard",
        )
        .await;
        for key in ["1", "2"] {
            storage
                .put(key, file("frames").path(), 6)
                .await
                .expect("taken");
        }

        let bucket = bucket.lock().expect("no panic");
        assert_eq!(
            (bucket.objects.len(), bucket.sums),
            (2, if needs_checksums { 2 } else { 0 })
        );
        assert_eq!(bucket.objects["/recordings/yard/1"], b"frames");
    }
}

#[tokio::test]
async fn large_file_uses_multipart_and_a_failure_aborts_it() {
    let (bucket, storage) = start(
        Bucket {
            needs_checksums: true,
            ..Bucket::default()
        },
        "/recordings",
    )
    .await;
    let large = file("the frames of a whole day, and more");
    storage
        .put("cam1/day", large.path(), 29)
        .await
        .expect("taken");

    let refused = storage.put("cam1/refused", large.path(), 29).await;
    assert!(
        matches!(refused, Err(StorageError::Refused("s3:PutObject", refusal)) if refusal.code == "AccessDenied")
    );

    let bucket = bucket.lock().expect("no panic");
    assert_eq!(
        bucket.objects["/recordings/cam1/day"],
        b"the frames of a whole day, an"
    );
    assert_eq!((bucket.objects.len(), bucket.parts.len()), (1, 0));
}

async fn assert_multipart_succeeds(bucket: Bucket) {
    let (bucket, storage) = start(bucket, "/recordings").await;
    storage
        .put("cam1/day", file("the frames of a whole day").path(), 25)
        .await
        .expect("taken");
    assert_eq!(
        bucket.lock().expect("no panic").objects["/recordings/cam1/day"],
        b"the frames of a whole day"
    );
}

#[tokio::test]
async fn multipart_works_if_empty_posts_need_a_length() {
    assert_multipart_succeeds(Bucket {
        wants_lengths: true,
        ..Bucket::default()
    })
    .await;
}

#[tokio::test]
async fn upload_times_out_only_without_progress() {
    use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};

    // Each step exceeds the buffers of the sockets, so the client must read from disk in it.
    const STEP: u64 = 16 << 20;
    const LENGTH: u64 = 4 * STEP;
    _ = rustls::crypto::ring::default_provider().install_default();
    let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
    let url = format!("http://{}/recordings", listener.local_addr().unwrap());
    let keys = Keys::Fixed {
        id: "id".to_owned(),
        secret: "secret".to_owned(),
    };
    let storage = Storage::new(&url.parse().unwrap(), "us-east-1".to_owned(), keys, || {
        UnixMillis(1_577_836_800_000)
    })
    .unwrap();
    let segment = tempfile::NamedTempFile::new().unwrap();
    segment.as_file().set_len(LENGTH).unwrap();

    let slow_store = async {
        let (mut socket, _) = listener.accept().await.unwrap();
        let mut buffer = vec![0; STEP as usize];
        for step in 0..LENGTH / STEP {
            if step > 0 {
                tokio::time::pause();
                tokio::time::advance(Duration::from_secs(400)).await;
                tokio::time::resume();
            }
            _ = socket.read_exact(&mut buffer).await;
        }
        _ = socket
            .write_all(
                b"HTTP/1.1 200 OK\r\netag: \"1\"\r\ncontent-length: 0\r\nconnection: close\r\n\r\n",
            )
            .await;
        socket
    };
    let upload = || storage.put("cam1/day", segment.path(), LENGTH);

    let (slow, _socket) = tokio::join!(upload(), slow_store);
    slow.expect("it took 20 minutes, but never paused for 10");
    tokio::select! {
        stalled = upload() => assert!(stalled.unwrap_err().to_string().contains("no progress")),
        () = async {
            let (mut socket, _) = listener.accept().await.unwrap();
            socket.read_u8().await.unwrap();
            tokio::time::pause();
            tokio::time::sleep(Duration::from_secs(3_600)).await;
        } => panic!("the upload still waits for a store that reads nothing"),
    }
}

#[tokio::test]
async fn throttled_part_is_retried() {
    assert_multipart_succeeds(Bucket {
        is_busy: true,
        ..Bucket::default()
    })
    .await;
}

#[tokio::test]
async fn response_of_a_proxy_does_not_count_as_an_upload() {
    let answers = [
        (StatusCode::OK, "<html>Please sign in</html>"),
        (StatusCode::OK, ""),
        (StatusCode::SEE_OTHER, ""),
    ];
    for answer in answers {
        // The larger file needs a multipart upload.
        for length in [6, 25] {
            let proxied = Bucket {
                intercepts: Some(answer),
                ..Bucket::default()
            };
            let (bucket, storage) = start(proxied, "/recordings").await;
            let frames = file("the frames of a whole day");
            let put = storage.put("cam1/day", frames.path(), length).await;
            assert!(put.is_err(), "{answer:?}, {length} bytes");

            // An unusual response is enough if the store does have the object.
            let stored = vec![b'x'; length as usize];
            let key = "/recordings/cam1/day".to_owned();
            bucket.lock().expect("no panic").objects.insert(key, stored);
            let put = storage.put("cam1/day", frames.path(), length).await;
            assert_eq!(put.is_ok(), answer.0.is_success(), "{answer:?}, {put:?}");
        }
    }
}

#[tokio::test]
async fn host_and_path_addressing_are_both_detected() {
    for (by_host, path, expected) in [
        (true, "/yard/north", "/yard/north/cam1/1"),
        (true, "", "/cam1/1"),
        (false, "/recordings/north", "/recordings/north/cam1/1"),
    ] {
        let (bucket, storage) = start(
            Bucket {
                by_host,
                ..Bucket::default()
            },
            path,
        )
        .await;
        assert_eq!(storage.list("cam1", "").await.expect("listed"), []);

        storage
            .put("cam1/1", file("frames").path(), 6)
            .await
            .expect("taken");
        assert_eq!(
            storage.list("cam1", "").await.expect("listed"),
            [Object {
                key: "cam1/1".to_owned(),
                size: 6
            }]
        );
        assert!(
            bucket
                .lock()
                .expect("no panic")
                .objects
                .contains_key(expected),
            "{expected}"
        );
    }

    let (_bucket, storage) = start(Bucket::default(), "/nowhere/north").await;
    let refused = storage
        .list("cam1", "")
        .await
        .expect_err("the host has other buckets")
        .to_string();
    assert_eq!(
        refused,
        "s3:ListBucket: the object store returned 404 Not Found NoSuchBucket"
    );
}

#[tokio::test]
async fn clients_use_the_environments_proxy() {
    let (_bucket, storage) = start(Bucket::default(), "/recordings").await;
    assert!(
        [&storage.http, &storage.puts]
            .iter()
            .all(|client| format!("{client:?}").contains("proxies"))
    );
}
