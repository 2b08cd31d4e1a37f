//! Reads the status records that workers write to Redis, for the HTTP API's list of workers.

use std::sync::Arc;
use std::time::Duration;

use mtxfleet_redis::OpenError;
use mtxfleet_wire::WorkerRecord;
use redis::aio::MultiplexedConnection;
use tokio::sync::Mutex;

use super::{ConnectError, Link, RegistrySettings};

/// The timeout for one read. The registry's own timeout can be longer than a user will wait for a
/// page.
const READ_TIMEOUT: Duration = Duration::from_secs(2);

/// The maximum number of hash fields read. The hash can be large, because a killed worker's record
/// stays for a day and its successor may use a different name.
const MAX_FIELDS: usize = 20_000;

/// Reads the workers' records from Redis. It is cheap to clone.
#[derive(Debug, Clone)]
pub struct RecordsInRedis {
    link: Link,
    /// The cached connection, which is kept until it fails.
    connection: Arc<Mutex<Option<MultiplexedConnection>>>,
}

impl RecordsInRedis {
    /// Creates a standalone reader. A process that runs the registry client should use
    /// [`super::RegistryHandle::worker_records`] instead.
    ///
    /// # Errors
    /// Returns an [`OpenError`] if the settings are invalid.
    pub fn open(settings: &RegistrySettings) -> Result<Self, OpenError> {
        Link::open(settings).map(Self::new)
    }

    pub(super) fn new(link: Link) -> Self {
        Self {
            link,
            connection: Arc::default(),
        }
    }

    /// Returns the distinct records, and the number of fields that were omitted or unreadable. It
    /// takes at most two seconds.
    ///
    /// # Errors
    /// Returns a description of why Redis could not be read.
    pub async fn read(&self) -> Result<(Vec<WorkerRecord>, usize), String> {
        let mut kept = self.connection.lock().await;
        match tokio::time::timeout(READ_TIMEOUT, self.fetch(&mut kept)).await {
            Ok(answer) => answer.map_err(|problem| problem.to_string()),
            Err(_) => Err(format!("Redis did not respond within {READ_TIMEOUT:?}")),
        }
    }

    /// Scans the records. A connection that fails is not reused.
    async fn fetch(
        &self,
        kept: &mut Option<MultiplexedConnection>,
    ) -> Result<(Vec<WorkerRecord>, usize), ConnectError> {
        let mut connection = match kept.take() {
            Some(connection) => connection,
            None => self.link.connect().await?,
        };
        let found = scan(&self.link, &mut connection).await?;
        *kept = Some(connection);
        Ok(found)
    }
}

async fn scan(
    link: &Link,
    connection: &mut MultiplexedConnection,
) -> Result<(Vec<WorkerRecord>, usize), ConnectError> {
    let key = link.keys.workers();
    let all: usize = link.query(connection, redis::cmd("HLEN").arg(&key)).await?;
    let mut records = Vec::<WorkerRecord>::new();
    let mut fields_seen = 0;
    let take = |fields: Vec<(String, String)>| {
        records.extend(
            fields
                .iter()
                .filter_map(|(_, text)| serde_json::from_str(text).ok()),
        );
        fields_seen += fields.len();
        fields_seen < MAX_FIELDS
    };

    link.scan(connection, &key, take).await?;
    // `HSCAN` can return a field twice while the hash grows.
    records.sort_by(|a, b| (&a.worker, &a.stream).cmp(&(&b.worker, &b.stream)));
    records.dedup_by(|a, b| (&a.worker, &a.stream) == (&b.worker, &b.stream));
    let more = all.saturating_sub(records.len());
    Ok((records, more))
}
