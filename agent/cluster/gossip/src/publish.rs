//! Defines the gossip keys, and encodes this node's report as values that fit the gossip size
//! limit.

use mtxfleet_wire::{MAX_GOSSIP_VALUE, STREAM_SHARDS, StreamReport, stream_shard};
use serde::Serialize;

pub const FACTS: &str = "facts";
pub const LOAD: &str = "load";
pub const DRAIN: &str = "drain";
/// The gossip key that lists the cameras that a node is handing to other nodes while it stays in
/// service. Its value has the same format as that of the `drain` key.
pub const MOVES: &str = "moves";
pub const TERMS: &str = "terms";
pub const PLAN: &str = "plan";
pub const DECISIONS: &str = "decisions";
pub const CONTROLS: &str = "controls";
pub const CAMERAS: &str = "cameras";
pub const SETTINGS: &str = "settings";
/// The presence of this key means that the node has left the fleet permanently. Its value is
/// ignored.
pub const LEFT: &str = "left";
/// The gossip keys over which a node's list of streams is split, indexed by shard number.
pub const STREAMS: [&str; STREAM_SHARDS as usize] = [
    "streams/0",
    "streams/1",
    "streams/2",
    "streams/3",
    "streams/4",
    "streams/5",
    "streams/6",
    "streams/7",
    "streams/8",
    "streams/9",
    "streams/a",
    "streams/b",
    "streams/c",
    "streams/d",
    "streams/e",
    "streams/f",
];

/// The error for a value that exceeds [`MAX_GOSSIP_VALUE`]. It holds the value's length in bytes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct TooLong(pub usize);

/// Serializes a gossip value as JSON.
///
/// # Errors
/// Returns [`TooLong`] if the result exceeds the size limit.
pub fn encode<T: Serialize + ?Sized>(value: &T) -> Result<String, TooLong> {
    // The wire types always serialize. If one ever fails, the error reports a length of 0.
    let text = serde_json::to_string(value).map_err(|_| TooLong(0))?;
    if text.len() > MAX_GOSSIP_VALUE {
        Err(TooLong(text.len()))
    } else {
        Ok(text)
    }
}

/// Encodes the value of each `streams/` key (shard), or `None` for an empty shard. Also returns the
/// number of streams that were truncated or omitted.
///
/// If a shard is full, legs are dropped before streams. The streams that this node owns are kept
/// first, because other nodes use them to find the owner.
pub fn encode_streams(
    streams: &[StreamReport],
) -> ([Option<String>; STREAM_SHARDS as usize], usize) {
    let mut sorted: Vec<&StreamReport> = streams.iter().collect();
    sorted.sort_by(|a, b| (!a.owned, &a.name).cmp(&(!b.owned, &b.name)));
    let mut shards = [const { Vec::new() }; STREAM_SHARDS as usize];
    for stream in sorted {
        shards[usize::from(stream_shard(&stream.name))].push(stream);
    }

    let mut truncated = 0;
    let values = shards.map(|streams| {
        let (value, cut) = encode_shard(&streams);
        truncated += cut;
        value
    });
    (values, truncated)
}

fn encode_shard(streams: &[&StreamReport]) -> (Option<String>, usize) {
    if streams.is_empty() {
        return (None, 0);
    }
    if let Ok(whole) = encode(streams) {
        return (Some(whole), 0);
    }

    // Each item is preceded by a comma or the opening bracket. One more byte is reserved for the
    // closing bracket.
    let length = |text: Result<String, TooLong>| text.map_or(usize::MAX, |text| text.len() + 1);

    // Reserve space for the surrounding `"legs":[],`.
    let with_legs = |length: usize| length.saturating_add(10);
    let mut free = MAX_GOSSIP_VALUE - 1;
    let mut take = |length: usize| {
        let fits = length <= free;
        free -= if fits { length } else { 0 };
        fits
    };
    let bare = |stream: &StreamReport| StreamReport {
        legs: Vec::new(),
        ..stream.clone()
    };
    let mut kept: Vec<(StreamReport, &StreamReport)> = streams
        .iter()
        .map(|stream| (bare(stream), *stream))
        .filter(|(bare, _)| take(with_legs(length(encode(bare)))))
        .collect();

    for (kept, whole) in &mut kept {
        kept.legs = whole
            .legs
            .iter()
            .take_while(|leg| take(length(encode(leg))))
            .cloned()
            .collect();
    }

    let whole = kept
        .iter()
        .filter(|(kept, whole)| kept.legs.len() == whole.legs.len())
        .count();
    let kept: Vec<StreamReport> = kept.into_iter().map(|(kept, _)| kept).collect();
    let value = (!kept.is_empty()).then(|| encode(&kept).ok()).flatten();
    (value, streams.len() - whole)
}

#[cfg(test)]
mod tests {
    use mtxfleet_wire::{Leg, LegId, StreamName, UnixMillis, WorkerId};

    use super::*;

    fn stream(name: String, owned: bool, legs: usize) -> StreamReport {
        let leg = |n| Leg {
            worker: WorkerId::new(format!("worker-{n}")).unwrap(),
            leg: LegId::new(format!("{n:036}")).unwrap(),
        };
        StreamReport {
            name: StreamName::new(name).unwrap(),
            owned,
            pushed: false,
            ready: true,
            flowing: true,
            since: UnixMillis(1),
            continues_from: None,
            claim: 0,
            legs: (0..legs).map(leg).collect(),
            readers: 0,
            hls: false,
            bitrate: None,
        }
    }

    #[test]
    fn streams_round_trip_through_their_shards() {
        let streams: Vec<_> = (0..200)
            .map(|n| stream(format!("site/cam{n}"), n % 2 == 0, 3))
            .collect();
        let (shards, left_out) = encode_streams(&streams);
        assert_eq!(left_out, 0);

        let mut back: Vec<StreamReport> = Vec::new();
        for (number, value) in shards.iter().enumerate() {
            let value = value.as_ref().expect("200 streams use all 16 shards");
            let some: Vec<StreamReport> = serde_json::from_str(value).unwrap();
            assert!(
                some.iter()
                    .all(|stream| usize::from(stream_shard(&stream.name)) == number)
            );
            back.extend(some);
        }

        let by_name = |a: &StreamReport, b: &StreamReport| a.name.cmp(&b.name);
        back.sort_by(by_name);
        let mut expected = streams;
        expected.sort_by(by_name);
        assert_eq!(back, expected);
    }

    #[test]
    fn no_streams_give_no_values() {
        assert_eq!(encode_streams(&[]), ([const { None }; 16], 0));
    }

    #[test]
    fn full_shard_drops_legs_before_streams() {
        // A leg takes about 100 bytes, so 300 legs fill half of one gossip value (shard).
        let mut streams: Vec<_> = (0..120)
            .map(|n| stream(format!("a{n}"), false, 300))
            .collect();
        streams.extend((0..16).map(|n| stream(format!("z{n}"), true, 1)));

        let (shards, truncated) = encode_streams(&streams);
        let mut kept = Vec::new();
        for value in shards.iter().flatten() {
            assert!(value.len() <= MAX_GOSSIP_VALUE);
            kept.extend(serde_json::from_str::<Vec<StreamReport>>(value).unwrap());
        }

        assert_eq!(
            kept.len(),
            streams.len(),
            "every stream is present, although some lose legs"
        );
        assert_eq!(
            truncated,
            kept.iter()
                .filter(|stream| !stream.owned && stream.legs.len() < 300)
                .count()
        );
        assert!(
            truncated > 0
                && kept
                    .iter()
                    .filter(|stream| stream.owned)
                    .all(|stream| stream.legs.len() == 1)
        );
    }

    #[test]
    fn about_6000_streams_fit_and_owned_streams_come_first() {
        let of = |n: usize| StreamReport {
            pushed: true,
            since: UnixMillis(1_760_000_000_000),
            readers: 1,
            bitrate: Some(mtxfleet_wire::Bitrate(4_000_000)),
            ..stream(format!("site/cam{n}"), n < 4_000, 0)
        };
        let streams: Vec<StreamReport> = (0..9_000).map(of).collect();
        let (shards, left_out) = encode_streams(&streams);
        let published = |value: &String| serde_json::from_str::<Vec<StreamReport>>(value).unwrap();
        let published: Vec<StreamReport> = shards.iter().flatten().flat_map(published).collect();
        assert!(
            (6_000..7_000).contains(&published.len()),
            "{}",
            published.len()
        );
        assert_eq!(published.len() + left_out, streams.len());
        assert_eq!(
            published.iter().filter(|stream| stream.owned).count(),
            4_000
        );
    }

    /// Uses the longest allowed IDs, which are 128 characters for a worker and 64 for a leg.
    #[test]
    fn stream_with_hundreds_of_legs_is_still_published() {
        let mut popular = stream("gate".to_owned(), true, 350);
        for (n, leg) in popular.legs.iter_mut().enumerate() {
            leg.worker = WorkerId::new(format!("{n:0128}")).unwrap();
            leg.leg = LegId::new(format!("{n:064}")).unwrap();
        }

        let (shards, truncated) = encode_streams(&[popular]);
        let back: Vec<StreamReport> =
            serde_json::from_str(shards.iter().flatten().next().expect("it is there")).unwrap();
        assert!(
            truncated == 1 && back[0].owned && back[0].legs.len() > 200,
            "{}",
            back[0].legs.len()
        );
    }

    #[test]
    fn oversize_value_is_rejected() {
        assert_eq!(
            encode(&"x".repeat(MAX_GOSSIP_VALUE - 2)).map(|text| text.len()),
            Ok(MAX_GOSSIP_VALUE)
        );
        assert_eq!(
            encode(&"x".repeat(MAX_GOSSIP_VALUE - 1)),
            Err(TooLong(MAX_GOSSIP_VALUE + 1))
        );
    }
}
