//! Webhooks, as the Standard Webhooks specification has them
//! (<https://github.com/standard-webhooks/standard-webhooks/blob/main/spec/standard-webhooks.md>).
//!
//! One task and one bounded queue for each hook: a receiver that hangs holds up nobody else. `docs/ref/events.md` is
//! this page for receivers.

#[cfg(test)]
mod tests;

use std::sync::atomic::{AtomicBool, AtomicU64, Ordering::Relaxed};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use hmac::{Hmac, KeyInit, Mac};
use mtxfleet_config_reader::Secret;
use mtxfleet_config_reader::addresses::http_url;
use mtxfleet_config_reader::section::Section;
use mtxfleet_sys::figures;
use mtxfleet_wire::{EventKind, FleetEvent, NodeId};
use reqwest::StatusCode;
use sha2::Sha256;
use tokio::sync::{mpsc, oneshot};
use url::Url;

use super::clock::Clock;
use super::diagnostics::Finder;
use super::http::metrics::Collector;
use super::last_error::LastError;
use super::tls::install_crypto;
use crate::node::verdict::kinds;

/// Events that wait for one hook; beyond it new ones are dropped and counted.
const WAITING: usize = 1_000;

/// `[[webhook]]`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct WebhookSettings {
    pub url: Url,
    pub secret: Secret,
    pub events: Vec<String>,
}

/// `[[webhook]]`.
pub fn webhook(section: &Section<'_>) -> Option<WebhookSettings> {
    section.about("A receiver of [events](events.md#webhooks). Each node posts its own.");
    let url = section.key("url", "Where events are posted.").required("https://hooks.example/mtxfleet", http_url);
    let secret = section
        .key(
            "secret",
            "Signs them: `whsec_` and base64 of 24 to 64 bytes, as from `echo whsec_$(openssl rand -base64 32)`.",
        )
        .required("whsec_...", |text| {
            let wrong =
                "must be whsec_ and base64 of 24 to 64 bytes; make it with: echo whsec_$(openssl rand -base64 32)";
            key_of(text).map(|_| Secret::new(text)).ok_or_else(|| wrong.to_owned())
        });
    let events = section.key("events", "The [types](http-api.md#fleetevent) that go there; with none, all.").list(
        &["drain.*", "node.state"],
        |text| {
            if EventKind::NAMES.iter().any(|event| matches(text, event)) {
                Ok(text.to_owned())
            } else {
                Err(format!("{text:?} is no event; choose from {}", EventKind::NAMES.join(", ")))
            }
        },
    );
    Some(WebhookSettings { url: url?, secret: secret?, events })
}

/// Of a secret that is as it should be.
fn key_of(secret: &str) -> Option<Vec<u8>> {
    STANDARD.decode(secret.strip_prefix("whsec_")?).ok().filter(|key| (24..=64).contains(&key.len()))
}

/// Limits of a delivery.
#[derive(Debug, Clone)]
struct Retries {
    /// For one attempt, from connection to the head of the answer.
    attempt: Duration,
    /// Pauses before the second attempt and those after it.
    pauses: Vec<Duration>,
    /// Longest pause that a receiver may ask for by `Retry-After`, and that between two tries while it takes nothing.
    longest: Duration,
}

impl Default for Retries {
    fn default() -> Self {
        Self {
            attempt: Duration::from_secs(10),
            pauses: [1, 5, 30, 120].map(Duration::from_secs).to_vec(),
            longest: Duration::from_secs(300),
        }
    }
}

/// Takes events for all hooks. The hooks end when it is dropped, and its clones.
#[derive(Debug, Clone, Default)]
pub struct Webhooks {
    hooks: Arc<Mutex<Vec<Running>>>,
    retries: Retries,
}

type Running = (mpsc::Sender<Message>, Arc<Hook>);

#[derive(Debug)]
enum Message {
    Event(Delivery),
    Flush(oneshot::Sender<()>),
}

#[derive(Debug, Clone)]
struct Delivery {
    id: String,
    body: axum::body::Bytes,
}

impl Webhooks {
    /// From now on these are the hooks, each with a task of its own. One that is as before keeps the events that wait for it.
    pub fn follow(&self, settings: &[WebhookSettings]) {
        let mut hooks = self.hooks.lock().unwrap_or_else(PoisonError::into_inner);
        let running = |(at, settings): (usize, &WebhookSettings)| {
            let hook = Hook::new(at + 1, settings.clone());
            let same = hooks.iter().find(|(_, old)| old.name == hook.name && old.settings == hook.settings);
            same.cloned().unwrap_or_else(|| {
                let (hook, (queue, messages)) = (Arc::new(hook), mpsc::channel(WAITING));
                tokio::spawn(run(Arc::clone(&hook), messages, self.retries.clone()));
                (queue, hook)
            })
        };
        *hooks = settings.iter().enumerate().map(running).collect();
    }

    fn hooks(&self) -> Vec<Running> {
        self.hooks.lock().unwrap_or_else(PoisonError::into_inner).clone()
    }

    /// Sends the event to every hook that wants it. Never waits.
    pub fn send(&self, event: &FleetEvent) {
        let mut delivery = None;
        for (queue, hook) in self.hooks().iter().filter(|(_, hook)| hook.wants(event.what.name())) {
            let delivery = delivery.get_or_insert_with(|| Delivery {
                id: event.id.as_str().to_owned(),
                body: serde_json::to_vec(event).unwrap_or_default().into(),
            });
            // Counted before it is sent: its task may take it off again at once.
            hook.waiting.fetch_add(1, Relaxed);
            if queue.try_send(Message::Event(delivery.clone())).is_err() {
                hook.waiting.fetch_sub(1, Relaxed);
                hook.dropped.fetch_add(1, Relaxed);
            }
        }
    }

    /// Waits until every event sent before was taken or given up, at most `within`. True when all were.
    pub async fn flush(&self, within: Duration) -> bool {
        let flushed = self.hooks().into_iter().map(async |(queue, _)| {
            let (done, wait) = oneshot::channel();
            queue.send(Message::Flush(done)).await.is_ok() && wait.await.is_ok()
        });
        let all = futures::future::join_all(flushed);
        tokio::time::timeout(within, all).await.is_ok_and(|flushed| flushed.into_iter().all(|done| done))
    }

    /// For [`super::diagnostics::Diagnostics`].
    pub fn finder(&self, node: NodeId) -> Finder {
        let all = self.clone();
        Box::new(move || {
            kinds::WEBHOOK_FAILS
                .found_for(&node, all.hooks().iter().filter_map(|(_, hook)| hook.fails()))
                .into_iter()
                .collect()
        })
    }

    /// For [`super::http::Metrics::register_collector`].
    pub fn collector(&self) -> Collector {
        let all = self.clone();
        Box::new(move || {
            let of = |hook: &Hook| {
                let label = [("hook", hook.name.as_str())];
                [
                    (&DELIVERED, &hook.delivered),
                    (&FAILED, &hook.failed),
                    (&DROPPED, &hook.dropped),
                    (&QUEUED, &hook.waiting),
                ]
                .map(|(metric, count)| metric.labelled(&label, count.load(Relaxed) as f64))
            };
            all.hooks().iter().flat_map(|(_, hook)| of(hook)).collect()
        })
    }
}

figures! {
    FIGURES;
    counter DELIVERED = "mtxfleet_webhook_delivered_total", "Events that its receiver took (2xx). Labels: `hook`.";
    counter FAILED = "mtxfleet_webhook_failed_attempts_total", "Attempts that failed. Labels: `hook`.";
    counter DROPPED = "mtxfleet_webhook_dropped_total",
        "Events given up: five attempts failed, too many waiting, or the hook was stopped by 410. Labels: `hook`.";
    gauge QUEUED = "mtxfleet_webhook_waiting", "Events that wait. Labels: `hook`.";
}
/// One receiver.
struct Hook {
    /// Host and number, for logs and metrics: the rest of a URL is often a secret.
    name: String,
    settings: WebhookSettings,
    key: Vec<u8>,
    delivered: AtomicU64,
    failed: AtomicU64,
    dropped: AtomicU64,
    waiting: AtomicU64,
    /// It answered `410 Gone`.
    stopped: AtomicBool,
    /// With the last event.
    last_error: LastError,
}

impl std::fmt::Debug for Hook {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Hook").field("name", &self.name).finish_non_exhaustive()
    }
}

/// An attempt after which there may be another.
#[derive(Debug)]
struct Failure {
    why: String,
    retry_after: Option<Duration>,
}

impl Hook {
    fn new(number: usize, settings: WebhookSettings) -> Self {
        Self {
            name: format!("{}#{number}", settings.url.host_str().unwrap_or_default()),
            key: key_of(settings.secret.expose()).unwrap_or_default(),
            settings,
            delivered: AtomicU64::new(0),
            failed: AtomicU64::new(0),
            dropped: AtomicU64::new(0),
            waiting: AtomicU64::new(0),
            stopped: AtomicBool::new(false),
            last_error: LastError::default(),
        }
    }

    fn wants(&self, event: &str) -> bool {
        self.settings.events.is_empty() || self.settings.events.iter().any(|wanted| matches(wanted, event))
    }

    /// Why its receiver does not hear what happens.
    fn fails(&self) -> Option<String> {
        let is_stopped = self.stopped.load(Relaxed);
        let gone = is_stopped.then(|| "it answered 410 Gone, and is told nothing more".to_owned());
        Some(format!("{}: {}", self.name, gone.or_else(|| self.last_error.lately(Duration::MAX))?))
    }

    /// Makes an attempt, and another after each of `pauses`. False where all have failed.
    async fn deliver(
        &self,
        client: &reqwest::Client,
        delivery: &Delivery,
        pauses: &[Duration],
        longest: Duration,
    ) -> bool {
        let mut pauses = pauses.iter();
        while let Err(Failure { why, retry_after }) = self.attempt(client, delivery).await {
            self.failed.fetch_add(1, Relaxed);
            let Some(&pause) = pauses.next() else {
                tracing::warn!(hook = self.name, event = delivery.id, why, "a webhook's event is given up");
                self.last_error.note(Some(why));
                return false;
            };
            tokio::time::sleep(retry_after.map_or(pause, |asked| asked.clamp(pause, longest))).await;
        }
        self.last_error.note(None);
        true
    }

    /// One that is stopped makes none, and has not failed.
    async fn attempt(&self, client: &reqwest::Client, delivery: &Delivery) -> Result<(), Failure> {
        if self.stopped.load(Relaxed) {
            return Ok(());
        }
        let timestamp = Clock::wall().0 / 1_000;
        let request = client
            .post(self.settings.url.clone())
            .header("content-type", "application/json")
            .header("webhook-id", &delivery.id)
            .header("webhook-timestamp", timestamp)
            .header("webhook-signature", signature(&self.key, &delivery.id, timestamp, &delivery.body))
            .body(delivery.body.clone());
        // Without the URL, which may hold a secret.
        let unsent = |error: reqwest::Error| Failure { why: error.without_url().to_string(), retry_after: None };
        let answer = request.send().await.map_err(unsent)?;
        match answer.status() {
            status if status.is_success() => _ = self.delivered.fetch_add(1, Relaxed),
            StatusCode::GONE => {
                tracing::warn!(hook = self.name, "the webhook answered 410 Gone and is stopped");
                self.stopped.store(true, Relaxed);
            }
            status => {
                let waits = [StatusCode::TOO_MANY_REQUESTS, StatusCode::SERVICE_UNAVAILABLE].contains(&status);
                let after = answer.headers().get("retry-after").and_then(|value| value.to_str().ok()?.parse().ok());
                let retry_after = after.filter(|_| waits).map(Duration::from_secs);
                return Err(Failure { why: format!("it answered {status}"), retry_after });
            }
        }
        Ok(())
    }
}

/// Whether the filter `wanted`, a name or the begin of some with `*` after it, takes the event.
pub(crate) fn matches(wanted: &str, event: &str) -> bool {
    match wanted.strip_suffix('*') {
        Some(begin) => event.starts_with(begin),
        None => wanted == event,
    }
}

/// The header `webhook-signature`: version 1, HMAC-SHA256 over id, timestamp and body.
fn signature(key: &[u8], id: &str, timestamp: u64, body: &[u8]) -> String {
    let mut mac = Hmac::<Sha256>::new_from_slice(key).expect("HMAC takes a key of any length");
    mac.update(format!("{id}.{timestamp}.").as_bytes());
    mac.update(body);
    format!("v1,{}", STANDARD.encode(mac.finalize().into_bytes()))
}

async fn run(hook: Arc<Hook>, mut messages: mpsc::Receiver<Message>, retries: Retries) {
    install_crypto();
    // A receiver that redirects is refused: the signature is for this URL's owner.
    let client = reqwest::Client::builder().redirect(reqwest::redirect::Policy::none()).timeout(retries.attempt);
    let client = match client.user_agent(concat!("mtxfleet/", env!("CARGO_PKG_VERSION"))).build() {
        Ok(client) => client,
        Err(error) => return hook.last_error.note(Some(format!("nothing can be sent from this machine: {error}"))),
    };
    // Given up, and tried again now and then: the next event may be days away, and nobody knew that the receiver is back.
    let mut lost: Option<Delivery> = None;
    loop {
        match (tokio::time::timeout(retries.longest, messages.recv()).await, &lost) {
            (Ok(Some(Message::Event(delivery))), _) => {
                let is_answered = hook.deliver(&client, &delivery, &retries.pauses, retries.longest).await;
                if !is_answered || hook.stopped.load(Relaxed) {
                    hook.dropped.fetch_add(1, Relaxed);
                }
                hook.waiting.fetch_sub(1, Relaxed);
                lost = (!is_answered).then_some(delivery);
            }
            (Ok(Some(Message::Flush(done))), _) => _ = done.send(()),
            (Ok(None), _) => return,
            (Err(_), Some(delivery)) => {
                if hook.deliver(&client, delivery, &[], retries.longest).await {
                    lost = None;
                }
            }
            (Err(_), None) => {}
        }
    }
}
