//! Objects by S3's protocol, at AWS or anywhere else: put, got and listed. The SDK for it is larger than all the others together,
//! so these calls are signed and made here.
//!
//! A bucket is named by the path, `https://HOST/BUCKET/FOLDER`, or by the host, `https://BUCKET.HOST/FOLDER`. No URL says which, and
//! some storages take one way only. So a list is tried by path and then by host, and what has answered one stays.

mod put;

#[cfg(test)]
mod tests;

use std::sync::atomic::AtomicBool;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use aws_sdk_autoscaling::config::Credentials;
use aws_smithy_xml::decode::Document;
use mtxfleet_wire::{UnixMillis, with_causes};
use reqwest::{Method, RequestBuilder, Response, StatusCode};
use url::Url;

use crate::aws::Aws;
use crate::endpoints::{self, EndpointError};
use crate::errors;
use crate::signing::Signer;

/// For a connection, and between two pieces of an answer.
const STALL: Duration = Duration::from_secs(10);

/// Whose credentials sign.
#[derive(Debug, Clone)]
pub enum Keys {
    /// Of the instance's role.
    OfRole(Aws),
    Fixed {
        id: String,
        secret: String,
    },
}

/// A bucket, or a part of one. Cheap to clone.
#[derive(Debug, Clone)]
pub struct Storage {
    /// Where its bucket may be, the likelier first.
    places: Arc<[Location]>,
    /// The one that has listed something, or would have.
    found: Arc<OnceLock<usize>>,
    region: String,
    keys: Keys,
    http: reqwest::Client,
    /// For what is large.
    puts: reqwest::Client,
    /// It has refused an object without a checksum. Others have none: that costs a file's second reading.
    wants_sums: Arc<AtomicBool>,
    /// Bytes of a file that go at once.
    part: u64,
    wall: fn() -> UnixMillis,
}

#[derive(Debug, PartialEq, Eq)]
struct Location {
    /// Without a slash at its end.
    bucket: String,
    /// What all keys begin with: empty, or with a slash at its end.
    prefix: String,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Object {
    /// Without the prefix of the storage.
    pub key: String,
    pub size: u64,
}

#[derive(Debug, thiserror::Error)]
pub enum StorageError {
    #[error("{0}: the storage does not answer: {1}")]
    Away(&'static str, String),
    /// `s3:PutObject` and the like, as in a policy.
    #[error("{0}: the storage answers {1}")]
    Refused(&'static str, ErrorAnswer),
    #[error("there are no credentials: {0}")]
    NoCredentials(String),
    #[error("it cannot be signed: {0}")]
    Unsigned(String),
    /// Of the file that was to go there.
    #[error(transparent)]
    File(#[from] std::io::Error),
}

/// What a storage says in the place of what was asked for.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ErrorAnswer {
    pub status: StatusCode,
    /// Such as `AccessDenied`; empty where it has none.
    pub code: String,
}

impl std::fmt::Display for ErrorAnswer {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(format!("{} {}", self.status, self.code).trim_end())
    }
}

impl StorageError {
    /// And not of the file that was to go there.
    pub const fn is_of_storage(&self) -> bool {
        !matches!(self, Self::File(_))
    }
}

impl Location {
    fn all(url: &Url) -> Vec<Self> {
        let (mut root, path) = (url.clone(), url.path().trim_matches('/'));
        let mut place = |bucket: &str, folder: &str| {
            root.set_path(bucket);
            let prefix = if folder.is_empty() { String::new() } else { format!("{folder}/") };
            Self { bucket: root.as_str().trim_end_matches('/').to_owned(), prefix }
        };
        let by_host = place("", path);
        let (bucket, folder) = path.split_once('/').unwrap_or((path, ""));
        if bucket.is_empty() { vec![by_host] } else { vec![place(bucket, folder), by_host] }
    }
}

impl Storage {
    /// `url`: `https://HOST/BUCKET` or `https://BUCKET.HOST`, and a folder of it behind that, or nothing. Asked by the proxy that the
    /// environment names.
    ///
    /// # Errors
    /// [`EndpointError`], or a client that cannot be made.
    pub fn new(url: &Url, region: String, keys: Keys, wall: fn() -> UnixMillis) -> Result<Self, EndpointError> {
        endpoints::check("archive.url", url)?;
        // Without any option set this cannot fail but for a missing TLS provider, which `main` installs.
        let client = || reqwest::Client::builder().connect_timeout(STALL);
        // A read time-out counts from the begin of a request, while its body is sent, too.
        let (http, puts) = (client().read_timeout(STALL).build(), client().build());
        let (places, found, wants_sums) = (Location::all(url).into(), Arc::default(), Arc::default());
        let (http, puts, part) = (http.unwrap_or_default(), puts.unwrap_or_default(), put::PART);
        Ok(Self { places, found, region, keys, http, puts, wants_sums, part, wall })
    }

    /// `None` when there is no such object.
    ///
    /// # Errors
    /// [`StorageError`].
    pub async fn get(&self, key: &str) -> Result<Option<Response>, StorageError> {
        match self.call("s3:GetObject", Method::GET, &self.url_of(key), |request| request).await {
            Ok(answer) => Ok(Some(answer)),
            Err(StorageError::Refused(_, refusal)) if refusal.status == StatusCode::NOT_FOUND => Ok(None),
            Err(error) => Err(error),
        }
    }

    /// What lies in a folder, without those below it, in order and behind the key `after`: some thousand at most. An empty answer
    /// is the end.
    ///
    /// # Errors
    /// [`StorageError`].
    pub async fn list(&self, folder: &str, after: &str) -> Result<Vec<Object>, StorageError> {
        let known = self.found.get().copied();
        let mut refused = None;
        for (number, place) in self.places.iter().enumerate().filter(|(number, _)| known.is_none_or(|it| it == *number))
        {
            match self.list_at(place, folder, after).await {
                Ok(objects) => {
                    _ = self.found.set(number);
                    return Ok(objects);
                }
                Err(error @ StorageError::Refused(..)) => _ = refused.get_or_insert(error),
                Err(error) => return Err(error),
            }
        }
        Err(refused.unwrap_or_else(|| StorageError::Unsigned("there is no place".to_owned())))
    }

    async fn list_at(&self, place: &Location, folder: &str, after: &str) -> Result<Vec<Object>, StorageError> {
        const LIST: &str = "s3:ListBucket";
        let mut url: Url = place.bucket.parse().map_err(|_| StorageError::Unsigned(place.bucket.clone()))?;
        let (prefix, after) = (format!("{}{folder}/", place.prefix), format!("{}{after}", place.prefix));
        let asked = [("delimiter", "/"), ("list-type", "2"), ("prefix", &prefix), ("start-after", &after)];
        url.query_pairs_mut().extend_pairs(asked);
        let answer = self.call(LIST, Method::GET, url.as_str(), |request| request.timeout(STALL)).await?;
        let status = answer.status();
        let text = answer.text().await.map_err(|error| away(LIST, error))?;
        let none = || StorageError::Refused(LIST, ErrorAnswer { status, code: "and no list of a bucket".to_owned() });
        objects(&text, &place.prefix).ok_or_else(none)
    }

    /// Names of streams and recordings hold nothing that a URL would need escaped.
    fn url_of(&self, key: &str) -> String {
        let Location { bucket, prefix } = &self.places[self.found.get().copied().unwrap_or_default()];
        format!("{bucket}/{prefix}{key}")
    }

    /// Signed, and once more where its credentials ended before their time. `with`: more of the request.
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
            let answer = request.send().await.map_err(|error| away(action, error))?;
            if answer.status().is_success() {
                return Ok(answer);
            }
            let refusal = refused(answer).await;
            match &self.keys {
                Keys::OfRole(aws) if errors::is_stale(&refusal.code) && !std::mem::replace(&mut is_again, true) => {
                    aws.forget_credentials();
                }
                _ => return Err(StorageError::Refused(action, refusal)),
            }
        }
    }

    async fn signed(&self, method: Method, url: &str) -> Result<RequestBuilder, StorageError> {
        let credentials = match &self.keys {
            Keys::Fixed { id, secret } => Credentials::new(id, secret, None, None, "configuration"),
            Keys::OfRole(aws) => {
                aws.credentials().await.map_err(|error| StorageError::NoCredentials(error.to_string()))?
            }
        };
        let signer = Signer { credentials, region: &self.region, service: "s3", now: (self.wall)() };
        let http = if method == Method::GET { &self.http } else { &self.puts };
        signer.request(http, method, url, &[], None).map_err(StorageError::Unsigned)
    }
}

/// Of a `ListBucketResult`; `None`: it is something else, such as all buckets of this host.
fn objects(text: &str, prefix: &str) -> Option<Vec<Object>> {
    let mut document = Document::new(text);
    let mut root = document.root_element().ok().filter(|root| root.start_el().local() == "ListBucketResult")?;
    let mut objects = Vec::new();
    while let Some(mut listed) = root.next_tag() {
        if listed.start_el().local() != "Contents" {
            continue;
        }
        let (mut key, mut size) = (None, None);
        while let Some(mut field) = listed.next_tag() {
            let name = field.start_el().local().to_owned();
            let value = aws_smithy_xml::decode::try_data(&mut field).ok()?;
            match name.as_str() {
                "Key" => key = value.strip_prefix(prefix).map(str::to_owned),
                "Size" => size = value.parse().ok(),
                _ => {}
            }
        }
        objects.push(Object { key: key?, size: size? });
    }
    Some(objects)
}

fn away(action: &'static str, error: reqwest::Error) -> StorageError {
    StorageError::Away(action, with_causes(&error.without_url()))
}

async fn refused(answer: Response) -> ErrorAnswer {
    let status = answer.status();
    let text = answer.text().await.unwrap_or_default();
    ErrorAnswer { status, code: element(&text, "Code").unwrap_or_default().to_owned() }
}

/// The text of the first element of this name.
pub(crate) fn element<'a>(document: &'a str, name: &str) -> Option<&'a str> {
    let (_, rest) = document.split_once(&format!("<{name}>"))?;
    rest.split_once("</").map(|(text, _)| text)
}
