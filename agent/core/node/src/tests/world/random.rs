//! Stateless pseudo-random numbers for the simulation. Each number is a hash of the seed and its
//! context, so an extra draw does not change any other draw.

use mtxfleet_wire::{fnv1a, rendezvous_hash};

#[derive(Debug, Clone, Copy)]
pub(super) struct Random(u64);

impl Random {
    pub(super) const fn new(seed: u64) -> Self {
        Self(seed)
    }

    pub(super) fn between(self, purpose: &str, subject: &str, now: u64, min: u64, max: u64) -> u64 {
        let purpose = rendezvous_hash(self.0, fnv1a(purpose.as_bytes()));
        let drawn = rendezvous_hash(
            rendezvous_hash(purpose, fnv1a(subject.as_bytes())),
            now.wrapping_mul(0x9e37_79b9),
        );
        min + drawn % (max - min + 1)
    }
}
