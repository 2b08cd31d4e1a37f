//! Delivers fleet events to webhooks according to the Standard Webhooks specification
//! (<https://github.com/standard-webhooks/standard-webhooks/blob/main/spec/standard-webhooks.md>).
//!
//! Each hook has its own task and bounded queue, so a slow receiver does not delay the others.
//! `docs/ref/events.md` describes the format for receivers.

#[cfg(test)]
mod tests;

use std::sync::atomic::Ordering::Relaxed;
use std::sync::atomic::{AtomicBool, AtomicU64};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use hmac::{Hmac, KeyInit as _, Mac as _};
use mtxfleet_api::metrics::Collector;
use mtxfleet_config::webhook::{WebhookSettings, key_of, matches};
use mtxfleet_node::problems::kinds;
use mtxfleet_sys::clock::Clock;
use mtxfleet_sys::last_error::{Finder, LastError};
use mtxfleet_sys::metrics;
use mtxfleet_sys::tls::install_crypto;
use mtxfleet_wire::{FleetEvent, NodeId};
use reqwest::StatusCode;
use sha2::Sha256;
use tokio::sync::{mpsc, oneshot};

/// The maximum number of queued events per hook. Further events are dropped and counted.
const QUEUE_CAPACITY: usize = 1_000;

/// The timeouts and retry schedule of a delivery.
#[derive(Debug, Clone)]
struct Retries {
    /// The timeout of one attempt, from connecting until the response headers arrive.
    attempt: Duration,
    /// The delay before each retry.
    pauses: Vec<Duration>,
    /// The maximum delay that `Retry-After` may request. It is also the interval at which a failed
    /// receiver is probed.
    max_delay: Duration,
}

impl Default for Retries {
    fn default() -> Self {
        Self {
            attempt: Duration::from_secs(10),
            pauses: [1, 5, 30, 120].map(Duration::from_secs).to_vec(),
            max_delay: Duration::from_secs(300),
        }
    }
}

/// Queues events for all hooks. The hook tasks end when the last clone is dropped.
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
    /// Replaces the set of hooks. An unchanged hook keeps its task and its queued events.
    pub fn follow(&self, settings: &[WebhookSettings]) {
        let mut hooks = self.hooks.lock().unwrap_or_else(PoisonError::into_inner);
        let running = |(at, settings): (usize, &WebhookSettings)| {
            let hook = Hook::new(at + 1, settings.clone());
            let same = hooks
                .iter()
                .find(|(_, old)| old.name == hook.name && old.settings == hook.settings);
            same.cloned().unwrap_or_else(|| {
                let hook = Arc::new(hook);
                let (queue, messages) = mpsc::channel(QUEUE_CAPACITY);
                tokio::spawn(run(Arc::clone(&hook), messages, self.retries.clone()));
                (queue, hook)
            })
        };

        *hooks = settings.iter().enumerate().map(running).collect();
    }

    fn hooks(&self) -> Vec<Running> {
        self.hooks
            .lock()
            .unwrap_or_else(PoisonError::into_inner)
            .clone()
    }

    /// Queues the event for every hook that subscribes to it. Does not block.
    pub fn send(&self, event: &FleetEvent) {
        let mut delivery = None;
        for (queue, hook) in self
            .hooks()
            .iter()
            .filter(|(_, hook)| hook.wants(event.what.name()))
        {
            let delivery = delivery.get_or_insert_with(|| Delivery {
                id: event.id.as_str().to_owned(),
                body: serde_json::to_vec(event).unwrap_or_default().into(),
            });
            // Increment before sending, because the hook's task may decrement immediately.
            hook.waiting.fetch_add(1, Relaxed);
            if queue.try_send(Message::Event(delivery.clone())).is_err() {
                hook.waiting.fetch_sub(1, Relaxed);
                hook.dropped.fetch_add(1, Relaxed);
            }
        }
    }

    /// Waits until all queued events have been delivered or dropped. Returns false if `timeout`
    /// elapses first.
    pub async fn flush(&self, timeout: Duration) -> bool {
        let flushed = self.hooks().into_iter().map(async |(queue, _)| {
            let (done, wait) = oneshot::channel();
            queue.send(Message::Flush(done)).await.is_ok() && wait.await.is_ok()
        });
        let all = futures::future::join_all(flushed);
        tokio::time::timeout(timeout, all)
            .await
            .is_ok_and(|flushed| flushed.into_iter().all(|done| done))
    }

    /// Returns a callback that reports failing webhooks as problems, for
    /// [`super::diagnostics::Diagnostics`].
    pub fn finder(&self, node: NodeId) -> Finder {
        let all = self.clone();
        Box::new(move || {
            kinds::WEBHOOK_FAILS
                .found_for(
                    &node,
                    all.hooks().iter().filter_map(|(_, hook)| hook.fails()),
                )
                .into_iter()
                .collect()
        })
    }

    /// Returns a collector for [`mtxfleet_api::Metrics::register_collector`].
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

metrics! {
    METRICS;
    counter DELIVERED = "mtxfleet_webhook_delivered_total", "Events that the webhook receiver accepted with a 2xx \
        status. Labels: `hook`.";
    counter FAILED = "mtxfleet_webhook_failed_attempts_total", "Failed delivery attempts. Labels: `hook`.";
    counter DROPPED = "mtxfleet_webhook_dropped_total",
        "Webhook events that were dropped because five delivery attempts failed, the queue was \
         full, or the receiver returned 410 Gone. Labels: `hook`.";
    gauge QUEUED = "mtxfleet_webhook_waiting", "Events queued for delivery. Labels: `hook`.";
}
/// The settings and counters of one webhook receiver.
struct Hook {
    /// The host and position of the hook, for logs and metrics. The rest of the URL often contains
    /// a secret.
    name: String,
    settings: WebhookSettings,
    key: Vec<u8>,
    delivered: AtomicU64,
    failed: AtomicU64,
    dropped: AtomicU64,
    waiting: AtomicU64,
    /// True once the receiver has returned `410 Gone`.
    stopped: AtomicBool,
    /// The error of the most recent delivery, if it failed.
    last_error: LastError,
}

impl std::fmt::Debug for Hook {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Hook")
            .field("name", &self.name)
            .finish_non_exhaustive()
    }
}

/// A failed attempt that may be retried.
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
        self.settings.events.is_empty()
            || self
                .settings
                .events
                .iter()
                .any(|wanted| matches(wanted, event))
    }

    /// Returns the reason why events are not reaching the receiver, if they are not.
    fn fails(&self) -> Option<String> {
        let is_stopped = self.stopped.load(Relaxed);
        let gone = is_stopped
            .then(|| "the receiver returned 410 Gone, so no more events are sent".to_owned());
        Some(format!(
            "{}: {}",
            self.name,
            gone.or_else(|| self.last_error.recent(Duration::MAX))?
        ))
    }

    /// Tries to deliver the event, retrying after each of `pauses`. Returns false if every attempt
    /// failed.
    async fn deliver(
        &self,
        client: &reqwest::Client,
        delivery: &Delivery,
        pauses: &[Duration],
        max_delay: Duration,
    ) -> bool {
        let mut pauses = pauses.iter();
        while let Err(Failure { why, retry_after }) = self.attempt(client, delivery).await {
            self.failed.fetch_add(1, Relaxed);
            let Some(&pause) = pauses.next() else {
                tracing::warn!(
                    hook = self.name,
                    event = delivery.id,
                    why,
                    "dropping a webhook event after repeated failures"
                );
                self.last_error.note(Some(why));
                return false;
            };
            tokio::time::sleep(retry_after.map_or(pause, |asked| asked.clamp(pause, max_delay)))
                .await;
        }

        self.last_error.note(None);
        true
    }

    /// Makes one delivery attempt. If the receiver has returned `410 Gone` earlier, this sends
    /// nothing and reports success.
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
            .header(
                "webhook-signature",
                signature(&self.key, &delivery.id, timestamp, &delivery.body),
            )
            .body(delivery.body.clone());

        // Omit the URL from the error, because it may contain a secret.
        let unsent = |error: reqwest::Error| Failure {
            why: error.without_url().to_string(),
            retry_after: None,
        };
        let answer = request.send().await.map_err(unsent)?;
        match answer.status() {
            status if status.is_success() => _ = self.delivered.fetch_add(1, Relaxed),
            StatusCode::GONE => {
                tracing::warn!(
                    hook = self.name,
                    "the webhook receiver returned 410 Gone; disabling the hook"
                );
                self.stopped.store(true, Relaxed);
            }
            status => {
                let waits = [
                    StatusCode::TOO_MANY_REQUESTS,
                    StatusCode::SERVICE_UNAVAILABLE,
                ]
                .contains(&status);
                let after = answer
                    .headers()
                    .get("retry-after")
                    .and_then(|value| value.to_str().ok()?.parse().ok());
                let retry_after = after.filter(|_| waits).map(Duration::from_secs);
                return Err(Failure {
                    why: format!("the receiver returned {status}"),
                    retry_after,
                });
            }
        }

        Ok(())
    }
}

/// Computes the `webhook-signature` header: version 1, an HMAC-SHA256 of the ID, timestamp and
/// body.
fn signature(key: &[u8], id: &str, timestamp: u64, body: &[u8]) -> String {
    let mut mac = Hmac::<Sha256>::new_from_slice(key).expect("HMAC takes a key of any length");
    mac.update(format!("{id}.{timestamp}.").as_bytes());
    mac.update(body);
    format!("v1,{}", STANDARD.encode(mac.finalize().into_bytes()))
}

async fn run(hook: Arc<Hook>, mut messages: mpsc::Receiver<Message>, retries: Retries) {
    install_crypto();
    // Do not follow redirects, because the signed event is meant only for the configured URL.
    let client = reqwest::Client::builder()
        .redirect(reqwest::redirect::Policy::none())
        .timeout(retries.attempt);
    let client = match client
        .user_agent(concat!("mtxfleet/", env!("CARGO_PKG_VERSION")))
        .build()
    {
        Ok(client) => client,
        Err(error) => {
            return hook
                .last_error
                .note(Some(format!("cannot create an HTTP client: {error}")));
        }
    };

    // The last event that could not be delivered is retried periodically. The next event may be
    // days away, and without these retries the receiver would be reported as failing until then.
    let mut lost: Option<Delivery> = None;
    loop {
        match (
            tokio::time::timeout(retries.max_delay, messages.recv()).await,
            &lost,
        ) {
            (Ok(Some(Message::Event(delivery))), _) => {
                let is_answered = hook
                    .deliver(&client, &delivery, &retries.pauses, retries.max_delay)
                    .await;
                if !is_answered || hook.stopped.load(Relaxed) {
                    hook.dropped.fetch_add(1, Relaxed);
                }
                hook.waiting.fetch_sub(1, Relaxed);
                lost = (!is_answered).then_some(delivery);
            }
            (Ok(Some(Message::Flush(done))), _) => _ = done.send(()),
            (Ok(None), _) => return,
            (Err(_), Some(delivery)) => {
                if hook
                    .deliver(&client, delivery, &[], retries.max_delay)
                    .await
                {
                    lost = None;
                }
            }
            (Err(_), None) => {}
        }
    }
}
