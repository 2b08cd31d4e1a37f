//! Assigns server IDs, which determine the servers' positions on HAProxy's consistent hash ring.
//! Each server occupies 1600 consecutive points, starting at one derived from its ID. All balancers
//! give a server the same ID, so they route a stream to the same node.

use std::collections::BTreeSet;

use super::{Haproxy, Server};

/// HAProxy multiplies a server's ID by this, in 32-bit arithmetic (`lb_chash.c`).
const POINTS_PER_ID: u32 = 1 << 12;

impl Haproxy {
    pub(super) fn with_ids<'a>(
        &self,
        list: &'a [Server],
    ) -> impl Iterator<Item = (&'a Server, u32)> + use<'a> {
        let mut taken = BTreeSet::new();
        let hashes_ids = self.hashes_ids;
        list.iter().map(move |server| {
            let id = stable_id(&server.name, &mut taken);
            (
                server,
                if hashes_ids {
                    hashed_to(id * POINTS_PER_ID)
                } else {
                    id
                },
            )
        })
    }
}

/// Derives a server's ID from its name. HAProxy's default ID is the position in the list, so
/// removing one server would move the streams of all later ones.
fn stable_id(name: &str, taken: &mut BTreeSet<u32>) -> u32 {
    // FNV-1a, folded to 20 bits. IDs that differ only in higher bits would get the same points.
    let hash = name.bytes().fold(0x811c_9dc5_u32, |hash, byte| {
        (hash ^ u32::from(byte)).wrapping_mul(0x0100_0193)
    });
    let mut id = (hash ^ (hash >> 20)) & 0xf_ffff;
    while id == 0 || !taken.insert(id) {
        id = (id + 1) & 0xf_ffff;
    }
    id
}

/// Returns a server ID that HAProxy hashes to `point` on its consistent hash ring.
///
/// IDs are limited to 31 bits, so the ID may hash to one of the next few points instead. Nearly all
/// of the server's points on the ring then match those in HAProxy versions that do not hash IDs.
fn hashed_to(point: u32) -> u32 {
    (point..)
        .map(invert_hash)
        .find(|id| (1..=i32::MAX as u32).contains(id))
        .unwrap_or(1)
}

/// Inverts HAProxy's `full_hash` step by step. That function is one of Bob Jenkins's integer hashes
/// (<http://burtleburtle.net/bob/hash/integer.html>), multiplied by a constant.
const fn invert_hash(hash: u32) -> u32 {
    let a = hash.wrapping_mul(inverse(3_221_225_473)) ^ 0xb55a_4f09;
    let a = (a ^ (a >> 16))
        .wrapping_sub(0xfd70_46c5)
        .wrapping_mul(inverse(9));

    // Solve `a = (b + c) ^ (b << 9)` for `b`. Each round finds nine more bits of `b`.
    let mut b = 0_u32;
    let mut round = 0;
    while round < 4 {
        b = (a ^ (b << 9)).wrapping_sub(0xd3a2_646c);
        round += 1;
    }

    let a = b.wrapping_sub(0x1656_67b1).wrapping_mul(inverse(33)) ^ 0xc761_c23c;
    (a ^ (a >> 19))
        .wrapping_sub(0x7ed5_5d16)
        .wrapping_mul(inverse(4097))
}

/// Returns the multiplicative inverse of an odd number modulo 2^32, by Newton's method.
const fn inverse(odd: u32) -> u32 {
    let mut x = odd;
    let mut bits = 3;
    while bits < 32 {
        x = x.wrapping_mul(2_u32.wrapping_sub(odd.wrapping_mul(x)));
        bits *= 2;
    }
    x
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A copy of `full_hash`, the integer hash that HAProxy uses for its consistent hash ring.
    const fn hash(a: u32) -> u32 {
        let a = a.wrapping_mul(4097).wrapping_add(0x7ed5_5d16);
        let a = (a ^ 0xc761_c23c) ^ (a >> 19);
        let a = a.wrapping_mul(33).wrapping_add(0x1656_67b1);
        let a = a.wrapping_add(0xd3a2_646c) ^ (a << 9);
        let a = a.wrapping_mul(9).wrapping_add(0xfd70_46c5);
        ((a ^ 0xb55a_4f09) ^ (a >> 16)).wrapping_mul(3_221_225_473)
    }

    #[test]
    fn servers_get_the_same_ring_points_whether_or_not_haproxy_hashes_ids() {
        let address = "127.0.0.1:1".parse().unwrap();
        let list: Vec<Server> = (0..500)
            .map(|n| Server::new(format!("dist-{n}"), address, address))
            .collect();
        let ids = |hashes_ids| {
            Haproxy {
                hashes_ids,
                ..Haproxy::new("lb-1")
            }
            .with_ids(&list)
            .map(|(_, id)| id)
        };

        for (id, hashed) in ids(false).zip(ids(true)) {
            let apart = hash(hashed).wrapping_sub(id * POINTS_PER_ID);
            assert!(
                apart < 40 && i32::try_from(hashed).is_ok(),
                "{id}: {apart} of 1600 points differ"
            );
        }
    }
}
