//! Resolves the stable DNS names that cameras and viewers use to reach the fleet, and records the addresses from which
//! load balancers poll this node. The node compares the two to detect a name that points to the wrong place.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

use hickory_resolver::TokioResolver;
use hickory_resolver::config::{LookupIpStrategy, ResolveHosts};
use mediamtx_config::Network;
use mtxfleet_sys::figures;
use tokio::sync::watch;
use tokio::time::Instant;

use super::http::metrics::Collector;
use super::load_balancer::Shown;
use crate::node::publishing::balancers::{ASKS, SILENT_FOR};
use crate::node::verdict::names::{Leads, Page, StableNames};

/// The lookup interval while every name resolves.
const LOOK_UP_EVERY: Duration = Duration::from_secs(60);
/// The lookup interval while a name has no address or DNS does not respond.
const LOOK_AGAIN: Duration = Duration::from_secs(5);
const LOOKUP_TIMEOUT: Duration = Duration::from_secs(5);

/// A balancer is forgotten after this long without a poll. Balancers poll every second or two, so this outlasts a
/// restart.
const ASKER_GONE: Duration = Duration::from_secs(60);
/// The maximum number of addresses to keep. A fleet has few balancers, but the agent-check port is unauthenticated.
const ADDRESSES: usize = 16;

figures! {
    FIGURES;
    gauge NAMES = "mtxfleet_stable_names",
        "Number of names in `balancer.names`, by DNS lookup result on this node. The problem `name_astray` \
         reports names with wrong addresses. Labels: `leads`: `somewhere`, `nowhere`, `unknown`.";
}

/// The values of `balancer.names` and `balancer.addresses`.
pub type Wanted = (Vec<String>, Vec<Network>);

/// Resolves the names in the background until it is dropped.
#[derive(Debug)]
pub struct Names {
    leads: watch::Receiver<BTreeMap<String, Leads>>,
    wanted: watch::Receiver<Wanted>,
    /// This machine's advertised address. It stands in for a balancer on the same machine, which polls from loopback.
    here: IpAddr,
    /// The address of the web page on which a balancer shows streams.
    shown: watch::Receiver<Option<Shown>>,
    /// For each polling address, the time of its last poll and its number of consecutive polls.
    askers: BTreeMap<IpAddr, (Instant, u32)>,
    /// The last value that [`Self::take_update`] returned.
    told: StableNames,
}

impl Names {
    /// Starts resolving the names. `resolver` is called for each lookup, so that changes to `resolv.conf` take effect
    /// and no result is cached.
    pub fn follow(
        wanted: watch::Receiver<Wanted>,
        here: IpAddr,
        resolver: impl Fn() -> Result<TokioResolver, String> + Send + 'static,
    ) -> Self {
        let unknown = wanted.borrow().0.iter().map(|name| (name.clone(), Leads::Unknown)).collect();
        let (found, leads) = watch::channel(unknown);
        tokio::spawn(look_up_for_ever(wanted.clone(), resolver, found));
        let shown = watch::channel(None).1;
        Self { leads, wanted, here, shown, askers: BTreeMap::new(), told: StableNames::default() }
    }

    /// Adds the web page addresses that balancers announce in their agent checks.
    #[must_use]
    pub fn with_pages(self, shown: watch::Receiver<Option<Shown>>) -> Self {
        Self { shown, ..self }
    }

    /// Records an agent check from a load balancer.
    pub fn asked_from(&mut self, address: IpAddr) {
        let now = Instant::now();
        self.askers.retain(|_, (asked, _)| now.duration_since(*asked) < ASKER_GONE);
        let address = self.seen_at(address);
        if self.askers.len() < ADDRESSES || self.askers.contains_key(&address) {
            let (last, in_a_row) = self.askers.entry(address).or_insert((now, 0));
            if *in_a_row < ASKS && now.duration_since(*last) >= SILENT_FOR {
                *in_a_row = 0;
            }
            (*last, *in_a_row) = (now, in_a_row.saturating_add(1));
        }
    }

    /// Returns the address that identifies a poller. Loopback is replaced by this machine's address.
    fn seen_at(&self, address: IpAddr) -> IpAddr {
        if address.is_loopback() { self.here } else { address.to_canonical() }
    }

    /// Returns the current state if it has changed since the last call. Does not block.
    pub fn news(&mut self) -> Option<StableNames> {
        let now = self.look();
        if now == self.told {
            return None;
        }
        self.told.clone_from(&now);
        Some(now)
    }

    fn look(&self) -> StableNames {
        let leads = self.leads.borrow().clone();
        let asks = |(address, (asked, in_a_row)): (&IpAddr, &(Instant, u32))| {
            (*in_a_row >= ASKS && asked.elapsed() < ASKER_GONE).then_some(*address)
        };
        let askers: Vec<IpAddr> = self.askers.iter().filter_map(asks).collect();
        let page = self.shown.borrow().and_then(|(from, page)| {
            let from = self.seen_at(from);
            // The announcement is unauthenticated, so accept it only from an address that polls like a balancer.
            let at = SocketAddr::new(if page.at.ip().is_unspecified() { from } else { page.at.ip() }, page.at.port());
            askers.contains(&from).then_some(Page { at, ..page })
        });
        StableNames { leads, places: self.wanted.borrow().1.clone(), askers, page }
    }

    pub fn collector(&self) -> Collector {
        let leads = self.leads.clone();
        Box::new(move || {
            let leads = leads.borrow();
            let count = |of: fn(&Leads) -> bool| leads.values().filter(|leads| of(leads)).count() as f64;
            vec![
                NAMES.labelled(&[("leads", "somewhere")], count(|leads| matches!(leads, Leads::To(_)))),
                NAMES.labelled(&[("leads", "nowhere")], count(|leads| *leads == Leads::Nowhere)),
                NAMES.labelled(&[("leads", "unknown")], count(|leads| *leads == Leads::Unknown)),
            ]
        })
    }
}

/// Builds a resolver from the system configuration. It ignores `/etc/hosts`, because cameras do not see that file.
///
/// # Errors
/// Fails if the system has no resolver configuration.
pub fn system_resolver() -> Result<TokioResolver, String> {
    let mut builder = TokioResolver::builder_tokio().map_err(|error| error.to_string())?;
    builder.options_mut().ip_strategy = LookupIpStrategy::Ipv4AndIpv6;
    builder.options_mut().use_hosts_file = ResolveHosts::Never;
    builder.build().map_err(|error| error.to_string())
}

async fn look_up_for_ever(
    mut wanted: watch::Receiver<Wanted>,
    resolver: impl Fn() -> Result<TokioResolver, String>,
    found: watch::Sender<BTreeMap<String, Leads>>,
) {
    while !found.is_closed() {
        let names = wanted.borrow_and_update().0.clone();
        let mut leads = BTreeMap::new();
        for name in &names {
            let seen = match &resolver() {
                Ok(resolver) => look_up(resolver, name).await,
                Err(error) => unknown(name, error),
            };
            leads.insert(name.clone(), seen);
        }
        let all_lead = leads.values().all(|leads| matches!(leads, Leads::To(_)));
        found.send_replace(leads);
        let pause = if all_lead { LOOK_UP_EVERY } else { LOOK_AGAIN };
        tokio::select! {
            () = tokio::time::sleep(pause) => {}
            Ok(()) = wanted.changed() => {}
            () = found.closed() => {}
        }
    }
}

async fn look_up(resolver: &TokioResolver, name: &str) -> Leads {
    // Use a fully qualified name, because cameras do not share this machine's search domains.
    let whole = format!("{}.", name.trim_end_matches('.'));
    match tokio::time::timeout(LOOKUP_TIMEOUT, resolver.lookup_ip(whole)).await {
        // Sort the addresses, because name servers rotate their order.
        Ok(Ok(found)) => Leads::To(found.iter().collect::<BTreeSet<_>>().into_iter().take(ADDRESSES).collect()),
        Ok(Err(error)) if error.is_no_records_found() => Leads::Nowhere,
        Ok(Err(error)) => unknown(name, &error),
        Err(_) => unknown(name, "timed out"),
    }
}

fn unknown(name: &str, why: &(impl std::fmt::Display + ?Sized)) -> Leads {
    tracing::debug!(name, %why, "DNS lookup failed; retrying");
    Leads::Unknown
}

#[cfg(test)]
mod tests {
    use std::net::SocketAddr;
    use std::sync::Arc;

    use hickory_resolver::config::{ConnectionConfig, NameServerConfig, ResolverConfig};
    use hickory_resolver::net::runtime::TokioRuntimeProvider;
    use hickory_resolver::proto::op::{Message, ResponseCode};
    use hickory_resolver::proto::rr::rdata::A;
    use hickory_resolver::proto::rr::{RData, Record, RecordType};
    use mtxfleet_wire::Role;
    use tokio::net::UdpSocket;

    use super::*;
    use crate::node::driven::World;
    use crate::node::event::Event;

    /// A mock DNS server. `live.fleet.test` has one address, `old.fleet.test` does not exist, and all other names get
    /// SERVFAIL.
    async fn name_server(socket: Arc<UdpSocket>) {
        let mut question = [0; 1_500];
        while let Ok((length, from)) = socket.recv_from(&mut question).await {
            let mut message = Message::from_vec(&question[..length]).expect("a question").into_response();
            let query = message.queries[0].clone();
            match (query.name().to_string().as_str(), query.query_type()) {
                ("live.fleet.test.", RecordType::A) => {
                    message.add_answers([Record::from_rdata(query.name().clone(), 60, RData::A(A::new(10, 0, 0, 3)))]);
                }
                ("live.fleet.test.", _) => {}
                ("old.fleet.test.", _) => message.metadata.response_code = ResponseCode::NXDomain,
                _ => message.metadata.response_code = ResponseCode::ServFail,
            }
            socket.send_to(&message.to_vec().expect("an answer"), from).await.expect("sent");
        }
    }

    fn at(server: SocketAddr) -> Result<TokioResolver, String> {
        let mut connection = ConnectionConfig::udp();
        connection.port = server.port();
        let server = NameServerConfig::new(server.ip(), true, vec![connection]);
        let config = ResolverConfig::from_parts(None, vec![], vec![server]);
        let mut builder = TokioResolver::builder_with_config(config, TokioRuntimeProvider::default());
        builder.options_mut().ip_strategy = LookupIpStrategy::Ipv4AndIpv6;
        builder.options_mut().attempts = 1;
        builder.build().map_err(|error| error.to_string())
    }

    #[tokio::test]
    async fn a_name_leads_somewhere_or_nowhere_and_a_name_server_in_trouble_says_neither() {
        let socket = Arc::new(UdpSocket::bind("127.0.0.1:0").await.expect("a port"));
        let server = socket.local_addr().expect("bound");
        let serving = tokio::spawn(name_server(socket));
        let names = ["live.fleet.test", "old.fleet.test", "other.fleet.test"].map(str::to_owned);
        let mut names =
            Names::follow(watch::channel((names.into(), Vec::new())).1, [10, 0, 0, 7].into(), move || at(server));
        let first = names.look();
        assert!(first.leads.values().all(|leads| *leads == Leads::Unknown) && first.leads.len() == 3, "{first:?}");
        let changed = tokio::time::timeout(Duration::from_secs(20), names.leads.changed());
        changed.await.expect("in time").expect("it is followed");
        let leads: Vec<Leads> = names.look().leads.into_values().collect();
        assert_eq!(leads, [Leads::To(vec![[10, 0, 0, 3].into()]), Leads::Nowhere, Leads::Unknown]);
        let mut world = World::serving(Role::Distribution);
        world.apply(Event::Names(names.news().expect("it is new")));
        (0..20).for_each(|_| drop(world.after(1_000).apply(Event::Tick)));
        let problems = world.node.health_view(world.now, "fleet").problems;
        let astray = problems.iter().find(|problem| problem.problem == "name_astray").expect("one name does not resolve");
        assert_eq!(
            astray.concerns.iter().map(ToString::to_string).collect::<Vec<_>>(),
            ["old.fleet.test (the name does not resolve)"]
        );
        let shown: Vec<f64> = names.collector()().iter().map(|sample| sample.value).collect();
        assert_eq!(shown, [1.0; 3]);
        serving.abort();

        for (asked, asker) in [[10, 0, 0, 3], [127, 0, 0, 1]].into_iter().enumerate() {
            names.asked_from(asker.into());
            assert_eq!(names.look().askers.len(), asked, "a single connection is not a balancer");
            (0..2).for_each(|_| names.asked_from(asker.into()));
        }
        assert_eq!(names.look().askers, [IpAddr::from([10, 0, 0, 3]), [10, 0, 0, 7].into()], "a loopback poller counts as this machine");
        (0..200).for_each(|stranger| (0..3).for_each(|_| names.asked_from([10, 1, 0, stranger].into())));
        assert_eq!(names.look().askers.len(), ADDRESSES);
        assert!(names.news().is_some() && names.news().is_none(), "reported only once");

        let mut nameless = Names::follow(watch::channel(Wanted::default()).1, [10, 0, 0, 7].into(), system_resolver);
        (0..3).for_each(|_| nameless.asked_from([10, 0, 0, 3].into()));
        assert_eq!(nameless.look().askers.len(), 1, "pollers are tracked without names, to compare them with the networks in [access]");
        for (from, watch) in [([10, 0, 0, 3], "http://10.0.0.3:9888/"), ([10, 0, 0, 4], "")] {
            let page = Page { is_tls: false, at: "0.0.0.0:9888".parse().expect("an address") };
            nameless = nameless.with_pages(watch::channel(Some((from.into(), page))).1);
            assert_eq!(nameless.look().watch(), watch, "only a balancer's announcement is accepted");
        }
    }
}
