//! Lists the fleet's real cameras and viewers: the sessions of the nodes without the internal ones,
//! and the clients of the balancers.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use mtxfleet_api::unauthenticated::without_credentials;
use mtxfleet_mediamtx::ClientSession;
use mtxfleet_node::server::sample::Protocol;
use mtxfleet_tls::proof::is_proof;
use mtxfleet_wire::{BalancerState, ClientList, ListedClient, NodeId, StreamName};
use serde_json::{Value, json};
use tokio::sync::watch;
use tokio::time::{Instant, timeout};

use crate::Control;
use crate::own_connections::{OwnConnections, is_of_balancer};
use crate::peers::Call;
use crate::reply::{Error, Reply, elements, ok, text};

/// Balancers send their clients every second, for this long after the last request that needed
/// them.
const REPORTING_TIME: Duration = Duration::from_secs(600);
const REPORT_TIMEOUT: Duration = Duration::from_secs(5);
const MAX_BALANCERS: usize = 64;
/// The balancer does not measure these for its viewers, but typed clients need the fields.
pub(crate) const RTSP_COUNTERS: &str = "inboundBytes inboundRTPPackets inboundRTPPacketsLost inboundRTPPacketsInError \
     inboundRTPPacketsJitter inboundRTCPPackets inboundRTCPPacketsInError outboundBytes \
     outboundRTPPackets outboundRTPPacketsReportedLost outboundRTPPacketsDiscarded \
     outboundRTCPPackets bytesReceived bytesSent rtpPacketsReceived rtpPacketsSent \
     rtpPacketsLost rtpPacketsInError rtpPacketsJitter rtcpPacketsReceived rtcpPacketsSent \
     rtcpPacketsInError";

#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) struct Kind {
    pub protocol: Protocol,
    pub list: &'static str,
    /// The type by which a path refers to the session.
    pub name: &'static str,
}

const RTSP: Kind = Kind::new(Protocol::Rtsp, "rtspsessions", "rtspSession");
const RTSPS: Kind = Kind::new(Protocol::Rtsps, "rtspssessions", "rtspsSession");
const RTMP: Kind = Kind::new(Protocol::Rtmp, "rtmpconns", "rtmpConn");
const RTMPS: Kind = Kind::new(Protocol::Rtmps, "rtmpsconns", "rtmpsConn");
pub(crate) const KINDS: [Kind; 8] = [
    RTSP,
    RTSPS,
    RTMP,
    RTMPS,
    Kind::new(Protocol::Hls, "hlssessions", "hlsSession"),
    Kind::new(Protocol::WebRtc, "webrtcsessions", "webRTCSession"),
    Kind::new(Protocol::Srt, "srtconns", "srtConn"),
    Kind::new(Protocol::Moq, "moqsessions", "moqSession"),
];

impl Kind {
    const fn new(protocol: Protocol, list: &'static str, name: &'static str) -> Self {
        Self {
            protocol,
            list,
            name,
        }
    }

    pub(crate) fn of_list(list: &str) -> Option<Self> {
        match list {
            "rtspconns" => Some(RTSP),
            "rtspsconns" => Some(RTSPS),
            list => KINDS.into_iter().find(|kind| kind.list == list),
        }
    }

    /// A balancer may use TLS towards a node for a client that does not.
    fn with_variants(self) -> Vec<Self> {
        [[RTSP, RTSPS], [RTMP, RTMPS]]
            .into_iter()
            .find(|pair| pair.contains(&self))
            .map_or_else(|| vec![self], Vec::from)
    }

    pub(crate) fn not_found(self) -> Error {
        Error::not_found(if self.list.ends_with("conns") {
            "connection not found"
        } else {
            "session not found"
        })
    }
}

#[derive(PartialEq, Eq)]
pub(crate) enum Place {
    Node(NodeId),
    Balancer(String),
}

pub(crate) struct Session {
    pub kind: Kind,
    pub place: Place,
    pub item: Value,
    /// The sessions with which a balancer republishes this camera. Hooks get their IDs.
    republished: Vec<Self>,
}

impl Session {
    fn has_id(&self, id: &str) -> bool {
        self.item["id"] == id
            || self.connection_id() == id
            || self.republished.iter().any(|it| it.has_id(id))
    }

    pub(crate) fn item_of(self, list: &str) -> Value {
        if list.starts_with("rtsp") && list.ends_with("conns") {
            self.connection()
        } else {
            self.item
        }
    }

    pub(crate) fn stream(&self) -> &str {
        text(&self.item, "path")
    }

    pub(crate) fn publishes(&self) -> bool {
        self.item["state"] == "publish"
    }

    /// Describes the connection of an RTSP session.
    pub(crate) fn connection(&self) -> Value {
        let mut connection =
            json!({ "id": self.connection_id(), "session": self.item["id"], "tunnel": "none" });
        for key in [
            "created",
            "remoteAddr",
            "inboundBytes",
            "outboundBytes",
            "bytesReceived",
            "bytesSent",
        ] {
            connection[key] = self.item[key].clone();
        }
        connection
    }

    pub(crate) fn connection_id(&self) -> &str {
        self.item["conns"][0]
            .as_str()
            .unwrap_or(text(&self.item, "id"))
    }
}

#[derive(Default)]
pub(crate) struct Balancers(watch::Sender<BTreeMap<String, Report>>);

struct Report {
    at: Instant,
    clients: Vec<ListedClient>,
    proof: Option<String>,
    kicked: BTreeSet<String>,
}

impl Balancers {
    /// Stores a balancer's clients, and returns the IDs of those that it must disconnect.
    pub(crate) fn update(
        &self,
        ClientList {
            balancer,
            mut clients,
            proof,
        }: ClientList,
    ) -> Vec<String> {
        // These values end up in hook commands, and any worker has the token for this report.
        clients.retain(|client| {
            uuid::Uuid::parse_str(&client.id).is_ok()
                && StreamName::new(client.stream.as_str()).is_ok()
        });

        let mut ids = Vec::new();
        self.0.send_modify(|reports| {
            reports.retain(|_, report| report.at.elapsed() < REPORT_TIMEOUT);
            let mut kicked = reports
                .remove(&balancer)
                .map(|report| report.kicked)
                .unwrap_or_default();
            kicked.retain(|id| clients.iter().any(|client| client.id == *id));
            ids.extend(kicked.iter().cloned());
            if reports.len() < MAX_BALANCERS {
                reports.insert(
                    balancer,
                    Report {
                        at: Instant::now(),
                        clients,
                        proof,
                        kicked,
                    },
                );
            }
        });
        ids
    }

    async fn wait(&self, balancer: &str, condition: impl Fn(&Report) -> bool) -> Result<(), Error> {
        let mut reports = self.0.subscribe();
        let is_met = timeout(
            REPORT_TIMEOUT,
            reports.wait_for(|reports| reports.get(balancer).is_some_and(&condition)),
        )
        .await
        .is_ok();
        is_met.then_some(()).ok_or_else(|| {
            Error::unavailable(format!(
                "balancer {balancer} does not report its clients; check that it is running and \
             upgraded"
            ))
        })
    }
}

impl Control {
    /// Returns each protocol's sessions, in the order of `protocols`.
    pub(crate) async fn local_sessions(&self, protocols: &[Protocol]) -> Reply {
        let own = OwnConnections::new(&self.config());
        let mut lists = Vec::new();
        for kind in protocols
            .iter()
            .flat_map(|protocol| KINDS.into_iter().find(|kind| kind.protocol == *protocol))
            .collect::<Vec<_>>()
        {
            let mut items = self.local_list(kind.list).await?;
            items.retain(|item| item["state"] != "idle" && !own.contains(item));
            lists.push(items);
        }
        Ok(lists.into())
    }

    pub(crate) async fn sessions(&self, kinds: &[Kind]) -> Result<Vec<Session>, Error> {
        let answers = self
            .ask_all(
                None,
                &Call::Sessions(kinds.iter().map(|kind| kind.protocol).collect()),
            )
            .await?;
        self.with_balancers(kinds, answers).await
    }

    /// Combines the nodes' answers to [`Call::Sessions`] with the clients of all balancers.
    pub(crate) async fn with_balancers(
        &self,
        kinds: &[Kind],
        answers: Vec<(NodeId, Value)>,
    ) -> Result<Vec<Session>, Error> {
        let mut sessions = Vec::new();
        for (node, lists) in answers {
            for (kind, items) in kinds.iter().zip(elements(lists)) {
                sessions.extend(elements(items).into_iter().map(|item| Session {
                    kind: *kind,
                    place: Place::Node(node.clone()),
                    item,
                    republished: Vec::new(),
                }));
            }
        }

        let asked = Instant::now();
        for view in self.parts.host.request_sessions(asked + REPORTING_TIME) {
            if !view.responding || view.status.state == BalancerState::Drained {
                continue;
            }
            let name = view.status.balancer;

            // A new camera at a node may belong to a balancer that has not listed it yet.
            let needs_next = sessions
                .iter()
                .any(|session| session.publishes() && self.is_new_and_unlisted(session));
            self.balancers
                .wait(&name, |report| {
                    if needs_next {
                        report.at > asked
                    } else {
                        report.at.elapsed() < REPORT_TIMEOUT
                    }
                })
                .await?;
            if let Some(report) = self.balancers.0.borrow().get(&name) {
                sessions.retain(|session| {
                    !is_of_balancer(&session.item, &name, report.proof.as_deref())
                });
                for client in &report.clients {
                    add_client(&mut sessions, &name, client);
                }
            }
        }

        for session in &mut sessions {
            let own = text(&session.item, "query").split('&').filter(|pair| {
                !pair.starts_with(mtxfleet_wire::GRANT_PARAMETER) && !is_proof(pair)
            });
            session.item["query"] = own.collect::<Vec<_>>().join("&").into();
            session.item["user"] = text(&session.item, "user").split(".ticket-").next().into();
        }
        sessions.sort_by_cached_key(|session| text(&session.item, "created").to_owned());
        Ok(sessions)
    }

    fn is_new_and_unlisted(&self, session: &Session) -> bool {
        let created =
            mtxfleet_sys::rfc3339::parse(text(&session.item, "created")).unwrap_or_default();
        mtxfleet_sys::clock::Clock::wall().since(created) < REPORT_TIMEOUT / 2
            && !self
                .balancers
                .0
                .borrow()
                .values()
                .flat_map(|report| &report.clients)
                .any(|client| client.publishes && client.stream == session.stream())
    }

    /// Returns the items of `list`. RTSP connections are derived from their sessions.
    pub(crate) async fn listed(&self, kind: Kind, list: &str) -> Result<Vec<Value>, Error> {
        let sessions = self
            .sessions(&kind.with_variants())
            .await?
            .into_iter()
            .filter(|session| session.kind == kind);
        Ok(sessions.map(|session| session.item_of(list)).collect())
    }

    /// Lists the clients that lack valid credentials. The nodes cannot do that for a balancer's
    /// viewers, who share one connection with the credentials of any of them.
    pub(crate) async fn unauthenticated(&self) -> Reply {
        let authenticator = &self.parts.host.settings().authenticator;
        let sessions = self.sessions(&KINDS).await?;
        let found = sessions.iter().filter_map(|session| {
            let client = ClientSession::from_item(session.kind.protocol, &session.item)?;
            let place = match &session.place {
                Place::Node(node) => node.as_str(),
                Place::Balancer(name) => name,
            };
            Some(json!([place, without_credentials(client, authenticator)?]))
        });
        Ok(found.collect())
    }

    pub(crate) async fn session(&self, kind: Kind, id: &str) -> Result<Session, Error> {
        uuid::Uuid::parse_str(id).map_err(Error::bad)?;
        let mut sessions = self.sessions(&kind.with_variants()).await?.into_iter();
        sessions
            .find(|session| session.has_id(id))
            .ok_or_else(|| kind.not_found())
    }

    pub(crate) async fn kick(&self, kind: Kind, id: &str) -> Reply {
        let session = self.session(kind, id).await?;
        let id = text(&session.item, "id");
        match &session.place {
            Place::Balancer(name) => {
                self.balancers.0.send_modify(|reports| {
                    _ = reports
                        .get_mut(name)
                        .map(|report| report.kicked.insert(id.to_owned()))
                });
                self.balancers
                    .wait(name, |report| {
                        report.clients.iter().all(|client| client.id != id)
                    })
                    .await
                    .map(|()| ok())
            }
            Place::Node(node) => {
                let member = self
                    .live(None)
                    .into_iter()
                    .find(|member| member.node == *node)
                    .ok_or_else(|| Error::unavailable(format!("node {node} is not responding")))?;
                let publishes = StreamName::new(session.stream())
                    .ok()
                    .filter(|_| session.publishes());
                self.ask(
                    &member,
                    &Call::Kick {
                        protocol: session.kind.protocol,
                        id: id.to_owned(),
                        publishes,
                    },
                )
                .await
            }
        }
    }
}

/// Adds a balancer's client. A camera replaces the sessions with which the balancer republishes it,
/// and takes their counters.
fn add_client(sessions: &mut Vec<Session>, balancer: &str, client: &ListedClient) {
    // Two balancers list a client while it moves between them.
    if sessions
        .iter()
        .any(|session| session.item["id"] == *client.id)
    {
        return;
    }

    let is_republished = |session: &mut Session| {
        client.publishes
            && session.publishes()
            && session.stream() == client.stream
            && matches!(session.place, Place::Node(_))
    };
    let republished: Vec<Session> = sessions.extract_if(.., is_republished).collect();
    let mut item = republished.last().map_or_else(
        || {
            let mut item =
                json!({ "query": "", "userAgent": "", "transport": "TCP", "profile": "AVP" });
            RTSP_COUNTERS
                .split(' ')
                .for_each(|key| item[key] = 0.into());
            item
        },
        |session| session.item.clone(),
    );

    let state = if client.publishes { "publish" } else { "read" };
    for (key, value) in [
        ("id", &*client.id),
        ("created", &client.created.to_rfc3339()),
        ("remoteAddr", &client.address),
        ("state", state),
        ("path", &client.stream),
        ("user", &client.user),
    ] {
        item[key] = value.into();
    }
    if !client.is_rtmp {
        item["query"] = client.query.as_str().into();
        item["conns"] = json!([client.id]);
    }
    sessions.push(Session {
        kind: if client.is_rtmp { RTMP } else { RTSP },
        place: Place::Balancer(balancer.to_owned()),
        item,
        republished,
    });
}
