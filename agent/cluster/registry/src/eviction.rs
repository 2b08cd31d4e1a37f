//! Whether Redis deletes keys when its memory is full.

use redis::aio::MultiplexedConnection;

use super::{ConnectError, Link};

/// The policy by which it deletes some; `None` where it refuses writes instead, has no bound on its memory, or does not let
/// this agent see that.
pub(super) async fn policy(
    link: &Link,
    connection: &mut MultiplexedConnection,
) -> Result<Option<String>, ConnectError> {
    match link.ask::<String>(connection, redis::cmd("INFO").arg("memory")).await {
        Ok(info) => Ok(evicting(&info).map(str::to_owned)),
        Err(ConnectError::Redis(_)) => Ok(None),
        Err(problem) => Err(problem),
    }
}

pub(super) fn warn(policy: Option<&str>) {
    if let Some(policy) = policy {
        tracing::warn!(
            policy,
            "when its memory is full, Redis deletes workers' checkpoints and orchestrators' leases, among others; set its \
             maxmemory-policy to noeviction"
        );
    }
}

/// Checkpoints and leases have an end, so that the policies `volatile-...` take them, too.
fn evicting(info: &str) -> Option<&str> {
    let value = |key: &str| info.lines().find_map(|line| line.strip_prefix(key)?.strip_prefix(':')).map(str::trim);
    let is_bounded = value("maxmemory").is_none_or(|bytes| bytes != "0");
    value("maxmemory_policy").filter(|policy| is_bounded && *policy != "noeviction")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_full_memory_that_makes_room_by_deleting_is_warned_of() {
        let info = |bytes: u64, policy: &str| format!("# Memory\r\nmaxmemory:{bytes}\r\nmaxmemory_policy:{policy}\r\n");
        assert_eq!(evicting(&info(1_000, "volatile-lru")), Some("volatile-lru"));
        assert_eq!(evicting(&info(1_000, "allkeys-lfu")), Some("allkeys-lfu"));
        assert_eq!(evicting(&info(1_000, "noeviction")), None);
        assert_eq!(evicting(&info(0, "allkeys-lru")), None);
        assert_eq!(evicting("# Memory\r\n"), None);
    }
}
