//! Derives rates from MediaMTX's byte counters. It provides each stream's bit rate, whether the
//! stream is flowing, and which HLS sessions still have a player.

use std::collections::BTreeMap;
use std::time::Duration;

use mtxfleet_wire::{Bitrate, Mono};

use super::players::Player;
use super::sample::{Protocol, ServerSample, SessionSample};

/// A stream that receives no bytes for this long is stalled.
///
/// Some cameras send one frame every 20 s, or 5 s of video in one burst. Such a camera counts as
/// stalled only after [`PAUSE_FACTOR`] times its usual gap.
const STALLED_AFTER: Duration = Duration::from_secs(5);
const PAUSE_FACTOR: f64 = 2.5;
/// An HLS session of our web player no longer counts as load after this idle time. That player
/// fetches several times per second, and opens a new session as soon as it stalls.
const LEFT_AFTER: Duration = Duration::from_secs(2);
/// Other players fetch whole segments at irregular intervals, and buffer about three of them.
const OTHER_PLAYER_LEFT_AFTER: Duration = Duration::from_secs(10);
/// The longest gap that is learned as a camera's usual gap between bursts. MediaMTX closes an idle
/// source after 25 s, which is the `readTimeout` in the generated `mediamtx.yml`.
const MAX_USUAL_PAUSE: Duration = Duration::from_secs(45);
/// The minimum period over which a rate is measured, so that fast sampling during a drain does not
/// make it jump.
const MIN_RATE_PERIOD: Duration = Duration::from_millis(900);
/// The weight of the newest rate in a stream's moving average. Averaging hides the variation caused
/// by keyframes.
const SMOOTHING: f64 = 0.125;
/// The reported bit rate changes only if the average differs from it by more than this share,
/// because every change is gossiped to all nodes.
const REPORT_THRESHOLD: f64 = 0.2;

#[derive(Debug, Default)]
pub struct Traffic {
    paths: BTreeMap<String, Flow>,
    /// The outbound traffic of each HLS session. It shows whether the player is still there,
    /// because MediaMTX lists a session for 45 s after its player has left.
    players: BTreeMap<String, Flow>,
    /// The bits per second that MediaMTX counts for HLS sessions whose players have left.
    unplayed: u64,
    last: Option<(Mono, u64, u64)>,
    inbound: Option<Bitrate>,
    outbound: Option<Bitrate>,
    /// The last seen count of discarded packets for each session.
    discarded: BTreeMap<String, u64>,
    discarded_total: u64,
}

#[derive(Debug)]
struct Flow {
    sampled_at: Mono,
    bytes: u64,
    /// When the byte counter last increased.
    grew_at: Option<Mono>,
    /// The time and byte count from which the next rate is measured.
    counted: Option<(Mono, u64)>,
    /// The usual gap between bursts of data, as far as the samples show it.
    pause: Duration,
    /// The moving average in bits per second. It restarts after a stall.
    mean: Option<f64>,
    /// The average bit rate that was last gossiped. It is updated only when the moving average
    /// differs from it significantly.
    bitrate: Option<Bitrate>,
}

impl Traffic {
    pub fn update(&mut self, sample: &ServerSample) {
        let at = sample.at;
        for path in &sample.paths {
            match self.paths.get_mut(&path.name) {
                Some(known) => known.update(at, path.inbound_bytes),
                None => {
                    self.paths
                        .insert(path.name.clone(), Flow::new(at, path.inbound_bytes));
                }
            }
        }

        self.paths.retain(|_, path| path.sampled_at == at);
        self.update_players(sample);
        self.count_discarded(sample);

        // Sum the bytes of the paths only. A path's counters already include its sessions' traffic
        // in both directions, so adding the sessions would count bytes twice.
        let inbound: u64 = sample.paths.iter().map(|path| path.inbound_bytes).sum();
        let outbound: u64 = sample.paths.iter().map(|path| path.outbound_bytes).sum();
        match self.last {
            Some((then, _, _)) if at.since(then) < MIN_RATE_PERIOD => {}
            Some((then, inbound_then, outbound_then)) => {
                // The total byte count shrinks when a path closes. Keep the previous rate in that
                // case.
                let rate = |now: u64, then_bytes: u64| {
                    Some(Bitrate::from_bytes(
                        now.checked_sub(then_bytes)?,
                        at.since(then),
                    ))
                };
                self.inbound = rate(inbound, inbound_then).or(self.inbound);
                self.outbound = rate(outbound, outbound_then).or(self.outbound);
                self.last = Some((at, inbound, outbound));
            }
            None => self.last = Some((at, inbound, outbound)),
        }
    }

    fn update_players(&mut self, sample: &ServerSample) {
        let by_hls = || {
            sample
                .sessions
                .iter()
                .filter(|session| session.protocol == Protocol::Hls)
        };
        for session in by_hls() {
            let new = || Flow {
                grew_at: Some(sample.at),
                ..Flow::new(sample.at, session.outbound_bytes)
            };
            self.players
                .entry(session.id.clone())
                .or_insert_with(new)
                .update(sample.at, session.outbound_bytes);
        }

        self.players
            .retain(|_, player| player.sampled_at == sample.at);
        let gone = by_hls().filter(|session| !self.plays(session, sample.at));
        self.unplayed = gone
            .filter_map(|session| self.bitrate(&session.path))
            .map(|rate| rate.0)
            .sum();
    }

    /// Accumulates discarded packets, because MediaMTX drops a session's counter when the session
    /// ends.
    fn count_discarded(&mut self, sample: &ServerSample) {
        let before = std::mem::take(&mut self.discarded);
        for session in sample
            .sessions
            .iter()
            .filter(|session| session.discarded_packets > 0)
        {
            let known = before.get(&session.id).copied().unwrap_or(0);
            self.discarded_total += session.discarded_packets.saturating_sub(known);
            self.discarded
                .insert(session.id.clone(), session.discarded_packets);
        }
    }

    /// Clears all bit rates because MediaMTX is down or has restarted. Each camera's usual gap
    /// between bursts of data is kept.
    pub fn forget(&mut self) {
        let mut paths = std::mem::take(&mut self.paths);
        for path in paths.values_mut() {
            // `u64::MAX` makes the next sample look like a counter reset.
            *path = Flow {
                pause: path.pause,
                ..Flow::new(path.sampled_at, u64::MAX)
            };
        }

        // Sessions outlive a failed sample. Keep their counts of discarded packets, so that those
        // packets are not added to the total twice.
        let discarded = std::mem::take(&mut self.discarded);
        *self = Self {
            discarded,
            discarded_total: self.discarded_total,
            paths,
            ..Self::default()
        };
    }

    /// Returns the packets discarded for slow readers since this agent started.
    pub const fn discarded_packets(&self) -> u64 {
        self.discarded_total
    }

    pub const fn inbound(&self) -> Option<Bitrate> {
        self.inbound
    }

    pub fn outbound(&self) -> Option<Bitrate> {
        self.outbound
            .map(|rate| Bitrate(rate.0.saturating_sub(self.unplayed)))
    }

    pub fn bitrate(&self, path: &str) -> Option<Bitrate> {
        self.paths.get(path)?.bitrate
    }

    /// Whether the session still has a player, judging by its byte counter.
    pub fn plays(&self, session: &SessionSample, now: Mono) -> bool {
        let timeout =
            Player::from_query(&session.query).map_or(OTHER_PLAYER_LEFT_AFTER, |_| STALLED_AFTER);
        self.players
            .get(&session.id)
            .is_none_or(|player| player.flows_within(now, timeout))
    }

    /// Whether a session of our web player was active recently enough to count as load.
    ///
    /// The idle timeout is shorter than the one in `plays`, because a wrong result here affects
    /// only the reported load and disconnects no client.
    pub fn counts(&self, session: &str, now: Mono) -> bool {
        self.players
            .get(session)
            .is_none_or(|player| player.flows_within(now, LEFT_AFTER))
    }

    pub fn flows(&self, path: &str, now: Mono) -> bool {
        self.paths.get(path).is_some_and(|path| path.flows(now))
    }
}

impl Flow {
    const fn new(at: Mono, bytes: u64) -> Self {
        Self {
            sampled_at: at,
            bytes,
            grew_at: None,
            counted: None,
            pause: Duration::ZERO,
            mean: None,
            bitrate: None,
        }
    }

    fn flows(&self, now: Mono) -> bool {
        self.flows_within(now, STALLED_AFTER)
    }

    fn flows_within(&self, now: Mono, least: Duration) -> bool {
        let timeout = least.max(self.pause.mul_f64(PAUSE_FACTOR));
        self.grew_at.is_some_and(|grew| now.since(grew) < timeout)
    }

    fn update(&mut self, at: Mono, bytes: u64) {
        if bytes < self.bytes {
            // The counter was reset because the path was recreated.
            let Self {
                pause,
                mean,
                bitrate,
                ..
            } = *self;
            *self = Self {
                pause,
                mean,
                bitrate,
                ..Self::new(at, bytes)
            };
            return;
        }

        let flowed = self.flows(at);
        let silent = self.grew_at.map(|grew| self.sampled_at.since(grew));
        self.sampled_at = at;
        if bytes > self.bytes {
            self.bytes = bytes;
            self.grew_at = Some(at);
            self.count(at, flowed, silent.unwrap_or_default());
        } else if !flowed && self.grew_at.is_some() {
            self.mean = None;
            self.bitrate = Some(Bitrate(0));
        }
    }

    /// Measures the bit rate from one increase of the byte counter to the next, so that a camera
    /// that sends in bursts has a steady rate. One burst may span two samples.
    fn count(&mut self, at: Mono, flowed: bool, silent: Duration) {
        // Data is arriving, so clear a reported rate of zero left by a stall. The rate is unknown
        // until it has been measured again.
        self.bitrate = self.bitrate.filter(|reported| reported.0 > 0);
        let Some((then, bytes)) = self.counted else {
            self.counted = Some((at, self.bytes));
            return;
        };

        let over = at.since(then);
        if over < MIN_RATE_PERIOD.max(self.pause / 2) {
            return;
        }

        self.counted = Some((at, self.bytes));
        if silent <= MAX_USUAL_PAUSE {
            self.pause = silent;
        }

        if !flowed {
            return;
        }
        let rate = Bitrate::from_bytes(self.bytes - bytes, over).0 as f64;
        let mean = self
            .mean
            .map_or(rate, |mean| mean + (rate - mean) * SMOOTHING);
        self.mean = Some(mean);
        if self.bitrate.is_none_or(|reported| {
            (mean - reported.0 as f64).abs() > reported.0 as f64 * REPORT_THRESHOLD
        }) {
            self.bitrate = Some(Bitrate(mean as u64));
        }
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;
    use crate::server::sample::{PathSample, Protocol, SessionSample, SessionState};

    fn update(traffic: &mut Traffic, ms: u64, bytes: u64) {
        let path = PathSample {
            name: "cam1".into(),
            inbound_bytes: bytes,
            outbound_bytes: 2 * bytes,
            ..PathSample::default()
        };
        traffic.update(&ServerSample {
            at: at(ms),
            paths: vec![path],
            ..ServerSample::default()
        });
    }

    fn at(ms: u64) -> Mono {
        Mono(Duration::from_millis(ms))
    }

    #[test]
    fn rates_are_unknown_until_bytes_have_grown_and_then_bits_per_second() {
        let mut traffic = Traffic::default();
        update(&mut traffic, 0, 0);
        assert_eq!((traffic.inbound(), traffic.bitrate("cam1")), (None, None));

        update(&mut traffic, 1000, 125_000);
        assert_eq!(
            (traffic.inbound(), traffic.outbound()),
            (Some(Bitrate(1_000_000)), Some(Bitrate(2_000_000)))
        );
        assert_eq!(
            traffic.bitrate("cam1"),
            None,
            "the first increase may be the end of a burst"
        );
        update(&mut traffic, 2000, 250_000);
        assert_eq!(traffic.bitrate("cam1"), Some(Bitrate(1_000_000)));
    }

    /// Simulates a camera that sends `bytes` every `every` seconds. Returns the reported bit rates
    /// and the seconds until the stream flowed steadily.
    fn send_bursts(
        traffic: &mut Traffic,
        from: u64,
        every: u64,
        bytes: u64,
    ) -> (BTreeSet<Option<Bitrate>>, u64) {
        let mut reported = BTreeSet::new();
        let mut still_at = from;
        for second in from..from + 20 * every {
            update(traffic, second * 1000, (second - from) / every * bytes);
            if !traffic.flows("cam1", at(second * 1000)) {
                still_at = second;
            }
            if second >= from + 4 * every {
                reported.insert(traffic.bitrate("cam1"));
            }
        }
        (reported, still_at + 1 - from)
    }

    #[test]
    fn bursty_camera_flows_with_a_steady_bit_rate() {
        for (every, bytes, rate) in [(6, 1_200_000, 1_600_000), (20, 50_000, 20_000)] {
            let mut traffic = Traffic::default();
            let reported = send_bursts(&mut traffic, 0, every, bytes);
            assert_eq!(
                reported,
                ([Some(Bitrate(rate))].into(), 2 * every),
                "the gap is learned at the second burst"
            );

            // The camera reconnects, and later MediaMTX restarts.
            let again = send_bursts(&mut traffic, 20 * every, every, bytes);
            assert_eq!(
                again,
                ([Some(Bitrate(rate))].into(), every),
                "the gap is remembered"
            );

            traffic.forget();
            assert_eq!(traffic.bitrate("cam1"), None);
            assert_eq!(send_bursts(&mut traffic, 40 * every, every, bytes).1, every);
            assert!(
                !traffic.flows("cam1", at(63 * every * 1000)),
                "the camera has stopped"
            );
        }
    }

    #[test]
    fn reported_bit_rate_ignores_keyframes_but_follows_real_changes() {
        let mut traffic = Traffic::default();
        let mut bytes = 0;
        let mut reported = Vec::new();

        // The rate alternates between 1.4 and 0.6 Mbit/s for a minute, then doubles, then stops,
        // then returns to the first rate.
        for second in 0..200 {
            update(&mut traffic, second * 1000, bytes);
            reported.push(traffic.bitrate("cam1").map_or(0, |rate| rate.0));
            let times = [1, 2, 0, 1][second as usize / 60];
            bytes += times * if second % 2 == 0 { 175_000 } else { 75_000 };
        }

        let steady = reported[20];
        assert!((800_000..1_200_000).contains(&steady), "{steady}");
        assert!(
            reported[20..=60].iter().all(|rate| *rate == steady),
            "{reported:?}"
        );
        assert!(
            reported[63] > steady,
            "the change is reported within three samples: {reported:?}"
        );
        assert!(
            (1_600_000..2_400_000).contains(&reported[119]),
            "{reported:?}"
        );
        assert!(
            reported[126..=180].iter().all(|rate| *rate == 0),
            "{reported:?}"
        );
        assert!(reported[182] > 0, "{reported:?}");
    }

    #[test]
    fn stream_without_new_bytes_is_stalled() {
        let mut traffic = Traffic::default();
        update(&mut traffic, 0, 10);
        assert!(!traffic.flows("cam1", at(0)), "one sample is not enough");
        update(&mut traffic, 1000, 20);
        assert!(traffic.flows("cam1", at(1000)));
        update(&mut traffic, 7000, 20);
        assert!(!traffic.flows("cam1", at(7000)));
    }

    #[test]
    fn departed_hls_player_is_dropped_but_slow_one_is_kept() {
        let mut traffic = Traffic::default();
        let session = |id: &str, outbound_bytes| SessionSample {
            protocol: Protocol::Hls,
            id: id.into(),
            state: SessionState::Read,
            path: "cam1".into(),
            query: format!("player={id}"),
            remote: String::new(),
            inbound_bytes: 0,
            outbound_bytes,
            discarded_packets: 0,
        };

        let mut plays = Vec::new();
        let mut counted = Vec::new();
        let mut outbound = Vec::new();
        for second in 0..50 {
            // MediaMTX counts 1 Mbit/s for each of the three sessions.
            let path = PathSample {
                name: "cam1".into(),
                inbound_bytes: second * 125_000,
                outbound_bytes: 3 * second * 125_000,
                ..PathSample::default()
            };
            let sessions = vec![
                session("stays", second),
                session("left", second.min(20)),
                session("seldom", second / 10),
            ];
            let sample = ServerSample {
                at: at(second * 1000),
                paths: vec![path],
                sessions,
                ..ServerSample::default()
            };

            traffic.update(&sample);
            plays.push([0, 1, 2].map(|one| traffic.plays(&sample.sessions[one], sample.at)));
            counted.push(traffic.counts("left", sample.at));
            outbound.push(traffic.outbound().map_or(0, |rate| rate.0));
        }

        assert!(plays.iter().all(|[stays, _, _]| *stays));
        assert_eq!(plays.iter().rposition(|[_, left, _]| *left), Some(24));
        assert!(
            plays[20..].iter().all(|[_, _, seldom]| *seldom),
            "{plays:?}"
        );
        assert_eq!((outbound[22], outbound[40]), (3_000_000, 2_000_000));
        assert_eq!(
            counted.iter().rposition(|counts| *counts),
            Some(21),
            "the session stops counting as load sooner"
        );
    }

    #[test]
    fn discarded_packets_stay_counted_when_their_session_is_gone() {
        let session = |id: &str, discarded_packets| SessionSample {
            protocol: Protocol::Rtsp,
            id: id.into(),
            state: SessionState::Read,
            path: "cam1".into(),
            query: String::new(),
            remote: String::new(),
            inbound_bytes: 0,
            outbound_bytes: 0,
            discarded_packets,
        };
        let mut traffic = Traffic::default();

        for sessions in [
            vec![session("a", 3)],
            vec![session("a", 5), session("b", 1)],
            vec![session("b", 1)],
            vec![],
        ] {
            traffic.update(&ServerSample {
                sessions,
                ..ServerSample::default()
            });
        }

        traffic.forget();
        assert_eq!(traffic.discarded_packets(), 6);
        for _ in 0..2 {
            traffic.update(&ServerSample {
                sessions: vec![session("c", 4)],
                ..ServerSample::default()
            });
            traffic.forget();
        }

        assert_eq!(
            traffic.discarded_packets(),
            10,
            "a session that survives a failed sample is counted once"
        );
    }

    #[test]
    fn counter_reset_does_not_cause_a_rate_spike() {
        let mut traffic = Traffic::default();
        update(&mut traffic, 0, 1_000_000);
        update(&mut traffic, 1000, 1_125_000);
        update(&mut traffic, 2000, 1_250_000);
        update(&mut traffic, 3000, 5);
        assert_eq!(traffic.bitrate("cam1"), Some(Bitrate(1_000_000)));
        assert_eq!(traffic.inbound(), Some(Bitrate(1_000_000)));
    }
}
