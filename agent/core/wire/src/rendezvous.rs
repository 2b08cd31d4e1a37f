//! Rendezvous (highest random weight) hashing, after Thaler and Ravishankar (1998). Processes that
//! know the same candidates make the same choice without coordination. When a candidate is removed,
//! only the keys that were assigned to it move.

/// Computes the 64-bit FNV-1a hash. Unlike the standard library's hasher, it is stable across
/// versions and machines.
pub fn fnv1a(bytes: &[u8]) -> u64 {
    bytes.iter().fold(0xcbf2_9ce4_8422_2325, |hash, byte| {
        (hash ^ u64::from(*byte)).wrapping_mul(0x0000_0100_0000_01b3)
    })
}

/// Returns the score of `candidate` for `key`. The caller chooses the candidate with the highest
/// score.
///
/// `weight` is relative and must be positive: a candidate of weight 2 is chosen twice as often as
/// one of weight 1. The formula `-w / ln(h)` is from Schindelhauer and Schomaker, "Weighted
/// distributed hash tables" (2005).
pub fn rendezvous_score(key: &str, candidate: &str, weight: f64) -> f64 {
    let mixed = rendezvous_hash(fnv1a(key.as_bytes()), fnv1a(candidate.as_bytes()));
    // The value lies strictly between 0 and 1, so its logarithm is finite and negative.
    let uniform = ((mixed >> 11) as f64 + 0.5) / (1u64 << 53) as f64;
    -weight / uniform.ln()
}

/// Combines the [`fnv1a`] hashes of a key and a candidate into a value that is uniformly
/// distributed over 64 bits.
pub const fn rendezvous_hash(key: u64, candidate: u64) -> u64 {
    let mut x = key ^ candidate.rotate_left(32);
    // Apply the SplitMix64 finalizer, because the FNV hashes of short strings have similar high
    // bits.
    x = (x ^ (x >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
    x = (x ^ (x >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
    x ^ (x >> 31)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn choice<'a>(key: &str, nodes: &[(&'a str, f64)]) -> &'a str {
        nodes
            .iter()
            .max_by(|a, b| {
                rendezvous_score(key, a.0, a.1).total_cmp(&rendezvous_score(key, b.0, b.1))
            })
            .expect("at least one node")
            .0
    }

    #[test]
    fn keys_follow_weights_and_only_a_removed_nodes_keys_move() {
        let all = [("a", 1.0), ("b", 1.0), ("c", 2.0)];
        let keys: Vec<String> = (0..4000).map(|n| format!("cam{n}")).collect();
        let to_c = keys.iter().filter(|k| choice(k, &all) == "c").count();
        assert!(
            (1800..2200).contains(&to_c),
            "{to_c} of 4000 keys went to the node that has half of the total weight"
        );

        for key in &keys {
            let before = choice(key, &all);
            let after = choice(key, &all[1..]);
            assert!(
                before == "a" || before == after,
                "{key} moved from {before} to {after}"
            );
        }
    }
}
