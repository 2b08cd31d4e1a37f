//! The cameras that run only during the working hours of the simulated day. They all start at the
//! same moment, which overloads the only ingestion node.

use anyhow::{Context as _, Result, ensure};

use crate::cluster::agent::Api;
use crate::cluster::audience::ReaderResult;
use crate::cluster::fleet_balancer::FleetBalancer;
use crate::cluster::reader::ReconnectingReader;
use crate::compare;
use crate::quirky_camera::{Quirk, QuirkyCamera};

pub(super) const CAMERAS: usize = 8;
pub(super) const HOURS: std::ops::Range<f64> = 6.0..18.0;

/// Each camera with its stream name and one viewer. Both connect through `mtxfleet balancer`.
pub(super) struct DayShift(Vec<(String, QuirkyCamera, ReconnectingReader)>);

impl DayShift {
    pub(super) async fn start(balancer: &FleetBalancer) -> Result<Self> {
        let start = async |number| {
            let stream = format!("shop{number}");
            let camera = QuirkyCamera::start(balancer.ingest, &stream, Quirk::LowFrameRate).await?;
            let viewer = ReconnectingReader::start(&format!("rtsp://{}/{stream}", balancer.live));
            anyhow::Ok((stream, camera, viewer))
        };
        futures::future::try_join_all((1..=CAMERAS).map(start))
            .await
            .map(Self)
    }

    /// Returns what the viewers have received, and how many cameras have left the `first` node.
    pub(super) async fn finish(self, first: &Api) -> Result<(Vec<ReaderResult>, usize)> {
        let streams = first.streams().await?;
        let moved = streams
            .iter()
            .filter(|it| it.stream.owned && it.node != first.node)
            .count();

        let mut rows = Vec::new();
        for (stream, camera, viewer) in self.0 {
            ensure!(camera.disconnects() == 0, "{stream} was disconnected");
            let seen = viewer.stop().await;
            rows.push(ReaderResult {
                frames: compare::compare(&camera.sent.frames(), &seen.arrivals, seen.ended)
                    .with_context(|| format!("the viewer of {stream}"))?,
                worker: format!("viewer-{stream}"),
                stream,
                disconnects: Some(seen.ends.len()),
                undecodable: Some(seen.undecodable),
                counters: None,
                discontinuities: Vec::new(),
            });
        }
        Ok((rows, moved))
    }
}
