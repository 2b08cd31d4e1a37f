//! Warns if Redis is configured to evict keys when its memory is full, which would delete
//! checkpoints and leases.

use redis::aio::MultiplexedConnection;

use super::{ConnectError, Link};

/// Returns the eviction policy if Redis evicts keys. Returns `None` if it rejects writes instead,
/// has no memory limit, or does not let this agent run `INFO`.
pub(super) async fn policy(
    link: &Link,
    connection: &mut MultiplexedConnection,
) -> Result<Option<String>, ConnectError> {
    match link
        .query::<String>(connection, redis::cmd("INFO").arg("memory"))
        .await
    {
        Ok(info) => Ok(evicting(&info).map(str::to_owned)),
        Err(ConnectError::Redis(_)) => Ok(None),
        Err(problem) => Err(problem),
    }
}

pub(super) fn warn(policy: Option<&str>) {
    if let Some(policy) = policy {
        tracing::warn!(
            policy,
            "Redis evicts keys when its memory is full, including worker checkpoints and \
             orchestrator leases; set its maxmemory-policy to noeviction"
        );
    }
}

/// Extracts an evicting policy from `INFO memory`. The `volatile-*` policies count too, because
/// checkpoints and leases have a TTL.
fn evicting(info: &str) -> Option<&str> {
    let value = |key: &str| {
        info.lines()
            .find_map(|line| line.strip_prefix(key)?.strip_prefix(':'))
            .map(str::trim)
    };
    let is_bounded = value("maxmemory").is_none_or(|bytes| bytes != "0");
    value("maxmemory_policy").filter(|policy| is_bounded && *policy != "noeviction")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn warning_requires_a_memory_limit_and_an_evicting_policy() {
        let info = |bytes: u64, policy: &str| {
            format!("# Memory\r\nmaxmemory:{bytes}\r\nmaxmemory_policy:{policy}\r\n")
        };
        assert_eq!(evicting(&info(1_000, "volatile-lru")), Some("volatile-lru"));
        assert_eq!(evicting(&info(1_000, "allkeys-lfu")), Some("allkeys-lfu"));
        assert_eq!(evicting(&info(1_000, "noeviction")), None);
        assert_eq!(evicting(&info(0, "allkeys-lru")), None);
        assert_eq!(evicting("# Memory\r\n"), None);
    }
}
