//! Resolves the stable DNS names that cameras and viewers use to reach the fleet, and records the
//! addresses from which load balancers poll this node. The node compares the two to detect a name
//! that points to the wrong place.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

use hickory_resolver::TokioResolver;
use hickory_resolver::config::{LookupIpStrategy, ResolveHosts};
use mediamtx_config::Network;
use mtxfleet_agent_check::AnnouncedPage;
use mtxfleet_api::metrics::Collector;
use mtxfleet_node::publishing::balancers::{MIN_POLLS, POLL_TIMEOUT};
use mtxfleet_node::stable_names::{Page, Resolution, StableNames};
use mtxfleet_sys::metrics;
use tokio::sync::watch;
use tokio::time::Instant;

/// The lookup interval while every name resolves.
const LOOKUP_INTERVAL: Duration = Duration::from_secs(60);
/// The lookup interval while a name has no address or DNS does not respond.
const RETRY_INTERVAL: Duration = Duration::from_secs(5);
const LOOKUP_TIMEOUT: Duration = Duration::from_secs(5);

/// A balancer is forgotten after this long without a poll. Balancers poll every second or two, so
/// this outlasts a restart.
const POLLER_TIMEOUT: Duration = Duration::from_secs(60);
/// A balancer that has not polled for this long may have given up its address.
const SILENT_AFTER: Duration = Duration::from_secs(5);
/// The maximum number of addresses to keep. A fleet has few balancers, but the agent-check port is
/// unauthenticated.
const MAX_ADDRESSES: usize = 16;

metrics! {
    METRICS;
    gauge NAMES = "mtxfleet_stable_names",
        "Number of DNS names in `balancer.names`, by the result of this node's DNS lookup. \
         Labels: `leads` (`somewhere`: the name has an address; `nowhere`: it has none; \
         `unknown`: no name server has responded yet).";
}

/// The values of `balancer.names` and `balancer.addresses`.
pub type NameConfig = (Vec<String>, Vec<Network>);

/// Resolves the names in the background until it is dropped.
#[derive(Debug)]
pub struct NameMonitor {
    lookups: watch::Receiver<BTreeMap<String, Resolution>>,
    configured: watch::Receiver<NameConfig>,
    /// This machine's advertised address. It stands in for a balancer on the same machine, which
    /// polls from loopback.
    own_address: IpAddr,
    /// The address of the web page on which a balancer shows streams.
    shown: watch::Receiver<Option<AnnouncedPage>>,
    /// For each polling address, the time of its last poll and its number of consecutive polls.
    pollers: BTreeMap<IpAddr, (Instant, u32)>,
    /// The last value that [`Self::take_update`] returned.
    last_update: StableNames,
}

impl NameMonitor {
    /// Starts resolving the names. `resolver` is called for each lookup, so that changes to
    /// `resolv.conf` take effect and no result is cached.
    pub fn follow(
        configured: watch::Receiver<NameConfig>,
        own_address: IpAddr,
        resolver: impl Fn() -> Result<TokioResolver, String> + Send + 'static,
    ) -> Self {
        let unknown = configured
            .borrow()
            .0
            .iter()
            .map(|name| (name.clone(), Resolution::Unknown))
            .collect();
        let (found, lookups) = watch::channel(unknown);
        tokio::spawn(lookup_loop(configured.clone(), resolver, found));

        let shown = watch::channel(None).1;
        Self {
            lookups,
            configured,
            own_address,
            shown,
            pollers: BTreeMap::new(),
            last_update: StableNames::default(),
        }
    }

    /// Adds the web page addresses that balancers announce in their agent checks.
    #[must_use]
    pub fn with_pages(self, shown: watch::Receiver<Option<AnnouncedPage>>) -> Self {
        Self { shown, ..self }
    }

    /// Records an agent check from a load balancer.
    pub fn record_poll(&mut self, address: IpAddr) {
        let now = Instant::now();
        self.pollers
            .retain(|_, (last_poll, _)| now.duration_since(*last_poll) < POLLER_TIMEOUT);
        let address = self.seen_at(address);
        if self.pollers.len() < MAX_ADDRESSES || self.pollers.contains_key(&address) {
            let (last, consecutive) = self.pollers.entry(address).or_insert((now, 0));
            if *consecutive < MIN_POLLS && now.duration_since(*last) >= POLL_TIMEOUT {
                *consecutive = 0;
            }
            *last = now;
            *consecutive = consecutive.saturating_add(1);
        }
    }

    /// Returns the address that identifies a poller. Loopback is replaced by this machine's
    /// address.
    fn seen_at(&self, address: IpAddr) -> IpAddr {
        if address.is_loopback() {
            self.own_address
        } else {
            address.to_canonical()
        }
    }

    /// Returns the current state if it has changed since the last call. Does not block.
    pub fn take_update(&mut self) -> Option<StableNames> {
        let now = self.current();
        if now == self.last_update {
            return None;
        }
        self.last_update.clone_from(&now);
        Some(now)
    }

    fn current(&self) -> StableNames {
        let lookups = self.lookups.borrow().clone();
        let asks = |(address, (last_poll, consecutive)): (&IpAddr, &(Instant, u32))| {
            (*consecutive >= MIN_POLLS && last_poll.elapsed() < POLLER_TIMEOUT).then_some(*address)
        };
        let pollers: Vec<IpAddr> = self.pollers.iter().filter_map(asks).collect();
        let page = self.shown.borrow().and_then(|(from, page)| {
            let from = self.seen_at(from);
            // The page's address was announced without authentication, so accept it only from an
            // address that polls this node like a balancer.
            let at = SocketAddr::new(
                if page.at.ip().is_unspecified() {
                    from
                } else {
                    page.at.ip()
                },
                page.at.port(),
            );
            pollers.contains(&from).then_some(Page { at, ..page })
        });

        let is_silent = |address: &IpAddr| self.pollers[address].0.elapsed() >= SILENT_AFTER;
        StableNames {
            silent: pollers.iter().copied().filter(is_silent).collect(),
            resolved: lookups,
            expected_networks: self.configured.borrow().1.clone(),
            pollers,
            page,
        }
    }

    pub fn collector(&self) -> Collector {
        let lookups = self.lookups.clone();
        Box::new(move || {
            let lookups = lookups.borrow();
            let count = |of: fn(&Resolution) -> bool| {
                lookups.values().filter(|lookups| of(lookups)).count() as f64
            };
            vec![
                NAMES.labelled(
                    &[("leads", "somewhere")],
                    count(|lookups| matches!(lookups, Resolution::To(_))),
                ),
                NAMES.labelled(
                    &[("leads", "nowhere")],
                    count(|lookups| *lookups == Resolution::NotFound),
                ),
                NAMES.labelled(
                    &[("leads", "unknown")],
                    count(|lookups| *lookups == Resolution::Unknown),
                ),
            ]
        })
    }
}

/// Builds a resolver from the system configuration. It ignores `/etc/hosts`, because cameras do not
/// see that file.
///
/// # Errors
/// Fails if the system has no resolver configuration.
pub fn system_resolver() -> Result<TokioResolver, String> {
    let mut builder = TokioResolver::builder_tokio().map_err(|error| error.to_string())?;
    builder.options_mut().ip_strategy = LookupIpStrategy::Ipv4AndIpv6;
    builder.options_mut().use_hosts_file = ResolveHosts::Never;
    builder.build().map_err(|error| error.to_string())
}

async fn lookup_loop(
    mut configured: watch::Receiver<NameConfig>,
    resolver: impl Fn() -> Result<TokioResolver, String>,
    found: watch::Sender<BTreeMap<String, Resolution>>,
) {
    while !found.is_closed() {
        let names = configured.borrow_and_update().0.clone();
        let mut lookups = BTreeMap::new();
        for name in &names {
            let seen = match &resolver() {
                Ok(resolver) => lookup(resolver, name).await,
                Err(error) => unknown(name, error),
            };
            lookups.insert(name.clone(), seen);
        }

        let all_resolve = lookups
            .values()
            .all(|lookups| matches!(lookups, Resolution::To(_)));
        found.send_replace(lookups);

        let pause = if all_resolve {
            LOOKUP_INTERVAL
        } else {
            RETRY_INTERVAL
        };
        tokio::select! {
            () = tokio::time::sleep(pause) => {}
            Ok(()) = configured.changed() => {}
            () = found.closed() => {}
        }
    }
}

async fn lookup(resolver: &TokioResolver, name: &str) -> Resolution {
    // Use a fully qualified name, because cameras do not share this machine's search domains.
    let fqdn = format!("{}.", name.trim_end_matches('.'));
    match tokio::time::timeout(LOOKUP_TIMEOUT, resolver.lookup_ip(fqdn)).await {
        // Sort the addresses, because name servers rotate their order.
        Ok(Ok(found)) => Resolution::To(
            found
                .iter()
                .collect::<BTreeSet<_>>()
                .into_iter()
                .take(MAX_ADDRESSES)
                .collect(),
        ),
        Ok(Err(error)) if error.is_no_records_found() => Resolution::NotFound,
        Ok(Err(error)) => unknown(name, &error),
        Err(_) => unknown(name, "timed out"),
    }
}

fn unknown(name: &str, why: &(impl std::fmt::Display + ?Sized)) -> Resolution {
    tracing::debug!(name, %why, "DNS lookup failed; retrying");
    Resolution::Unknown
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
    use mtxfleet_node::event::Event;
    use mtxfleet_node::test_harness::World;
    use mtxfleet_wire::Role;
    use tokio::net::UdpSocket;

    use super::*;

    /// A mock DNS server. `live.fleet.test` has one address, `old.fleet.test` does not exist, and
    /// all other names get SERVFAIL.
    async fn name_server(socket: Arc<UdpSocket>) {
        let mut question = [0; 1_500];
        while let Ok((length, from)) = socket.recv_from(&mut question).await {
            let mut message = Message::from_vec(&question[..length])
                .expect("a question")
                .into_response();
            let query = message.queries[0].clone();
            match (query.name().to_string().as_str(), query.query_type()) {
                ("live.fleet.test.", RecordType::A) => {
                    message.add_answers([Record::from_rdata(
                        query.name().clone(),
                        60,
                        RData::A(A::new(10, 0, 0, 3)),
                    )]);
                }
                ("live.fleet.test.", _) => {}
                ("old.fleet.test.", _) => message.metadata.response_code = ResponseCode::NXDomain,
                _ => message.metadata.response_code = ResponseCode::ServFail,
            }

            socket
                .send_to(&message.to_vec().expect("an answer"), from)
                .await
                .expect("sent");
        }
    }

    fn at(server: SocketAddr) -> Result<TokioResolver, String> {
        let mut connection = ConnectionConfig::udp();
        connection.port = server.port();
        let server = NameServerConfig::new(server.ip(), true, vec![connection]);
        let config = ResolverConfig::from_parts(None, vec![], vec![server]);
        let mut builder =
            TokioResolver::builder_with_config(config, TokioRuntimeProvider::default());
        builder.options_mut().ip_strategy = LookupIpStrategy::Ipv4AndIpv6;
        builder.options_mut().attempts = 1;
        builder.build().map_err(|error| error.to_string())
    }

    #[tokio::test]
    async fn lookups_distinguish_resolved_missing_and_failed_names() {
        let socket = Arc::new(UdpSocket::bind("127.0.0.1:0").await.expect("a port"));
        let server = socket.local_addr().expect("bound");
        let serving = tokio::spawn(name_server(socket));
        let names = ["live.fleet.test", "old.fleet.test", "other.fleet.test"].map(str::to_owned);
        let mut names = NameMonitor::follow(
            watch::channel((names.into(), Vec::new())).1,
            [10, 0, 0, 7].into(),
            move || at(server),
        );
        let first = names.current();
        assert!(
            first
                .resolved
                .values()
                .all(|lookups| *lookups == Resolution::Unknown)
                && first.resolved.len() == 3,
            "{first:?}"
        );

        let changed = tokio::time::timeout(Duration::from_secs(20), names.lookups.changed());
        changed.await.expect("in time").expect("it is followed");
        let lookups: Vec<Resolution> = names.current().resolved.into_values().collect();
        assert_eq!(
            lookups,
            [
                Resolution::To(vec![[10, 0, 0, 3].into()]),
                Resolution::NotFound,
                Resolution::Unknown
            ]
        );

        let mut world = World::serving(Role::Distribution);
        world.apply(Event::Names(names.take_update().expect("it is new")));
        (0..20).for_each(|_| drop(world.after(1_000).apply(Event::Tick)));
        let problems = world.node.health_view(world.now, "fleet").problems;
        let unresolved = problems
            .iter()
            .find(|problem| problem.problem == "name_astray")
            .expect("one name does not resolve");
        assert_eq!(
            unresolved
                .concerns
                .iter()
                .map(ToString::to_string)
                .collect::<Vec<_>>(),
            ["old.fleet.test (the name does not resolve)"]
        );

        let shown: Vec<f64> = names.collector()()
            .iter()
            .map(|sample| sample.value)
            .collect();
        assert_eq!(shown, [1.0; 3]);

        serving.abort();

        for (index, poller) in [[10, 0, 0, 3], [127, 0, 0, 1]].into_iter().enumerate() {
            names.record_poll(poller.into());
            assert_eq!(
                names.current().pollers.len(),
                index,
                "a single connection is not a balancer"
            );
            (0..2).for_each(|_| names.record_poll(poller.into()));
        }

        assert_eq!(
            names.current().pollers,
            [IpAddr::from([10, 0, 0, 3]), [10, 0, 0, 7].into()],
            "a loopback poller counts as this machine"
        );

        (0..200).for_each(|host| (0..3).for_each(|_| names.record_poll([10, 1, 0, host].into())));
        assert_eq!(names.current().pollers.len(), MAX_ADDRESSES);
        assert!(
            names.take_update().is_some() && names.take_update().is_none(),
            "reported only once"
        );

        let mut nameless = NameMonitor::follow(
            watch::channel(NameConfig::default()).1,
            [10, 0, 0, 7].into(),
            system_resolver,
        );
        (0..3).for_each(|_| nameless.record_poll([10, 0, 0, 3].into()));
        assert_eq!(
            nameless.current().pollers.len(),
            1,
            "pollers are tracked without names, to compare them with the networks in [access]"
        );
        let stopped = (Instant::now() - SILENT_AFTER, MIN_POLLS);
        nameless.pollers.insert([10, 0, 0, 5].into(), stopped);
        assert_eq!(nameless.current().silent, [IpAddr::from([10, 0, 0, 5])]);

        for (from, watch) in [
            ([10, 0, 0, 3], "http://10.0.0.3:9888/"),
            ([10, 0, 0, 4], ""),
        ] {
            let page = Page {
                is_tls: false,
                at: "0.0.0.0:9888".parse().expect("an address"),
            };
            nameless = nameless.with_pages(watch::channel(Some((from.into(), page))).1);
            assert_eq!(
                nameless.current().watch(),
                watch,
                "only a balancer's announcement is accepted"
            );
        }
    }
}
