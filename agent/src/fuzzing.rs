//! Fuzzing entry points for every parser of untrusted input. `fuzz/` has a target for each, and the
//! tests below run them all briefly. No parser may panic, or allocate memory out of proportion to
//! its input.

use std::io::Cursor;
use std::path::Path;

pub use mtxfleet_agent_check::fuzzing::balancer;
pub use mtxfleet_auth::fuzzing::tokens;
use mtxfleet_config::{ClusterKey, Inventory};
pub use mtxfleet_connections::fuzzing::{relay, tls, tunnel};
pub use mtxfleet_gossip::fuzzing::gossip;
pub use mtxfleet_ingest::fuzzing::{sdp, slices, srtp};
pub use mtxfleet_mediamtx::fuzzing::camera;
use mtxfleet_mp4::segment;
pub use mtxfleet_reader::fuzzing::{events, playback, rtp};
pub use mtxfleet_resolver::fuzzing::resolver;
pub use mtxfleet_rtmp::fuzzing::rtmp;
use mtxfleet_wire::{
    Checkpoint, FleetEvent, LegRecord, NodeRecord, StreamRecord, UnixMillis, WorkerRecord,
    WorkerReport,
};

/// Parses a MediaMTX recording, which may be corrupt.
pub fn recording(bytes: &[u8]) {
    let mut file = bytes.to_vec();
    // The seed files come from ffmpeg, which writes a `meta` box where MediaMTX writes an `mtxi`
    // box of the same length.
    if let Some(at) = bytes.windows(4).position(|kind| kind == b"meta") {
        file[at..at + 4].copy_from_slice(b"mtxi");
    }

    let described = segment::Head::parse(&file).map_or(0, |head| head.length as usize);
    let head = &file[..described];
    let mut disk = Cursor::new(&file);
    let _ = segment::Index::read(&file[..]);
    let _ = segment::Index::near(&mut disk, head, UnixMillis(0), UnixMillis(0));
    let _ = segment::whole(&mut disk, 0);
    if let Ok(Some(mut opened)) = segment::SegmentFile::open(disk, Some(UnixMillis(0))) {
        let _ = opened.unbroken_end();
    }
    for missing_start in [None, Some(UnixMillis(0))] {
        let mut cut = segment::Cut::new(UnixMillis(1_000), UnixMillis(u64::MAX));
        cut.next_segment(missing_start, UnixMillis(2_000));
        let _ = file
            .chunks(1000)
            .try_for_each(|piece| cut.push(piece).map(drop));
    }
}

/// Parses Redis records, events and worker reports.
pub fn registry(bytes: &[u8]) {
    let _ = serde_json::from_slice::<NodeRecord>(bytes);
    let _ = serde_json::from_slice::<StreamRecord>(bytes);
    let _ = serde_json::from_slice::<LegRecord>(bytes);
    let _ = serde_json::from_slice::<WorkerRecord>(bytes);
    let _ = serde_json::from_slice::<WorkerReport>(bytes);
    let _ = serde_json::from_slice::<FleetEvent>(bytes);
    if let (Ok(worker), Ok(stream)) = ("anpr-1".parse(), "cam1".parse()) {
        let _ = Checkpoint::read(&String::from_utf8_lossy(bytes), &worker, &stream);
    }
}

/// Parses one camera of a Redis inventory. The password directory does not exist, so no file is
/// read.
pub fn inventory(bytes: &[u8]) {
    let fields = [(
        "camera".to_owned(),
        String::from_utf8_lossy(bytes).into_owned(),
    )]
    .into();
    let _ = Inventory::from_fields(&fields, Path::new("/nowhere"), &ClusterKey::new([1; 32]));
}

/// Parses an operator's files: MediaMTX settings, a spreadsheet of cameras, or a backup.
pub fn settings(bytes: &[u8]) {
    if let Ok(text) = std::str::from_utf8(bytes) {
        let _ = mediamtx_config::Document::parse(text);
        let _ = mtxfleet_import::backup::Backup::parse(text);
    }
    let _ = mtxfleet_import::read(bytes, &Default::default());
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    const PARSERS: [fn(&[u8]); 19] = [
        gossip, resolver, balancer, relay, recording, registry, inventory, settings, camera,
        tokens, rtp, playback, events, rtmp, sdp, slices, srtp, tls, tunnel,
    ];

    /// Valid inputs for the parsers, which the test corrupts.
    const VALID_INPUTS: [&[u8]; 19] = [
        b"DESCRIBE rtsp://127.0.0.1:8700/site/cam1 RTSP/1.0\r\nCSeq: 3\r\nContent-Length: 4\r\n\r\nbody$\x00\x00\x02ab",
        b"\x00\x00\x00\x10ftypiso6\x00\x00\x00\x00\x00\x00\x00\x10moov\x00\x00\x00\x08mvhd\x00\x00\x00\x08moof",
        br#"{"worker":"w","stream":"cam1","node":"d1","leg":"l1","owner":"i1","url":"rtsp://h/s","updated":1}"#,
        br#"{"url":"rtsp://10.0.0.1/s","user":"u","password_file":"/etc/passwd","transport":"udp"}"#,
        b"hls: yes\npaths:\n  a: {source: \"rtsp://a/b\", list: [1, no]}\n  b:\n    runOnReady: >\n      x\n",
        include_bytes!("../../fuzz/seeds/camera/described"),
        include_bytes!("../../fuzz/seeds/tokens/read"),
        include_bytes!("../../fuzz/seeds/rtp/two-legs"),
        include_bytes!("../media/mp4/tests/data/two-seconds.mp4"),
        include_bytes!("../../fuzz/seeds/events/notice"),
        include_bytes!("../../fuzz/seeds/registry/checkpoint.json"),
        include_bytes!("../../fuzz/seeds/gossip/unsealed"),
        include_bytes!("../../fuzz/seeds/balancer/haproxy"),
        include_bytes!("../../fuzz/seeds/rtmp/ffmpeg"),
        include_bytes!("../../fuzz/seeds/sdp/camera"),
        include_bytes!("../../fuzz/seeds/slices/h264"),
        include_bytes!("../../fuzz/seeds/srtp/key-and-packets"),
        include_bytes!("../../fuzz/seeds/tls/records"),
        include_bytes!("../../fuzz/seeds/tunnel/get-and-post"),
    ];

    proptest! {
        #[test]
        fn no_bytes_make_a_parser_panic(bytes in prop::collection::vec(any::<u8>(), 0..400)) {
            PARSERS.iter().for_each(|parser| parser(&bytes));
        }

        #[test]
        fn corrupted_input_does_not_make_a_parser_panic(good in 0..VALID_INPUTS.len(), at in any::<prop::sample::Index>(), byte in any::<u8>(), cut in any::<bool>()) {
            let mut bytes = VALID_INPUTS[good].to_vec();
            let at = at.index(bytes.len());
            bytes[at] = byte;
            if cut {
                bytes.truncate(at);
            }
            PARSERS.iter().for_each(|parser| parser(&bytes));
        }
    }
}
