//! Lists a stream's recordings on all nodes and in the archive. Every source that may have
//! recordings and did not list them is named in `unanswered`.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use mtxfleet_sys::clock::Clock;
use mtxfleet_wire::{
    DamagedFile, NodeClock, NodeId, RecordedSegment, RecordedSpan, RecordingsView, StreamName,
    UnansweredNode, with_causes,
};
use reqwest::StatusCode;

use crate::disk::Listing;
use crate::fleet::{Peer, read_limited};
use crate::holders::IS_DOWN;
use crate::{Disk, Error, Fleet, ListQuery, Recordings, blocking};

/// The shorter timeout for listing the recordings of a node that gossip suspects to be down.
///
/// Such a node has usually crashed or frozen, and the worker's video is paused until the list
/// arrives.
const SUSPECT_LIST_TIMEOUT: Duration = Duration::from_millis(150);

/// The size limit for another agent's list of recordings. Agents of older releases list every file,
/// which takes 10 MB for a month.
const MAX_AGENT_LIST_BYTES: usize = 16 << 20;

const MAX_DAMAGED_FILES: usize = 100;

impl Recordings {
    /// Answers `GET /v1/recordings/{stream}`.
    pub async fn list(
        &self,
        fleet: &Fleet,
        stream: &StreamName,
        query: &ListQuery,
    ) -> Result<RecordingsView, Error> {
        query.check()?;
        let (mut view, (archived, archive_failure)) = tokio::join!(
            self.on_nodes(fleet, stream, query),
            self.archived_spans(stream, query)
        );
        view.spans.extend(archived);
        view.unanswered.extend(archive_failure);
        view.spans.sort_by_key(|span| span.start);
        view.segments.sort_by_key(|segment| segment.start);

        if !query.here && query.ago.is_none() {
            self.close_seams(fleet, stream, &mut view.spans).await;
        }
        Ok(view)
    }

    pub(crate) async fn on_nodes(
        &self,
        fleet: &Fleet,
        stream: &StreamName,
        query: &ListQuery,
    ) -> RecordingsView {
        let peers = fleet.peers.iter().filter(|_| !query.here);
        let asked = futures::future::join_all(
            peers.map(async |peer| (peer, self.on_peer(peer, stream, query).await)),
        );
        let (mut view, answers) = tokio::join!(self.on_this_node(&fleet.own, stream, query), asked);

        // Peers also name the absent nodes that they remember, which this agent may never have
        // seen.
        let mut absent = self.settings.holders.absent(fleet, stream, query);
        for (peer, answer) in answers {
            match answer {
                Ok(of_peer) => {
                    let (own, others): (Vec<_>, Vec<_>) = of_peer
                        .unanswered
                        .into_iter()
                        .partition(|failed| failed.node == peer.node);
                    view.spans.extend(of_peer.spans);
                    view.segments.extend(of_peer.segments);
                    view.clocks.extend(of_peer.clocks);
                    view.damaged.extend(of_peer.damaged);
                    view.unanswered.extend(own);
                    absent.extend(others);
                }
                Err(why) => view.unanswered.push(UnansweredNode {
                    node: peer.node.clone(),
                    why,
                }),
            }
        }

        let mut named: BTreeSet<NodeId> =
            view.unanswered.iter().map(|it| it.node.clone()).collect();
        absent.retain(|absent| {
            let has_answered = absent.why == IS_DOWN && fleet.source(absent.node.as_str()).is_ok();
            !has_answered && named.insert(absent.node.clone())
        });
        view.unanswered.extend(absent);
        view
    }

    async fn on_this_node(
        &self,
        own: &NodeId,
        stream: &StreamName,
        query: &ListQuery,
    ) -> RecordingsView {
        let mut view = RecordingsView {
            stream: stream.clone(),
            spans: Vec::new(),
            segments: Vec::new(),
            clocks: vec![NodeClock {
                node: own.clone(),
                now: Clock::wall(),
            }],
            unanswered: Vec::new(),
            damaged: Vec::new(),
        };
        let from_disk = match &self.settings.disk {
            Some(disk) => add_files(disk, own, query, &mut view).await,
            None => Ok(false),
        };

        let from_server = match from_disk {
            Ok(true) => return view,
            Ok(false) => self.spans_from_server(stream, query, own).await,
            Err(why) => match self.spans_from_server(stream, query, own).await {
                Ok(spans) if !spans.is_empty() => Ok(spans),
                _ => Err(why),
            },
        };
        match from_server {
            Ok(spans) => view.spans = spans,
            Err(why) => view.unanswered.push(UnansweredNode {
                node: own.clone(),
                why,
            }),
        }
        view
    }

    async fn on_peer(
        &self,
        peer: &Peer,
        stream: &StreamName,
        query: &ListQuery,
    ) -> Result<RecordingsView, String> {
        let request = self
            .remote(peer, "recordings", stream)
            .query(&query.range())
            .query(&[("ago", query.ago)])
            .query(&[("segments", query.segments)]);
        let timeout = if peer.is_suspect && query.ago.is_some() {
            SUSPECT_LIST_TIMEOUT
        } else {
            query.timeout()
        };
        let answer = request
            .timeout(timeout)
            .send()
            .await
            .map_err(|error| with_causes(&error.without_url()))?;
        if answer.status() != StatusCode::OK {
            return Err(format!(
                "the node's agent responded with {}",
                answer.status()
            ));
        }

        let body = read_limited(answer, MAX_AGENT_LIST_BYTES)
            .await
            .map_err(|error| error.to_string())?;
        let mut view: RecordingsView =
            serde_json::from_slice(&body).map_err(|error| error.to_string())?;
        // An agent before 0.2.0 hides the errors of MediaMTX's playback server.
        let has_files = view
            .segments
            .iter()
            .any(|segment| query.period().contains(&segment.start));
        if query.ago.is_none() && has_files && view.spans.is_empty() && view.damaged.is_empty() {
            view.unanswered.push(UnansweredNode {
                node: peer.node.clone(),
                why: "the node has files in this period, but cannot list their times".to_owned(),
            });
        }
        Ok(view)
    }
}

/// Adds what the files contain to `view`. Returns false if the stream may be recorded elsewhere.
async fn add_files(
    disk: &Arc<Disk>,
    own: &NodeId,
    query: &ListQuery,
    view: &mut RecordingsView,
) -> Result<bool, String> {
    let disk = Arc::clone(disk);
    let stream = view.stream.clone();
    let selection = query.selection(Clock::wall());
    let period = query.ago.is_none().then(|| query.period());
    let reading = blocking(move || {
        let segments = selection
            .map(|selection| disk.segments(&stream, selection))
            .transpose()?;
        let listing = period
            .map(|period| disk.list(&stream, period))
            .transpose()?;
        Ok((
            disk.is_responsible_for(&stream)?,
            segments.unwrap_or_default(),
            listing.unwrap_or_default(),
        ))
    });
    let (is_responsible, segments, Listing { spans, damaged }) = reading
        .await
        .map_err(|error| format!("cannot read the recordings: {error}"))?;

    view.segments
        .extend(segments.into_iter().map(|head| RecordedSegment {
            node: own.clone(),
            run: head.run,
            number: head.number,
            start: head.start,
        }));
    view.spans
        .extend(spans.into_iter().map(|span| RecordedSpan {
            node: own.clone(),
            start: span.start,
            seconds: span.end.since(span.start).as_secs_f64(),
        }));
    view.damaged
        .extend(
            damaged
                .into_iter()
                .rev()
                .take(MAX_DAMAGED_FILES)
                .rev()
                .map(|(name, why)| DamagedFile {
                    node: own.clone(),
                    file: name.to_string(),
                    why: why.to_string(),
                }),
        );
    Ok(is_responsible)
}
