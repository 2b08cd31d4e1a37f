//! Finds the other nodes that may have recordings, and sends requests to their agents.

use mtxfleet_wire::{Liveness, MemberView, NodeFacts, NodeId, Role, StreamName, with_causes};

use crate::{Error, Recordings};

/// The ingestion nodes at the time of a request.
#[derive(Debug, Clone)]
pub struct Fleet {
    pub(crate) own: NodeId,
    pub(crate) peers: Vec<Peer>,
    pub(crate) dead: Vec<NodeId>,
}

/// Another ingestion node that can be asked.
#[derive(Debug, Clone)]
pub(crate) struct Peer {
    pub node: NodeId,
    pub is_suspect: bool,
    http: String,
    knows_agents: bool,
}

impl Fleet {
    pub fn new(own: &NodeId, members: &[MemberView]) -> Self {
        let mut fleet = Self {
            own: own.clone(),
            peers: Vec::new(),
            dead: Vec::new(),
        };
        for (member, facts) in ingestion_nodes(members).filter(|(member, _)| member.node != *own) {
            let node = member.node.clone();
            match member.liveness {
                Liveness::Dead => fleet.dead.push(node),
                liveness => fleet.peers.push(Peer {
                    node,
                    is_suspect: liveness == Liveness::Suspect,
                    http: facts.agent_url(),
                    knows_agents: facts.knows_agents,
                }),
            }
        }
        fleet
    }

    /// Looks up a node by name. Returns `None` for this node.
    pub(crate) fn source(&self, name: &str) -> Result<Option<&Peer>, Error> {
        if name == self.own.as_str() {
            return Ok(None);
        }
        let peer = self.peers.iter().find(|peer| peer.node.as_str() == name);
        peer.map(Some)
            .ok_or_else(|| Error::NotFound(format!("{name:?} is not a live ingestion node")))
    }
}

pub(crate) fn ingestion_nodes(
    members: &[MemberView],
) -> impl Iterator<Item = (&MemberView, &NodeFacts)> {
    members
        .iter()
        .filter_map(|member| Some((member, member.facts.as_ref()?)))
        .filter(|(_, facts)| facts.role == Role::Ingestion)
}

impl Recordings {
    pub(crate) fn remote(
        &self,
        peer: &Peer,
        what: &str,
        stream: &StreamName,
    ) -> reqwest::RequestBuilder {
        // Stream names contain no characters that need escaping in a URL path.
        let request = self
            .http
            .get(format!("{}/v1/{what}/{stream}", peer.http))
            .query(&[("here", "true")]);
        self.settings.agent_login.sign(request, peer.knows_agents)
    }
}

#[derive(Debug, thiserror::Error)]
pub enum FetchError {
    #[error("{}", with_causes(.0))]
    Request(reqwest::Error),
    #[error("the response exceeds {0} bytes")]
    TooLarge(usize),
}

/// Sends the request and returns the body of a successful response, up to `max_bytes`.
pub async fn fetch(
    request: reqwest::RequestBuilder,
    max_bytes: usize,
) -> Result<Vec<u8>, FetchError> {
    let answer = request
        .send()
        .await
        .and_then(reqwest::Response::error_for_status);
    read_limited(answer.map_err(FetchError::Request)?, max_bytes).await
}

pub(crate) async fn read_limited(
    mut answer: reqwest::Response,
    max_bytes: usize,
) -> Result<Vec<u8>, FetchError> {
    let mut body = Vec::new();
    while let Some(piece) = answer.chunk().await.map_err(FetchError::Request)? {
        if body.len() + piece.len() > max_bytes {
            return Err(FetchError::TooLarge(max_bytes));
        }
        body.extend_from_slice(&piece);
    }
    Ok(body)
}
