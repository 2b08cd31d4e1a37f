//! MediaMTX's Prometheus metrics for the whole fleet. As in MediaMTX, they are the numbers of the
//! control API's lists.

use std::collections::BTreeMap;

use serde_json::Value;

use crate::Control;
use crate::reply::{Error, Query, elements, text};
use crate::sessions::KINDS;

/// The lines of each metric. Prometheus expects those of one metric to be adjacent.
#[derive(Default)]
struct Page(BTreeMap<String, String>);

impl Control {
    pub(crate) async fn metrics(&self) -> Result<String, Error> {
        let mut page = Page::default();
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
            page.add_readers(path.clone());
        }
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
        Ok(page.0.into_values().collect())
    }
}

impl Page {
    fn add(&mut self, name: &str, labels: &str, value: impl std::fmt::Display) {
        *self.0.entry(name.to_owned()).or_default() += &format!("{name}{labels} {value}\n");
    }

    fn add_list(&mut self, name: &str, keys: &[&str], items: &[Value]) {
        if items.is_empty() {
            self.add(name, "", 0);
        }
        for item in items {
            let labels = labels(item, keys);
            self.add(name, &labels, 1);
            for (key, value) in item
                .as_object()
                .into_iter()
                .flatten()
                .filter(|(_, value)| value.is_number())
            {
                self.add(&format!("{name}_{}", snake_case(key)), &labels, value);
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
