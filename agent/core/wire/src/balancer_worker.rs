//! Distinguishes load balancers from AI workers.
//!
//! A balancer reads each stream for its RTSP viewers in the same way as a worker, so that a drain
//! can move that connection without losing frames. Operators must still see those connections as
//! viewers.

use crate::{BalancerRecord, WorkerId};

const MARKER: &str = "~balancer";

/// Returns the prefix of the worker IDs of one balancer process. A full ID is
/// `NAME-PID~balancer.STREAM`.
pub fn balancer_worker_prefix(name: &str, process: u32) -> String {
    format!("{name}-{process}{MARKER}")
}

impl WorkerId {
    /// Returns the name of the load balancer that reads under this ID, or `None` for an AI worker.
    pub fn balancer(&self) -> Option<&str> {
        let (prefix, _) = self
            .as_str()
            .split_once(MARKER)
            .filter(|(_, stream)| stream.starts_with('.'))?;
        without_process(prefix)
    }

    /// Returns the name of the load balancer that reads under this ID, like [`WorkerId::balancer`],
    /// but also recognizes balancers of earlier releases.
    ///
    /// Their IDs have the form `NAME-PID.STREAM` and lack the `~balancer` marker, so they are
    /// identified by matching them against the records in `balancers`.
    pub fn balancer_among<'a>(&'a self, balancers: &'a [BalancerRecord]) -> Option<&'a str> {
        let reads_as_this = |name: &&str| {
            let rest = self
                .as_str()
                .strip_prefix(*name)
                .and_then(|rest| rest.split_once('.'));
            rest.is_some_and(|(process, _)| without_process(process) == Some(""))
        };
        self.balancer().or_else(|| {
            balancers
                .iter()
                .map(|record| record.balancer.as_str())
                .find(reads_as_this)
        })
    }

    /// Names this reader of `stream` as the subject of a problem.
    pub fn reading(&self, stream: &crate::StreamName) -> String {
        self.balancer().map_or_else(
            || format!("{self}/{stream}"),
            |name| format!("viewers of {stream} at {name}"),
        )
    }

    /// Names the reader in a message, as in `worker plates` or `load balancer lb-1`.
    pub fn describe(&self) -> String {
        self.balancer().map_or_else(
            || format!("worker {self}"),
            |name| format!("load balancer {name}"),
        )
    }
}

fn without_process(prefix: &str) -> Option<&str> {
    prefix
        .rsplit_once('-')
        .filter(|(_, process)| process.parse::<u32>().is_ok())
        .map(|(name, _)| name)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::UnixMillis;

    fn id(text: &str) -> WorkerId {
        WorkerId::new(text).expect("valid")
    }

    #[test]
    fn marked_id_names_its_balancer() {
        let marked = id(&format!(
            "{}.site~gate",
            balancer_worker_prefix("lb-1.example", 77)
        ));
        assert_eq!(marked.describe(), "load balancer lb-1.example");

        for worker in [
            "plates",
            "relay-1.cam1",
            "relay-1.site~balancer.cam",
            "a-1~balancers.cam",
        ] {
            assert_eq!(id(worker).describe(), format!("worker {worker}"));
        }
    }

    #[test]
    fn earlier_balancer_is_recognized_by_its_record() {
        let (viewers, cameras, refused) = Default::default();
        let records = [BalancerRecord {
            near_capacity: None,
            unprotected: Vec::new(),
            balancer: "lb-1".to_owned(),
            process: 77,
            viewers,
            cameras,
            refused,
            updated: UnixMillis(1),
        }];
        assert_eq!(id("lb-1-76.cam1").balancer_among(&records), Some("lb-1"));

        for worker in ["lb-1-plates.cam1", "lb-10-77.cam1", "lb-1"] {
            assert_eq!(id(worker).balancer_among(&records), None, "{worker}");
        }
    }

    #[test]
    fn problem_names_the_viewers_instead_of_the_internal_id() {
        let stream = crate::StreamName::new("yard").expect("valid");
        let subject = |id: &str| WorkerId::new(id).expect("valid").reading(&stream);
        assert_eq!(subject("lb-1-639~balancer.yard"), "viewers of yard at lb-1");
        assert_eq!(subject("plates"), "plates/yard");
    }
}
