//! Makes `hlsAlwaysRemux` in the overrides work on a distribution node, so that a stream's first
//! HLS viewer need not wait for segments.
//!
//! MediaMTX ignores that setting for streams that it pulls on demand. The agent therefore requests
//! their playlists itself.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use mediamtx_config::Yaml;
use mtxfleet_wire::{NodeState, Role, StreamName};
use tokio::time::{Instant, sleep};

use crate::Control;
use crate::peers::is_in;

const POLL_INTERVAL: Duration = Duration::from_secs(2);
/// By default, MediaMTX closes a stream's muxer after a minute without requests.
const REQUEST_INTERVAL: Duration = Duration::from_secs(20);

pub(crate) fn start(control: &Arc<Control>) -> reqwest::Result<()> {
    let config = control.config();
    let rendered = &config.mediamtx.rendered;
    if config.node.role == Role::Distribution
        && rendered.hls.is_some()
        && rendered.own_settings.is_some()
    {
        // The server is on this machine, and its certificate names no address.
        let client = mtxfleet_sys::agent_credentials::direct()
            .timeout(REQUEST_INTERVAL)
            .tls_danger_accept_invalid_certs(true);
        tokio::spawn(Arc::clone(control).keep_remuxing(client.build()?));
    }
    Ok(())
}

impl Control {
    async fn keep_remuxing(self: Arc<Self>, client: reqwest::Client) {
        let mut requested = BTreeMap::<StreamName, Instant>::new();
        loop {
            sleep(POLL_INTERVAL).await;
            // The agent reports invalid overrides elsewhere.
            let streams = self.streams_to_remux().unwrap_or_default();
            requested
                .retain(|stream, at| streams.contains(stream) && at.elapsed() < REQUEST_INTERVAL);
            if streams.len() == requested.len() {
                continue;
            }

            let config = self.config();
            let (Ok(server), Some(address)) = (
                self.read_mediamtx("/v3/config/global/get".to_owned()).await,
                config.mediamtx.rendered.hls,
            ) else {
                continue;
            };
            let scheme = if server["hlsEncryption"] == true {
                "https"
            } else {
                "http"
            };
            let login = config.cluster.key.fleet_credentials();
            for stream in streams {
                let url = format!(
                    "{scheme}://{address}/{stream}/index.m3u8?warm={}&{}",
                    config.node.id,
                    mtxfleet_tls::proof::own_connection(&login.password)
                );
                requested.entry(stream).or_insert_with(|| {
                    tokio::spawn(
                        client
                            .get(url)
                            .basic_auth(&login.user, Some(&login.password))
                            .send(),
                    );
                    Instant::now()
                });
            }
        }
    }

    fn streams_to_remux(&self) -> Option<BTreeSet<StreamName>> {
        let now = self.parts.host.now();
        let is_on =
            self.overrides().ok()?.settings().get("hlsAlwaysRemux") == Some(&Yaml::Bool(true));
        if !is_on || !is_in(&now.node, NodeState::Active) {
            return None;
        }

        let paths = &self.config().applications.paths;
        let reports = now.streams.iter().flat_map(|(_, reports)| reports.iter());
        Some(
            reports
                .filter(|report| report.is_delivered() && !paths.is_on_demand(report.name.as_str()))
                .map(|report| report.name.clone())
                .collect(),
        )
    }
}
