//! MediaMTX's Prometheus metrics for the whole fleet. As in MediaMTX, they are the numbers of the
//! control API's lists.

use std::collections::BTreeMap;

use serde_json::Value;

use crate::Control;
use crate::reply::{Error, Query, elements, text};
use crate::sessions::{KINDS, RTSP_COUNTERS};

/// The lines of each metric. Prometheus expects those of one metric to be adjacent.
struct Page {
    lines: BTreeMap<String, String>,
    query: Query,
}

/// The query parameters that select one item. Each is the singular of a list's name.
const FILTERS: &str = "path forward_dest hls_muxer hls_session rtsp_conn rtsp_session rtsps_conn \
     rtsps_session rtmp_conn rtmps_conn srt_conn webrtc_session moq_session";

impl Control {
    pub(crate) async fn metrics(&self, query: Query) -> Result<String, Error> {
        let mut page = Page {
            lines: BTreeMap::new(),
            query,
        };
        let mut paths = elements(
            self.list_streams(&Query::parse(Some("itemsPerPage=1000000")))
                .await?["items"]
                .take(),
        );
        for path in &mut paths {
            path["state"] = if path["ready"] == true {
                "ready"
            } else {
                "notReady"
            }
            .into();
            if page.shows("paths", path) {
                page.add_readers(path.clone());
            }
        }
        page.add_list(
            "forward_dests",
            &["id", "path", "protocol", "state"],
            &self.all_forwards(&paths).await?,
        );
        page.add_list("paths", &["name", "state"], &paths);
        page.add_list(
            "hls_muxers",
            &["name"],
            &self
                .hls_muxers()
                .await?
                .into_iter()
                .map(|mut muxer| {
                    muxer["name"] = muxer["path"].take();
                    muxer
                })
                .collect::<Vec<_>>(),
        );

        let sessions = self.sessions(&KINDS).await?;
        for kind in KINDS {
            let name = kind
                .list
                .replace("sessions", "_sessions")
                .replace("conns", "_conns");
            let of_kind = || sessions.iter().filter(|session| session.kind == kind);
            page.add_list(
                &name,
                &["id", "path", "remoteAddr", "state"],
                &Vec::from_iter(of_kind().map(|session| session.item.clone())),
            );
            if name.starts_with("rtsp") {
                page.add_list(
                    &name.replace("sessions", "conns"),
                    &["id"],
                    &Vec::from_iter(of_kind().map(|session| session.connection())),
                );
            }
        }
        Ok(page.lines.into_values().collect())
    }

    async fn all_forwards(&self, streams: &[Value]) -> Result<Vec<Value>, Error> {
        let paths = self.local_paths()?;
        let mut all = Vec::new();
        for stream in streams {
            let name = text(stream, "name");
            if mtxfleet_paths::is_set(&paths.effective(text(stream, "confName")), "forward")
                && let Ok(mut list) = self.forwards("list", &format!("path={name}")).await
            {
                all.extend(elements(list["items"].take()).into_iter().map(|mut item| {
                    item["path"] = name.into();
                    item
                }));
            }
        }
        Ok(all)
    }
}

impl Page {
    fn add(&mut self, name: &str, labels: &str, value: impl std::fmt::Display) {
        *self.lines.entry(name.to_owned()).or_default() += &format!("{name}{labels} {value}\n");
    }

    fn shows(&self, list: &str, item: &Value) -> bool {
        let id = item["id"].as_str().or(item["name"].as_str());
        self.query.get("type").is_none_or(|wanted| wanted == list)
            && match self.query.get(list.trim_end_matches('s')) {
                None => FILTERS.split(' ').all(|key| self.query.get(key).is_none()),
                wanted => wanted == id,
            }
    }

    fn add_list(&mut self, name: &str, keys: &[&str], items: &[Value]) {
        if items.is_empty() && self.shows(name, &Value::Null) {
            self.add(name, "", 0);
            for key in counters(name).split(' ') {
                self.add(&format!("{name}_{}", snake_case(key)), "", 0);
            }
        }
        for item in items {
            if !self.shows(name, item) {
                continue;
            }
            let labels = labels(item, keys);
            self.add(name, &labels, 1);
            for (key, value) in item
                .as_object()
                .into_iter()
                .flatten()
                .filter(|(_, value)| value.is_number())
            {
                self.add(&format!("{name}_{}", snake_case(key)), &labels, value);
                // This is the only field whose metric is spelled differently.
                if key == "byteMSS" {
                    self.add("srt_conns_bytes_mss", &labels, value);
                }
            }
        }
    }

    fn add_readers(&mut self, mut path: Value) {
        let mut counts = BTreeMap::new();
        for reader in elements(path["readers"].take()) {
            *counts.entry(text(&reader, "type").to_owned()).or_insert(0) += 1;
        }
        if counts.is_empty() {
            counts.insert(String::new(), 0);
        }

        for (kind, count) in counts {
            path["readerType"] = kind.into();
            self.add(
                "paths_readers",
                &labels(&path, &["name", "readerType", "state"]),
                count,
            );
        }
    }
}

/// Returns the counters of a list's items. Dashboards expect their metrics even without items.
fn counters(list: &str) -> &'static str {
    match list {
        "paths" => {
            "readers inboundBytes outboundBytes inboundFramesInError bytesReceived bytesSent"
        }
        "hls_muxers" => "outboundBytes outboundFramesDiscarded bytesSent",
        "moq_sessions" => "inboundBytes outboundBytes",
        "rtsp_sessions" | "rtsps_sessions" => RTSP_COUNTERS,
        "rtsp_conns" | "rtsps_conns" => "inboundBytes outboundBytes bytesReceived bytesSent",
        "rtmp_conns" | "rtmps_conns" => {
            "inboundBytes outboundBytes outboundFramesDiscarded bytesReceived bytesSent"
        }
        "webrtc_sessions" => {
            "inboundBytes inboundRTPPackets inboundRTPPacketsLost inboundRTPPacketsJitter \
             inboundRTCPPackets outboundBytes outboundRTPPackets outboundRTCPPackets \
             outboundFramesDiscarded bytesReceived bytesSent rtpPacketsReceived rtpPacketsSent \
             rtpPacketsLost rtpPacketsJitter rtcpPacketsReceived rtcpPacketsSent"
        }
        "srt_conns" => {
            "packetsSent packetsReceived packetsSentUnique packetsReceivedUnique packetsSendLoss \
             packetsReceivedLoss packetsRetrans packetsReceivedRetrans packetsSentACK \
             packetsReceivedACK packetsSentNAK packetsReceivedNAK packetsSentKM packetsReceivedKM \
             usSndDuration packetsReceivedBelated packetsSendDrop packetsReceivedDrop \
             packetsReceivedUndecrypt bytesReceived bytesSent bytesSentUnique bytesReceivedUnique \
             bytesReceivedLoss bytesRetrans bytesReceivedRetrans bytesReceivedBelated \
             bytesSendDrop bytesReceivedDrop bytesReceivedUndecrypt usPacketsSendPeriod \
             packetsFlowWindow packetsFlightSize msRTT mbpsSendRate mbpsReceiveRate \
             mbpsLinkCapacity bytesAvailSendBuf bytesAvailReceiveBuf mbpsMaxBW bytesMSS \
             packetsSendBuf bytesSendBuf msSendBuf msSendTsbPdDelay packetsReceiveBuf \
             bytesReceiveBuf msReceiveBuf msReceiveTsbPdDelay packetsReorderTolerance \
             packetsReceivedAvgBelatedTime packetsSendLossRate packetsReceivedLossRate \
             outboundFramesDiscarded"
        }
        _ => "outboundBytes",
    }
}

fn labels(item: &Value, keys: &[&str]) -> String {
    let pairs = keys
        .iter()
        .filter_map(|key| Some(format!("{key}={}", item.get(key)?)));
    format!("{{{}}}", pairs.collect::<Vec<_>>().join(","))
}

/// Turns `inboundRTPPackets` into `inbound_rtp_packets`.
fn snake_case(key: &str) -> String {
    let is_lower = |at: usize| key.as_bytes().get(at).is_some_and(u8::is_ascii_lowercase);
    let mut name = String::new();
    for (at, letter) in key.char_indices() {
        if at > 0 && letter.is_ascii_uppercase() && (is_lower(at - 1) || is_lower(at + 1)) {
            name.push('_');
        }
        name.push(letter.to_ascii_lowercase());
    }
    name
}
