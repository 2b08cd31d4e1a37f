//! Recognises the sessions with which nodes and balancers read streams. Lists and hooks leave them
//! out, so a viewer must not be able to imitate one.

use mediamtx_config::Action;
use mtxfleet_config::Config;
use mtxfleet_config_reader::FLEET_USER;
use mtxfleet_tls::proof::own_connection;
use mtxfleet_wire::WorkerId;
use serde_json::Value;

use crate::reply::text;

pub(crate) struct OwnConnections {
    proofs: Vec<String>,
    /// MediaMTX lists any name that a viewer sends if the viewer needs no password of the fleet.
    are_names_verified: bool,
}

impl OwnConnections {
    pub(crate) fn new(config: &Config) -> Self {
        let of_nodes = config
            .cluster
            .accepted_keys()
            .map(|key| own_connection(&key.fleet_password()));
        let tokens = config.http.worker_tokens.iter().chain(&config.http.tokens);
        Self {
            proofs: of_nodes
                .chain(tokens.map(|token| own_connection(token.expose())))
                .collect(),
            are_names_verified: config.access.as_ref().is_some_and(|access| {
                !access.needs_http_auth() && access.anonymous_networks(Action::Read).is_empty()
            }),
        }
    }

    pub(crate) fn contains(&self, session: &Value) -> bool {
        let is_own_user = session["state"] != "publish" && session["user"] == FLEET_USER;
        is_own_user && self.are_names_verified
            || reader_parameters(session).any(|sent| self.proofs.iter().any(|proof| proof == sent))
    }
}

/// Whether a session has the proof that a balancer reports, which outlasts a change of the worker
/// token. An older balancer has no proof, so its name must do until it is upgraded.
pub(crate) fn is_of_balancer(session: &Value, name: &str, proof: Option<&str>) -> bool {
    reader_parameters(session).any(|sent| match (proof, sent.split_once('=')) {
        (Some(proof), _) => sent == proof,
        (None, Some(("warm", balancer))) => balancer == name,
        (None, Some(("worker", id))) => {
            WorkerId::new(id.replace("%7E", "~")).is_ok_and(|id| id.balancer() == Some(name))
        }
        (None, _) => false,
    })
}

fn reader_parameters(session: &Value) -> impl Iterator<Item = &str> {
    let reads = session["state"] != "publish";
    text(session, "query")
        .split('&')
        .filter(move |parameter| reads && !parameter.is_empty())
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn reader(user: &str, query: &str) -> Value {
        json!({ "state": "read", "user": user, "query": query })
    }

    #[test]
    fn viewer_cannot_claim_to_be_a_node() {
        for is_open in [false, true] {
            let text = format!(
                "node = {{ id = 'i', role = 'ingestion', advertise = '10.0.0.7' }}\n\
                 cluster = {{ name = 'a', key = '{}' }}\naccess.open = {is_open}",
                "0f".repeat(32)
            );
            let config = Config::parse(&text, "agent.toml").unwrap();
            let own = OwnConnections::new(&config);

            let proof = own_connection(&config.cluster.key.fleet_password());
            assert!(own.contains(&reader("", &format!("pull=d1&{proof}"))));
            assert_eq!(own.contains(&reader("fleet", "pull=d1")), !is_open);
            for query in [
                "pull=d1",
                "warm=d1",
                "worker=lb-7~balancer.cam1",
                &own_connection(""),
            ] {
                assert!(!own.contains(&reader("anna", query)), "{query}");
            }
        }
    }

    #[test]
    fn name_identifies_only_a_balancer_that_has_no_proof() {
        let named = reader("anna", "worker=lb-7~balancer.cam1&leg=1");
        assert!(is_of_balancer(&named, "lb", None));
        assert!(!is_of_balancer(&named, "other", None));
        assert!(!is_of_balancer(&named, "lb", Some("a=b")));
        assert!(is_of_balancer(
            &reader("anna", "leg=1&a=b"),
            "lb",
            Some("a=b")
        ));
    }
}
