//! Uploads a file, using a multipart upload if it is large. S3 accepts up to 5 GB per request and
//! 10,000 parts ([AWS](https://docs.aws.amazon.com/AmazonS3/latest/userguide/qfacts.html)). After
//! an interruption, only the current part is sent again.

use std::fs::File;
use std::io::{self, Read as _, Seek as _, SeekFrom};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use base64::Engine as _;
use base64::prelude::BASE64_STANDARD;
use futures::{Stream, TryStreamExt as _};
use md5::{Digest as _, Md5};
use reqwest::{Body, Method, RequestBuilder, Response, StatusCode};
use tokio::io::{AsyncReadExt as _, AsyncSeekExt as _};
use tokio::sync::Notify;
use tokio::time::timeout;

use super::{ErrorResponse, GET, STALL, Storage, StorageError, element};

/// The part size. A day of video at 50 Mbit/s needs about 8,000 parts.
pub(super) const PART: u64 = 64 << 20;
/// How long a request may go without progress. A part has no limit on its total time, because
/// concurrent uploads share the link. After the last read from disk, a slow link still needs minutes
/// to empty the socket's buffer.
const PUT_TIMEOUT: Duration = Duration::from_secs(600);
/// The number of bytes read from disk at a time.
const CHUNK_SIZE: u64 = 256 << 10;

/// The number of attempts per part if the store is briefly unreachable or overloaded.
const TRIES: u32 = 5;
const PAUSE: Duration = Duration::from_secs(2);

const PUT: &str = "s3:PutObject";
const ABORT: &str = "s3:AbortMultipartUpload";

impl Storage {
    /// Uploads the first `length` bytes of a file, which may have grown in the meantime.
    ///
    /// # Errors
    /// Returns a [`StorageError`]. The object is then either absent or complete, never partial.
    pub async fn put(&self, key: &str, file: &Path, length: u64) -> Result<(), StorageError> {
        let url = self.url_of(key);
        if length <= self.part {
            let answer = self.send(&url, file, 0, length).await?;
            // S3 answers with an ETag and no body.
            if answer.headers().contains_key("etag") && answer.content_length() == Some(0) {
                return Ok(());
            }
            return self.confirm(&url, length).await;
        }

        let text = self
            .send_text(Method::POST, &format!("{url}?uploads="), String::new())
            .await?;
        let upload =
            element(&text, "UploadId").ok_or_else(|| unexpected_response("without an UploadId"))?;
        let whole = format!(
            "{url}?uploadId={}",
            url::form_urlencoded::byte_serialize(upload.as_bytes()).collect::<String>()
        );
        let done = self.send_parts(&whole, file, length).await;
        if done.is_err() {
            // Abort the upload, because stored parts are billed. If that fails, a bucket lifecycle
            // rule removes them.
            _ = self
                .call(ABORT, Method::DELETE, &whole, |request| {
                    request.timeout(PUT_TIMEOUT)
                })
                .await;
        }

        if done?.contains("<CompleteMultipartUploadResult") {
            return Ok(());
        }
        self.confirm(&url, length).await
    }

    /// Checks that the store has the whole object. A status of 200 does not prove that, because a
    /// proxy may have answered the upload with a web page.
    async fn confirm(&self, url: &str, length: u64) -> Result<(), StorageError> {
        let found = self
            .call(GET, Method::HEAD, url, |request| request.timeout(STALL))
            .await;
        let is_stored = match found {
            Ok(answer) => answer.headers().get("content-length") == Some(&length.into()),
            Err(StorageError::Refused(_, refusal)) if refusal.status == StatusCode::NOT_FOUND => {
                false
            }
            Err(error) => return Err(error),
        };
        is_stored
            .then_some(())
            .ok_or_else(|| unexpected_response("but did not store the file"))
    }

    /// Uploads all parts and completes the upload. Returns the text of the last response.
    async fn send_parts(
        &self,
        whole: &str,
        file: &Path,
        length: u64,
    ) -> Result<String, StorageError> {
        let mut parts = String::new();
        for (number, begin) in (1..).zip((0..length).step_by(self.part as usize)) {
            let url = format!("{whole}&partNumber={number}");
            let size = self.part.min(length - begin);
            let mut tries = 1;
            let answer = loop {
                match self.send(&url, file, begin, size).await {
                    Err(StorageError::Unreachable(..)) if tries < TRIES => tries += 1,
                    Err(StorageError::Refused(_, response))
                        if response.status.is_server_error() && tries < TRIES =>
                    {
                        tries += 1
                    }
                    answer => break answer?,
                }
                tokio::time::sleep(PAUSE).await;
            };

            let tag = answer
                .headers()
                .get("etag")
                .and_then(|tag| tag.to_str().ok());
            let tag = tag
                .ok_or_else(|| unexpected_response("without an ETag"))?
                .trim_matches('"')
                .to_owned();
            parts += &format!(
                "<Part><PartNumber>{number}</PartNumber><ETag>&quot;{tag}&quot;</ETag></Part>"
            );
        }

        let parts = format!("<CompleteMultipartUpload>{parts}</CompleteMultipartUpload>");
        let text = self.send_text(Method::POST, whole, parts).await?;
        // S3 sends status 200 before it knows the result, so an error can appear in the body.
        match element(&text, "Code") {
            Some(code) if text.contains("<Error>") => Err(unexpected_response(code)),
            _ => Ok(text),
        }
    }

    /// Uploads one range of a file, with a checksum if the store requires one. Buckets with Object
    /// Lock reject uploads without a checksum.
    async fn send(
        &self,
        url: &str,
        file: &Path,
        begin: u64,
        length: u64,
    ) -> Result<Response, StorageError> {
        let mut has_sum = self.needs_checksums.load(Relaxed);
        loop {
            let sum = if has_sum {
                Some(sum(file, begin, length).await?)
            } else {
                None
            };
            let progress = Arc::new(Notify::new());
            let with = |request: RequestBuilder| {
                let request = sum
                    .iter()
                    .fold(request, |request, sum| request.header("content-md5", sum));
                let progress = Arc::clone(&progress);
                let body = pieces(file.to_owned(), begin, length)
                    .inspect_ok(move |_| progress.notify_one());
                request
                    .header("content-length", length)
                    .body(Body::wrap_stream(body))
            };

            let answer = tokio::select! {
                answer = self.call(PUT, Method::PUT, url, with) => answer,
                error = stalled(&progress) => Err(error),
            };
            match answer {
                Err(StorageError::Refused(_, refusal))
                    if refusal.status == StatusCode::BAD_REQUEST && !has_sum =>
                {
                    has_sum = true;
                }
                answer => {
                    self.needs_checksums
                        .fetch_or(has_sum && answer.is_ok(), Relaxed);
                    return answer;
                }
            }
        }
    }

    async fn send_text(
        &self,
        method: Method,
        url: &str,
        body: String,
    ) -> Result<String, StorageError> {
        // reqwest omits a Content-Length of 0, but Google Cloud Storage requires it for POST.
        let with = |request: RequestBuilder| {
            request
                .header("content-length", body.len())
                .body(body.clone())
        };
        let answer = self
            .call(PUT, method, url, |request| {
                with(request).timeout(PUT_TIMEOUT)
            })
            .await?;
        answer
            .text()
            .await
            .map_err(|error| super::unreachable_error(PUT, error))
    }
}

/// Returns once `progress` has not been notified for [`PUT_TIMEOUT`].
async fn stalled(progress: &Notify) -> StorageError {
    while timeout(PUT_TIMEOUT, progress.notified()).await.is_ok() {}
    StorageError::Unreachable(PUT, "the upload makes no progress".to_owned())
}

fn unexpected_response(what: &str) -> StorageError {
    StorageError::Refused(
        PUT,
        ErrorResponse {
            status: StatusCode::OK,
            code: what.to_owned(),
        },
    )
}

fn pieces(path: PathBuf, begin: u64, length: u64) -> impl Stream<Item = io::Result<Vec<u8>>> {
    let open = async move {
        let mut file = tokio::fs::File::open(path).await?;
        file.seek(SeekFrom::Start(begin)).await?;
        let read = |(mut file, left): (tokio::fs::File, u64)| async move {
            let mut piece = vec![0; left.min(CHUNK_SIZE) as usize];
            file.read_exact(&mut piece).await?;
            let left = left - piece.len() as u64;
            io::Result::Ok((!piece.is_empty()).then_some((piece, (file, left))))
        };
        io::Result::Ok(futures::stream::try_unfold((file, length), read))
    };
    futures::stream::once(open).try_flatten()
}

async fn sum(file: &Path, begin: u64, length: u64) -> io::Result<String> {
    let file = file.to_owned();
    let summed = tokio::task::spawn_blocking(move || {
        let mut file = File::open(file)?;
        let mut sum = Md5::new();
        file.seek(SeekFrom::Start(begin))?;
        io::copy(&mut file.take(length), &mut sum)?;
        Ok(BASE64_STANDARD.encode(sum.finalize()))
    });
    summed.await.map_err(io::Error::other)?
}
