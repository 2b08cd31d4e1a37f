//! Load traces for the simulation. A trace is generated from a seed or read from a CSV file
//! ([`super::csv`]).

use std::ops::Range;
use std::time::Duration;

use mtxfleet_wire::UnixMillis;

use crate::random::Random;

/// One cluster-wide metric over time.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct Series {
    /// The true value at each step.
    pub values: Vec<f64>,
    /// The ranges of steps in which the metric was not reported, in order.
    pub unknown: Vec<Range<usize>>,
}

/// A metric that a trace can contain.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Column {
    Readers,
    Bandwidth,
    Cpu,
}

/// A cluster's load over time, either generated or measured.
#[derive(Debug, Clone, PartialEq)]
pub struct Trace {
    pub step: Duration,
    /// The wall-clock time of the first step.
    pub start: UnixMillis,
    /// The number of readers, or of cameras for the ingestion cluster.
    pub readers: Series,
    /// The outbound bits per second, or inbound for the ingestion cluster.
    pub bandwidth: Option<Series>,
    /// The CPU usage in units of one node. For example, 2.5 saturates two and a half nodes.
    pub cpu: Option<Series>,
}

/// The time step of the simulation.
pub const STEP: Duration = Duration::from_secs(5);

/// The start time of generated traces and of traces with relative times: Monday 2026-01-05, 00:00
/// UTC.
pub const MONDAY: UnixMillis = UnixMillis(1_767_571_200_000);

const WEEK: f64 = 7.0 * 86_400.0;

impl Column {
    pub const ALL: [Self; 3] = [Self::Readers, Self::Bandwidth, Self::Cpu];
}

impl std::fmt::Display for Column {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(match self {
            Self::Readers => "readers",
            Self::Bandwidth => "bandwidth",
            Self::Cpu => "cpu",
        })
    }
}

impl From<Vec<f64>> for Series {
    fn from(values: Vec<f64>) -> Self {
        Self {
            values,
            unknown: Vec::new(),
        }
    }
}

impl Series {
    /// Returns the reported value at each step, or `None` where it was not reported.
    pub fn reported(&self) -> Vec<Option<f64>> {
        let mut reported: Vec<Option<f64>> = self.values.iter().copied().map(Some).collect();
        for steps in &self.unknown {
            let end = steps.end.min(reported.len());
            reported[steps.start.min(end)..end].fill(None);
        }
        reported
    }
}

impl Trace {
    /// Generates reader load for the given weeks, which are numbered from 1. Each week has its own
    /// random generator, so it does not depend on which other weeks are included.
    pub fn weeks(seed: u64, weeks: impl Iterator<Item = u32>, peak: f64) -> Self {
        Self::from_readers(
            weeks
                .flat_map(|week| one_week(&mut Random::for_purpose(seed, week), peak))
                .collect(),
        )
    }

    /// Creates a trace that contains only readers.
    pub fn from_readers(readers: Vec<f64>) -> Self {
        Self {
            step: STEP,
            start: MONDAY,
            readers: readers.into(),
            bandwidth: None,
            cpu: None,
        }
    }

    /// Generates camera load for the given weeks. Cameras are installed in batches, and
    /// occasionally a site loses power and its cameras all return together.
    pub fn cameras(seed: u64, weeks: impl Iterator<Item = u32>, max_cameras: f64) -> Self {
        let cameras = weeks
            .flat_map(|week| a_week_of_cameras(&mut Random::for_purpose(seed, week), max_cameras))
            .collect();
        Self::from_readers(cameras)
    }

    pub fn peak(&self) -> f64 {
        self.readers.values.iter().copied().fold(0.0, f64::max)
    }
}

/// A flash crowd that arrives, stays for a while and leaves.
#[derive(Debug)]
struct Crowd {
    begins: f64,
    readers: f64,
    /// The seconds that the crowd takes to arrive. It then stays for `stays` seconds, and shrinks
    /// by half every `half_life` seconds.
    ramp_up: f64,
    stays: f64,
    half_life: f64,
}

impl Crowd {
    fn readers(&self, time: f64) -> f64 {
        let since = time - self.begins;
        if since < 0.0 {
            return 0.0;
        }
        let gone = (since - self.ramp_up - self.stays).max(0.0);
        self.readers * (since / self.ramp_up).min(1.0) * 0.5_f64.powf(gone / self.half_life)
    }
}

/// Generates a week of readers. The load rises tenfold from night to evening with a different peak
/// each day, plus flash crowds and random noise.
fn one_week(random: &mut Random, peak: f64) -> Vec<f64> {
    let days: Vec<f64> = (0..8).map(|_| random.within(0.75, 1.0)).collect();
    let crowds: Vec<Crowd> = (0..8)
        .map(|_| Crowd {
            begins: random.within(0.0, WEEK - 7_200.0),
            readers: peak * random.within(0.1, 0.9),
            // Ramp up over 90 s to 15 minutes, so that some crowds arrive as fast as a node can
            // launch.
            ramp_up: 90.0 * 10.0_f64.powf(random.unit()),
            stays: random.within(600.0, 3_600.0),
            half_life: random.within(180.0, 900.0),
        })
        .collect();

    let step = STEP.as_secs_f64();
    // `single` models individual readers as an Ornstein-Uhlenbeck process with a mean stay of 20
    // minutes and a variance equal to their number. `drift` is a slower variation of 3 % over two
    // hours.
    let mut single = 0.0_f64;
    let mut drift = 0.0_f64;
    let steps = (WEEK / step) as usize;
    (0..steps)
        .map(|at| {
            let time = at as f64 * step;
            let day = (time / 86_400.0) as usize;
            let hour = time % 86_400.0 / 3_600.0;

            // The load is lowest at 04:00 and highest at 20:00, joined by half-waves of 16 and 8
            // hours.
            let since = (hour + 20.0) % 24.0;
            let phase = if since < 16.0 {
                since / 16.0
            } else {
                1.0 + (since - 16.0) / 8.0
            };
            let wave = (1.0 - (std::f64::consts::PI * phase).cos()) / 2.0;
            let tomorrow = (hour / 24.0).powi(4);
            let height = days[day] * (1.0 - tomorrow) + days[day + 1] * tomorrow;
            let base = peak * (0.1 + 0.9 * wave * height);

            single += -single * step / 1_200.0 + (2.0 * step / 1_200.0).sqrt() * random.normal();
            drift +=
                -drift * step / 7_200.0 + 0.03 * (2.0 * step / 7_200.0).sqrt() * random.normal();
            let crowd: f64 = crowds.iter().map(|crowd| crowd.readers(time)).sum();
            let mean = base * (1.0 + drift) + crowd;
            (mean + mean.max(0.0).sqrt() * single).max(0.0).round()
        })
        .collect()
}

/// Generates a week of cameras. The count rises from 60 % to 100 % of `max_cameras` in batches on
/// working days. Ten outages each remove 5 % to 20 % of the cameras.
fn a_week_of_cameras(random: &mut Random, max_cameras: f64) -> Vec<f64> {
    let batches: Vec<(f64, f64)> = (0..25)
        .map(|at| {
            let day = f64::from(at / 5);
            (
                (day * 24.0 + random.within(8.0, 17.0)) * 3_600.0,
                max_cameras * 0.016,
            )
        })
        .collect();
    let outages: Vec<(f64, f64, f64)> = (0..10)
        .map(|_| {
            (
                random.within(0.0, WEEK),
                random.within(60.0, 1_800.0),
                max_cameras * random.within(0.05, 0.2),
            )
        })
        .collect();

    let step = STEP.as_secs_f64();
    (0..(WEEK / step) as usize)
        .map(|at| {
            let time = at as f64 * step;
            let installed: f64 = batches
                .iter()
                .filter(|(from, _)| *from <= time)
                .map(|(_, cameras)| cameras)
                .sum();
            let is_active =
                |(from, lasts, _): &&(f64, f64, f64)| (*from..from + lasts).contains(&time);
            let cut: f64 = outages
                .iter()
                .filter(is_active)
                .map(|(.., cameras)| cameras)
                .sum();

            (max_cameras * 0.6 + installed - cut).max(0.0).round()
        })
        .collect()
}
