//! A minimal client for S3 and S3-compatible object stores, with put, get and list. The S3 SDK is
//! larger than all the other AWS crates together, so this module signs and sends the requests
//! itself.
//!
//! We do not use `object_store`, because it brings its own credential chain and request signer,
//! which would duplicate those of this crate and bypass the endpoint checks in `endpoints`.
//!
//! A bucket can be addressed by path (`https://HOST/BUCKET/PREFIX`) or by host
//! (`https://BUCKET.HOST/PREFIX`). The URL does not reveal which style is meant, and some stores
//! support only one. The first listing therefore tries both, and the style that works is used from
//! then on.

mod put;

#[cfg(test)]
mod tests;

use std::sync::atomic::AtomicBool;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use aws_sdk_autoscaling::config::Credentials;
use aws_smithy_xml::decode::Document;
use mtxfleet_wire::{UnixMillis, with_causes};
use reqwest::{Method, RequestBuilder, Response, StatusCode, redirect};
use url::Url;

use crate::aws::Aws;
use crate::endpoints::{self, EndpointError};
use crate::errors;
use crate::signing::Signer;

/// The timeout for connecting, and for each read of a response.
const STALL: Duration = Duration::from_secs(10);

const GET: &str = "s3:GetObject";

/// The source of the credentials that sign requests.
#[derive(Debug, Clone)]
pub enum Keys {
    /// The credentials of the instance's IAM role.
    InstanceRole(Aws),
    /// The identity of the Kubernetes pod.
    Pod(Box<crate::PodIdentity>),
    Fixed {
        id: String,
        secret: String,
    },
}

/// A bucket, or a key prefix within one. It is cheap to clone.
#[derive(Debug, Clone)]
pub struct Storage {
    /// The possible addresses of the bucket (path style or virtual-host style), most likely first.
    locations: Arc<[Location]>,
    /// The index in `locations` of the bucket address that works. It is set by the first successful
    /// listing.
    found: Arc<OnceLock<usize>>,
    region: String,
    keys: Keys,
    http: reqwest::Client,
    /// The client for uploads, which has no read timeout.
    puts: reqwest::Client,
    /// Whether the store has rejected an upload without a checksum. Checksums are sent only if
    /// needed, because they require reading the file twice.
    needs_checksums: Arc<AtomicBool>,
    /// The size of each part of a multipart upload, in bytes.
    part: u64,
    wall: fn() -> UnixMillis,
}

#[derive(Debug, PartialEq, Eq)]
struct Location {
    /// The bucket's URL, without a trailing slash.
    bucket: String,
    /// The prefix of all keys. It is empty or ends with a slash.
    prefix: String,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Object {
    /// The key, without the storage's prefix.
    pub key: String,
    pub size: u64,
}

#[derive(Debug, thiserror::Error)]
pub enum StorageError {
    #[error("{0}: the object store is not responding: {1}")]
    Unreachable(&'static str, String),
    /// The store rejected a request. The first field is the IAM action name, such as
    /// `s3:PutObject`.
    #[error("{0}: the object store returned {1}")]
    Refused(&'static str, ErrorResponse),
    #[error("cannot get credentials: {0}")]
    NoCredentials(String),
    #[error("cannot sign the request: {0}")]
    Unsigned(String),
    /// The file to upload could not be read.
    #[error(transparent)]
    File(#[from] std::io::Error),
}

/// An error response from the object store.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ErrorResponse {
    pub status: StatusCode,
    /// The error code, such as `AccessDenied`, or an empty string if there is none.
    pub code: String,
}

impl std::fmt::Display for ErrorResponse {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(format!("{} {}", self.status, self.code).trim_end())
    }
}

impl StorageError {
    /// Whether the error concerns the store and not the local file.
    pub const fn is_storage_error(&self) -> bool {
        !matches!(self, Self::File(_))
    }
}

impl Location {
    fn all(url: &Url) -> Vec<Self> {
        let mut root = url.clone();
        let path = url.path().trim_matches('/');
        let mut location = |bucket: &str, directory: &str| {
            root.set_path(bucket);
            let prefix = if directory.is_empty() {
                String::new()
            } else {
                format!("{directory}/")
            };
            Self {
                bucket: root.as_str().trim_end_matches('/').to_owned(),
                prefix,
            }
        };

        let by_host = location("", path);
        let (bucket, directory) = path.split_once('/').unwrap_or((path, ""));
        if bucket.is_empty() {
            vec![by_host]
        } else {
            vec![location(bucket, directory), by_host]
        }
    }
}

impl Storage {
    /// Creates a client for `https://HOST/BUCKET` or `https://BUCKET.HOST`, optionally followed by
    /// a key prefix. Requests use the proxy configured in the environment.
    ///
    /// # Errors
    /// Returns an [`EndpointError`] if the URL is not allowed.
    pub fn new(
        url: &Url,
        region: String,
        keys: Keys,
        wall: fn() -> UnixMillis,
    ) -> Result<Self, EndpointError> {
        endpoints::check("archive.url", url)?;
        // Building a client can fail only if the TLS provider is missing, and `main` installs it.
        let client = || reqwest::Client::builder().connect_timeout(STALL);

        // A read timeout also runs while the request body is being sent, so the upload client has
        // none. It follows no redirect, because that could turn an upload into a successful GET.
        let http = client().read_timeout(STALL).build();
        let puts = client().redirect(redirect::Policy::none()).build();
        let locations = Location::all(url).into();
        let found = Arc::default();
        let needs_checksums = Arc::default();
        let http = http.unwrap_or_default();
        let puts = puts.unwrap_or_default();
        let part = put::PART;
        Ok(Self {
            locations,
            found,
            region,
            keys,
            http,
            puts,
            needs_checksums,
            part,
            wall,
        })
    }

    /// Fetches an object, or returns `None` if it does not exist.
    ///
    /// # Errors
    /// Returns a [`StorageError`] if the request fails.
    pub async fn get(&self, key: &str) -> Result<Option<Response>, StorageError> {
        match self
            .call(GET, Method::GET, &self.url_of(key), |request| request)
            .await
        {
            Ok(answer) => Ok(Some(answer)),
            Err(StorageError::Refused(_, refusal)) if refusal.status == StatusCode::NOT_FOUND => {
                Ok(None)
            }
            Err(error) => Err(error),
        }
    }

    /// Lists about a thousand objects directly under `directory`, in key order and starting after
    /// the key `after`. An empty result marks the end.
    ///
    /// # Errors
    /// Returns a [`StorageError`] if the request fails.
    pub async fn list(&self, directory: &str, after: &str) -> Result<Vec<Object>, StorageError> {
        let known = self.found.get().copied();
        let mut refused = None;
        for (number, location) in self
            .locations
            .iter()
            .enumerate()
            .filter(|(number, _)| known.is_none_or(|it| it == *number))
        {
            match self.list_at(location, directory, after).await {
                Ok(objects) => {
                    _ = self.found.set(number);
                    return Ok(objects);
                }
                Err(error @ StorageError::Refused(..)) => _ = refused.get_or_insert(error),
                Err(error) => return Err(error),
            }
        }

        Err(refused
            .unwrap_or_else(|| StorageError::Unsigned("no bucket location is known".to_owned())))
    }

    async fn list_at(
        &self,
        location: &Location,
        directory: &str,
        after: &str,
    ) -> Result<Vec<Object>, StorageError> {
        const LIST: &str = "s3:ListBucket";
        const MAX_EMPTY_PAGES: usize = 1_000;
        let invalid = |what: &str| {
            StorageError::Refused(
                LIST,
                ErrorResponse {
                    status: StatusCode::OK,
                    code: what.to_owned(),
                },
            )
        };

        let mut url: Url = location
            .bucket
            .parse()
            .map_err(|_| StorageError::Unsigned(location.bucket.clone()))?;
        let prefix = format!("{}{directory}/", location.prefix);
        let after = format!("{}{after}", location.prefix);
        let parameters = [
            ("delimiter", "/"),
            ("list-type", "2"),
            ("prefix", &prefix),
            ("start-after", &after),
        ];

        url.query_pairs_mut().extend_pairs(parameters);

        // A page may be empty although more follow, for example after many objects have expired.
        let mut page_url = url.clone();
        for _ in 0..MAX_EMPTY_PAGES {
            let answer = self
                .call(LIST, Method::GET, page_url.as_str(), |request| {
                    request.timeout(STALL)
                })
                .await?;
            let text = answer
                .text()
                .await
                .map_err(|error| unreachable_error(LIST, error))?;
            let page =
                page(&text, &location.prefix).ok_or_else(|| invalid("without a bucket listing"))?;
            if page
                .objects
                .last()
                .is_some_and(|last| format!("{}{}", location.prefix, last.key) <= after)
            {
                return Err(invalid("with a listing that ignores start-after"));
            }
            if !page.objects.is_empty() || !page.is_truncated {
                return Ok(page.objects);
            }

            let token = page
                .continuation
                .ok_or_else(|| invalid("with a truncated listing and no continuation token"))?;
            page_url.clone_from(&url);
            page_url
                .query_pairs_mut()
                .append_pair("continuation-token", &token);
        }
        Err(invalid("with too many empty pages"))
    }

    /// Returns an object's URL. Stream and recording names contain no characters that need
    /// escaping.
    fn url_of(&self, key: &str) -> String {
        let Location { bucket, prefix } =
            &self.locations[self.found.get().copied().unwrap_or_default()];
        format!("{bucket}/{prefix}{key}")
    }

    /// Sends a signed request, and retries once if the role's credentials are rejected as stale.
    /// `with` adds headers or a body.
    async fn call(
        &self,
        action: &'static str,
        method: Method,
        url: &str,
        with: impl Fn(RequestBuilder) -> RequestBuilder,
    ) -> Result<Response, StorageError> {
        let mut is_again = false;
        loop {
            let request = with(self.signed(method.clone(), url).await?);
            let answer = request
                .send()
                .await
                .map_err(|error| unreachable_error(action, error))?;
            if answer.status().is_success() {
                return Ok(answer);
            }

            let refusal = refused(answer).await;
            match &self.keys {
                Keys::InstanceRole(aws)
                    if errors::is_stale(&refusal.code)
                        && !std::mem::replace(&mut is_again, true) =>
                {
                    aws.forget_credentials();
                }
                _ => return Err(StorageError::Refused(action, refusal)),
            }
        }
    }

    async fn signed(&self, method: Method, url: &str) -> Result<RequestBuilder, StorageError> {
        let credentials = match &self.keys {
            Keys::Pod(identity) => identity
                .credentials((self.wall)())
                .await
                .map_err(StorageError::NoCredentials)?,
            Keys::Fixed { id, secret } => Credentials::new(id, secret, None, None, "configuration"),
            Keys::InstanceRole(aws) => aws
                .credentials()
                .await
                .map_err(|error| StorageError::NoCredentials(error.to_string()))?,
        };
        let signer = Signer {
            credentials,
            region: &self.region,
            service: "s3",
            now: (self.wall)(),
        };
        let http = if method == Method::GET {
            &self.http
        } else {
            &self.puts
        };

        signer
            .request(http, method, url, &[], None)
            .map_err(StorageError::Unsigned)
    }
}

#[derive(Default)]
struct Page {
    objects: Vec<Object>,
    is_truncated: bool,
    continuation: Option<String>,
}

/// Parses a `ListBucketResult`. Returns `None` for any other document, such as the list of all
/// buckets.
fn page(text: &str, prefix: &str) -> Option<Page> {
    let mut document = Document::new(text);
    let mut root = document
        .root_element()
        .ok()
        .filter(|root| root.start_el().local() == "ListBucketResult")?;
    let mut page = Page::default();
    while let Some(mut listed) = root.next_tag() {
        let name = listed.start_el().local().to_owned();
        if name != "Contents" {
            let mut value = || {
                aws_smithy_xml::decode::try_data(&mut listed)
                    .ok()
                    .map(String::from)
            };
            match name.as_str() {
                "IsTruncated" => page.is_truncated = value()? == "true",
                "NextContinuationToken" => page.continuation = value(),
                _ => {}
            }
            continue;
        }
        let mut key = None;
        let mut size = None;
        while let Some(mut field) = listed.next_tag() {
            let name = field.start_el().local().to_owned();
            let value = aws_smithy_xml::decode::try_data(&mut field).ok()?;
            match name.as_str() {
                "Key" => key = value.strip_prefix(prefix).map(str::to_owned),
                "Size" => size = value.parse().ok(),
                _ => {}
            }
        }

        page.objects.push(Object {
            key: key?,
            size: size?,
        });
    }

    Some(page)
}

fn unreachable_error(action: &'static str, error: reqwest::Error) -> StorageError {
    StorageError::Unreachable(action, with_causes(&error.without_url()))
}

async fn refused(answer: Response) -> ErrorResponse {
    let status = answer.status();
    let text = answer.text().await.unwrap_or_default();
    ErrorResponse {
        status,
        code: element(&text, "Code").unwrap_or_default().to_owned(),
    }
}

/// Returns the text of the first XML element with this name.
pub(crate) fn element<'a>(document: &'a str, name: &str) -> Option<&'a str> {
    let (_, rest) = document.split_once(&format!("<{name}>"))?;
    rest.split_once("</").map(|(text, _)| text)
}
