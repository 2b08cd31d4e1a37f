//! Remembers the parameter sets that a camera has sent within its video. A camera may send new ones
//! only once, for example when its resolution changes, but every later node needs them too.

use std::collections::BTreeMap;
use std::sync::Arc;

use mtxfleet_codec::Codec;
use serde::{Deserialize, Serialize};

/// Real parameter sets are much smaller. One of this size still fits into an RTP packet.
const MAX_BYTES: usize = 1_400;

/// The latest parameter set of each NAL unit type. It is cheap to clone.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(from = "Vec<(u8, Vec<u8>)>", into = "Vec<(u8, Vec<u8>)>")]
pub struct ParameterSets(Arc<BTreeMap<u8, Vec<u8>>>);

impl ParameterSets {
    /// Stores a NAL unit if it is a parameter set. Returns whether that changed anything.
    pub fn note(&mut self, codec: Codec, unit: &[u8]) -> bool {
        if !codec.nal_kind(unit).is_parameter_set() || unit.len() > MAX_BYTES {
            return false;
        }
        // Some cameras pack a whole keyframe behind the parameter set, separated by start codes.
        let is_packed = unit.windows(3).any(|bytes| bytes == [0, 0, 1]);
        let kind = codec.nal_type(unit[0]);
        if is_packed || self.0.get(&kind).is_some_and(|known| known == unit) {
            return false;
        }
        Arc::make_mut(&mut self.0).insert(kind, unit.to_vec());
        true
    }

    /// Returns these sets, with those in `newer` replacing the ones of the same type.
    pub fn updated_with(&self, newer: &Self) -> Self {
        let mut sets = BTreeMap::clone(&self.0);
        sets.extend(BTreeMap::clone(&newer.0));
        Self(Arc::new(sets))
    }

    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Returns the NAL units in the order in which a decoder needs them.
    pub fn units(&self) -> impl ExactSizeIterator<Item = &[u8]> {
        self.0.values().map(Vec::as_slice)
    }
}

impl From<Vec<(u8, Vec<u8>)>> for ParameterSets {
    fn from(sets: Vec<(u8, Vec<u8>)>) -> Self {
        Self(Arc::new(sets.into_iter().collect()))
    }
}

impl From<ParameterSets> for Vec<(u8, Vec<u8>)> {
    fn from(sets: ParameterSets) -> Self {
        Arc::unwrap_or_clone(sets.0).into_iter().collect()
    }
}
