//! Serializes a version. Each change saves the whole history, so a version converts its text only once.

use std::sync::OnceLock;

use serde::{Deserialize, Deserializer, Serialize, Serializer};
use serde_json::value::{RawValue, to_raw_value};

use crate::Version;
use crate::compat::hide;

/// The cache doubles the memory of a history, so it leaves out larger texts.
const MAX_CACHED_BYTES: usize = 128 << 10;

/// The stored text as a JSON string.
#[derive(Debug, Clone, Default)]
pub(crate) struct Cache(OnceLock<Box<RawValue>>);

impl Eq for Cache {}

impl PartialEq for Cache {
    fn eq(&self, _: &Self) -> bool {
        true
    }
}

#[derive(Serialize)]
struct Stored<'a> {
    #[serde(flatten, with = "Version")]
    version: &'a Version,
    text: &'a RawValue,
}

impl Serialize for Version {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let temporary = Cache::default();
        let cache = if self.text.len() > MAX_CACHED_BYTES {
            &temporary
        } else {
            &self.stored
        };
        let text = cache
            .0
            .get_or_init(|| to_raw_value(&hide(&self.text)).expect("any string is valid in JSON"));
        Stored {
            version: self,
            text,
        }
        .serialize(serializer)
    }
}

impl<'de> Deserialize<'de> for Version {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        // This is the derived function, which `remote = "Self"` makes an inherent one.
        Self::deserialize(deserializer)
    }
}
