//! One of two connections to a camera lags by seconds, as on a congested link.

use std::time::Duration;

use mtxfleet_stitch::{Codec, Output, RtpPacket, Stitch, StitchConfig, TrackConfig, TrackId};

const RATE: u32 = 25;
const TRACKS: [(Codec, u32); 2] = [(Codec::H264, 90_000), (Codec::Other, 8_000)];

/// The camera's number and the output time in milliseconds of each emitted frame of a track.
type Emitted = Vec<(u32, i64)>;

/// Returns a frame with the numbering of the given connection. Its marker for the test is in the
/// sequence number, so that silent audio has identical payloads.
fn packet(connection: u32, track: usize, frame: u32, is_silent: bool) -> RtpPacket {
    let content = if is_silent && track == 1 { 0 } else { frame };
    let kind = if frame.is_multiple_of(RATE) {
        0x65
    } else {
        0x41
    };
    let payload = [
        &[kind, 0x9a][..],
        &[7; 400],
        &content.to_be_bytes(),
        &[0x80],
    ]
    .concat();
    let time = frame * (TRACKS[track].1 / RATE) + connection * 70_000_000;
    RtpPacket::new(
        (frame + connection * 10_000) as u16,
        time,
        true,
        payload.into(),
    )
}

/// Hands a camera over between two connections with the given lags in seconds. Returns each track's
/// output, and whether the stitch called the handover lossless.
fn hand_over(lags: [u32; 2], is_silent: bool, transparent: bool) -> ([Emitted; 2], bool) {
    let tracks = TRACKS.map(|(codec, clock_rate)| TrackConfig { codec, clock_rate });
    let config = StitchConfig {
        transparent,
        ..StitchConfig::default()
    };
    let mut stitch = Stitch::new(tracks.to_vec(), config);
    let mut legs = vec![(0, stitch.open_leg(Duration::ZERO))];
    let mut emitted = [Emitted::new(), Emitted::new()];
    let mut is_lossless = None;

    for step in 10 * RATE..40 * RATE {
        let now = Duration::from_secs(1) * (step - 10 * RATE) / RATE;
        if step == 22 * RATE {
            legs.push((1, stitch.open_leg(now)));
        }
        for (connection, leg) in &legs {
            let frame = step - lags[*connection as usize] * RATE;
            for track in 0..TRACKS.len() {
                let packet = packet(*connection, track, frame, is_silent);
                stitch.push(now, *leg, TrackId(track), packet);
            }
        }

        stitch.tick(now);
        while let Some(output) = stitch.poll() {
            match output {
                Output::Unit(unit) => emitted[unit.track.0].push((
                    u32::from(unit.packets[0].sequence) % 10_000,
                    unit.rtp_time * 1_000 / i64::from(TRACKS[unit.track.0].1),
                )),
                Output::Covered { lossless, .. } => {
                    is_lossless = Some(lossless);
                    stitch.close_leg(now, legs.remove(0).1);
                }
                Output::Discontinuity(_) => {}
            }
        }
    }

    (emitted, is_lossless.expect("the new leg takes over"))
}

#[test]
fn no_frame_is_lost_or_repeated_if_either_connection_lags() {
    for lags in [[5, 0], [9, 0], [0, 5], [0, 9]] {
        for transparent in [false, true] {
            let (tracks, is_lossless) = hand_over(lags, false, transparent);
            assert!(is_lossless, "{lags:?}");
            for emitted in tracks {
                let jump = emitted.array_windows().find(|[a, b]| b.0 != a.0 + 1);
                assert_eq!(jump, None, "{lags:?}");
            }
        }
    }
}

#[test]
fn silent_audio_stays_in_time_with_the_video() {
    for lags in [[8, 0], [0, 8]] {
        let ([video, audio], _) = hand_over(lags, true, true);
        let (video, audio) = (video[video.len() - 1], audio[audio.len() - 1]);
        assert_eq!(video.0, audio.0);
        assert!((video.1 - audio.1).abs() <= 100, "{video:?}, {audio:?}");
    }
}
