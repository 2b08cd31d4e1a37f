//! Keeps this node from gossiping about dead nodes that it knows only from its peers.
//!
//! chitchat gossips a dead node for half of `dead_node_grace`, counted from when the *local* node
//! learned of it. With pods and autoscaling groups, new nodes keep joining. Each one would restart
//! that period and pass the dead node on to the next new node. The dead node would never be
//! forgotten, and the digest would grow until it no longer fits into a message.

use std::collections::{BTreeMap, BTreeSet};

use chitchat::{Chitchat, ChitchatId, ChitchatMessage, Deserializable, Serializable as _};

/// A newly discovered node is listed in outgoing gossip digests for this many polls (3 s), even if
/// it shows no sign of life.
///
/// This is needed because peers send only the values of nodes that the digest lists.
const LISTED_POLLS: u32 = 30;

/// The bytes that follow the ID in a digest entry: the heartbeat and two versions.
const ENTRY_VALUE_BYTES: usize = 24;

#[derive(Debug, Default)]
pub struct UnseenDeadNodes {
    nodes: BTreeMap<ChitchatId, Record>,
}

#[derive(Debug)]
struct Record {
    first_heartbeat: u64,
    /// The number of consecutive polls in which chitchat knew this node.
    polls: u32,
}

impl UnseenDeadNodes {
    /// Returns the nodes that have shown no sign of life since this node learned of them.
    pub fn poll(&mut self, chitchat: &Chitchat) -> BTreeSet<ChitchatId> {
        let states = chitchat.node_states();
        self.nodes.retain(|id, _| states.contains_key(id));
        let mut unseen = BTreeSet::new();
        for (id, state) in states
            .iter()
            .filter(|(id, _)| *id != chitchat.self_chitchat_id())
        {
            let heartbeat = u64::from(state.heartbeat());
            let record = self.nodes.entry(id.clone()).or_insert(Record {
                first_heartbeat: heartbeat,
                polls: 0,
            });
            record.polls = record.polls.saturating_add(1);
            if heartbeat == record.first_heartbeat && record.polls > LISTED_POLLS {
                unseen.insert(id.clone());
            }
        }

        unseen
    }
}

/// Removes `nodes` from the digest of an outgoing message. Peers still do not send the values of
/// the omitted nodes, because the peers consider those nodes dead too (see `withhold_dead_nodes`).
pub fn omit(message: &mut ChitchatMessage, nodes: &BTreeSet<ChitchatId>) {
    if let ChitchatMessage::Syn { digest, .. } | ChitchatMessage::SynAck { digest, .. } = message
        && !nodes.is_empty()
        && let Some(bytes) = without(&digest.serialize_to_vec(), nodes)
        && let Ok(filtered) = Deserializable::deserialize(&mut &bytes[..])
    {
        *digest = filtered;
    }
}

/// chitchat exposes a digest only as bytes: a 16-bit count followed by the entries.
fn without(digest: &[u8], nodes: &BTreeSet<ChitchatId>) -> Option<Vec<u8>> {
    let mut rest = digest.get(2..)?;
    let mut count = 0_u16;
    let mut entries = Vec::new();
    while !rest.is_empty() {
        let id = ChitchatId::deserialize(&mut rest).ok()?;
        let values = rest.split_off(..ENTRY_VALUE_BYTES)?;
        if !nodes.contains(&id) {
            id.serialize(&mut entries);
            entries.extend(values);
            count += 1;
        }
    }

    Some([count.serialize_to_vec(), entries].concat())
}
