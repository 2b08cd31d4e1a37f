//! What workers say of themselves in Redis.

use std::sync::Arc;
use std::time::Duration;

use mtxfleet_redis::OpenError;
use mtxfleet_wire::WorkerRecord;
use redis::aio::MultiplexedConnection;
use tokio::sync::Mutex;

use super::{ConnectError, Link, RegistrySettings};

/// A registry's time limit can be longer than anybody looks at a page that waits.
const READ_WITHIN: Duration = Duration::from_secs(2);

/// Fields looked at. The record of a worker that was killed stays for a day, and its successor may have another name.
const FIELDS_AT_MOST: usize = 20_000;

/// Reads the workers' own records. Cheap to clone.
#[derive(Debug, Clone)]
pub struct RecordsInRedis {
    link: Link,
    /// While it works.
    connection: Arc<Mutex<Option<MultiplexedConnection>>>,
}

impl RecordsInRedis {
    /// Beside no registry of this process, which has one of its own: [`super::RegistryHandle::worker_records`].
    ///
    /// # Errors
    /// [`OpenError`].
    pub fn open(settings: &RegistrySettings) -> Result<Self, OpenError> {
        Link::open(settings).map(Self::new)
    }

    pub(super) fn new(link: Link) -> Self {
        Self { link, connection: Arc::default() }
    }

    /// Within two seconds: each record once, and how many more fields there are, or such that nobody can read.
    ///
    /// # Errors
    /// Why Redis cannot be read, in words.
    pub async fn read(&self) -> Result<(Vec<WorkerRecord>, usize), String> {
        let mut kept = self.connection.lock().await;
        match tokio::time::timeout(READ_WITHIN, self.ask(&mut kept)).await {
            Ok(answer) => answer.map_err(|problem| problem.to_string()),
            Err(_) => Err(format!("Redis did not answer in {READ_WITHIN:?}")),
        }
    }

    /// A connection that failed once is not used again.
    async fn ask(&self, kept: &mut Option<MultiplexedConnection>) -> Result<(Vec<WorkerRecord>, usize), ConnectError> {
        let mut connection = match kept.take() {
            Some(connection) => connection,
            None => self.link.connect().await?,
        };
        let found = scan(&self.link, &mut connection).await?;
        *kept = Some(connection);
        Ok(found)
    }
}

async fn scan(link: &Link, connection: &mut MultiplexedConnection) -> Result<(Vec<WorkerRecord>, usize), ConnectError> {
    let key = link.keys.workers();
    let all: usize = link.ask(connection, redis::cmd("HLEN").arg(&key)).await?;
    let (mut records, mut fields_seen) = (Vec::<WorkerRecord>::new(), 0);
    let take = |fields: Vec<(String, String)>| {
        records.extend(fields.iter().filter_map(|(_, text)| serde_json::from_str(text).ok()));
        fields_seen += fields.len();
        fields_seen < FIELDS_AT_MOST
    };
    link.scan(connection, &key, take).await?;
    // A scan may tell a field twice while the hash grows.
    records.sort_by(|a, b| (&a.worker, &a.stream).cmp(&(&b.worker, &b.stream)));
    records.dedup_by(|a, b| (&a.worker, &a.stream) == (&b.worker, &b.stream));
    let more = all.saturating_sub(records.len());
    Ok((records, more))
}
