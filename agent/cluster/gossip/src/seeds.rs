//! Contacts seed nodes in order to join the fleet. Seed addresses come from the configuration, DNS,
//! the registry and the floating address.
//!
//! chitchat's built-in seeds are resolved before it starts. This module instead resolves names in
//! the background and refreshes them periodically, so that startup never waits for DNS.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use chitchat::ChitchatHandle;
use hickory_resolver::TokioResolver;
use hickory_resolver::config::LookupIpStrategy;
use hickory_resolver::proto::rr::RData;
use tokio::sync::watch;
use tokio::time::Instant;

use super::counters::GossipCounters;

/// The timeout for resolving one name. A name that times out is retried at the next refresh.
const LOOKUP_TIMEOUT: Duration = Duration::from_secs(5);
/// The maximum number of seed addresses kept, which bounds the cost of a huge DNS response.
const MAX_ADDRESSES: usize = 1_024;
/// The number of seeds contacted per round while no peer is known.
const SEEDS_PER_ROUND: usize = 3;
/// Once peers are known, the number of gossip rounds between contacts with a seed that is not a
/// live peer. These contacts merge a fleet that started as two separate groups.
const ROUNDS_BETWEEN_SEEDS: u32 = 10;

/// One entry of `gossip.seeds`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Seed {
    Address(SocketAddr),
    /// A host name, which is resolved to A and AAAA records, and a port.
    Host(String, u16),
    /// An SRV name (RFC 2782), such as `_gossip._udp.fleet.example`. The records supply the ports.
    Service(String),
}

impl std::str::FromStr for Seed {
    type Err = InvalidSeed;

    fn from_str(text: &str) -> Result<Self, InvalidSeed> {
        let text = text.trim();
        if let Ok(address) = text.parse() {
            return Ok(Self::Address(address));
        }

        let invalid = || InvalidSeed(text.to_owned());
        let is_name = |name: &str| {
            let fits = |c: char| c.is_ascii_alphanumeric() || "-_.".contains(c);
            !name.is_empty() && name.len() < 254 && name.chars().all(fits)
        };
        if text.starts_with('_') {
            // The SRV records supply the port, so a port in the entry is ignored.
            let name = text.split_once(':').map_or(text, |(name, _)| name);
            return if is_name(name) {
                Ok(Self::Service(name.to_owned()))
            } else {
                Err(invalid())
            };
        }

        let (name, port) = text.rsplit_once(':').ok_or_else(invalid)?;
        let port = port
            .parse()
            .ok()
            .filter(|&port| port > 0)
            .ok_or_else(invalid)?;
        if is_name(name) {
            Ok(Self::Host(name.to_owned(), port))
        } else {
            Err(invalid())
        }
    }
}

#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error(
    "seed {0:?} is not valid: write host:port, such as 10.0.0.5:7946 or seeds.example:7946, or \
     an SRV name, such as _gossip._udp.fleet.example"
)]
pub struct InvalidSeed(pub String);

/// Where the agent finds seeds while it runs.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum SeedSource {
    Registry,
    FloatingAddress,
}

/// The newest seeds from each source. Clones share them.
#[derive(Debug, Clone, Default)]
pub struct FoundSeeds(watch::Sender<BTreeMap<SeedSource, Vec<SocketAddr>>>);

impl FoundSeeds {
    pub fn replace(&self, source: SeedSource, mut seeds: Vec<SocketAddr>) {
        seeds.truncate(MAX_ADDRESSES);
        self.0.send_modify(|all| _ = all.insert(source, seeds));
    }
}

/// The task that contacts seeds until gossip stops.
pub struct Seeder {
    pub seeds: Vec<Seed>,
    pub found: FoundSeeds,
    /// This node's advertised address, which is never used as a seed.
    pub me: SocketAddr,
    pub round: Duration,
    pub refresh: Duration,
    pub counters: Arc<GossipCounters>,
}

impl Seeder {
    pub async fn run(self, handle: Arc<ChitchatHandle>) {
        let (looked_up, names) = watch::channel(BTreeSet::new());
        tokio::join!(
            self.refresh_names(looked_up),
            self.contact_seeds(&handle, names)
        );
    }

    async fn contact_seeds(
        &self,
        handle: &ChitchatHandle,
        names: watch::Receiver<BTreeSet<SocketAddr>>,
    ) {
        let mut last = None;
        loop {
            let live: BTreeSet<SocketAddr> = handle
                .with_chitchat(|chitchat| {
                    let me = chitchat.self_chitchat_id();
                    chitchat
                        .live_nodes()
                        .filter(|id| *id != me)
                        .map(|id| id.gossip_advertise_addr)
                        .collect()
                })
                .await;
            let (how_many, pause) = if live.is_empty() {
                (SEEDS_PER_ROUND, self.round)
            } else {
                (1, self.round * ROUNDS_BETWEEN_SEEDS)
            };
            let mut candidates = self.fixed();

            candidates.extend(names.borrow().iter());
            candidates.extend(self.found.0.borrow().values().flatten());
            candidates.retain(|seed| {
                *seed != self.me
                    && seed.is_ipv4() == self.me.is_ipv4()
                    && seed.port() != 0
                    && !live.contains(seed)
            });

            for seed in next_in_turn(&candidates, last, how_many) {
                last = Some(seed);
                if handle.gossip(seed).is_err() {
                    return;
                }
            }
            tokio::time::sleep(pause).await;
        }
    }

    fn fixed(&self) -> BTreeSet<SocketAddr> {
        let address = |seed: &Seed| {
            if let Seed::Address(address) = seed {
                Some(*address)
            } else {
                None
            }
        };
        self.seeds.iter().filter_map(address).collect()
    }

    async fn refresh_names(&self, found: watch::Sender<BTreeSet<SocketAddr>>) {
        if self
            .seeds
            .iter()
            .all(|seed| matches!(seed, Seed::Address(_)))
        {
            return;
        }

        loop {
            let begun = Instant::now();
            // Create a new resolver each time, so that changes to resolv.conf take effect.
            let resolver =
                resolver().inspect_err(|error| self.failed(&"the system's resolver", error));

            // While DNS is down, keep the previous addresses.
            if let Ok(resolver) = resolver
                && let Some(addresses) = self.look_up_all(&resolver).await
            {
                found.send_replace(addresses.into_iter().take(MAX_ADDRESSES).collect());
            }

            let is_empty = found.borrow().is_empty();
            let pause = if is_empty {
                self.refresh.min(LOOKUP_TIMEOUT)
            } else {
                self.refresh
            };
            tokio::time::sleep_until(begun + pause.max(Duration::from_secs(1))).await;
        }
    }

    /// Resolves all names among the seeds. Returns `None` if every lookup failed.
    async fn look_up_all(&self, resolver: &TokioResolver) -> Option<BTreeSet<SocketAddr>> {
        let mut addresses: Option<BTreeSet<SocketAddr>> = None;
        for seed in self
            .seeds
            .iter()
            .filter(|seed| !matches!(seed, Seed::Address(_)))
        {
            match tokio::time::timeout(LOOKUP_TIMEOUT, look_up(resolver, seed)).await {
                Ok(Ok(some)) => addresses.get_or_insert_default().extend(some),
                Ok(Err(error)) => self.failed(seed, &error),
                Err(_) => self.failed(seed, "timed out"),
            }
        }

        addresses
    }

    fn failed(&self, seed: &dyn std::fmt::Debug, why: &str) {
        self.counters.metrics().seed_lookup_failures += 1;
        tracing::debug!(?seed, %why, "cannot resolve a seed; will retry");
    }
}

/// Returns the next `how_many` candidates after `last`, wrapping around at the end.
fn next_in_turn(
    candidates: &BTreeSet<SocketAddr>,
    last: Option<SocketAddr>,
    how_many: usize,
) -> Vec<SocketAddr> {
    let is_after = |seed: &&SocketAddr| last.is_none_or(|last| **seed > last);
    let after = candidates.iter().filter(is_after);
    let before = candidates.iter().filter(|seed| !is_after(seed));
    after.chain(before).take(how_many).copied().collect()
}

fn resolver() -> Result<TokioResolver, String> {
    let mut builder = TokioResolver::builder_tokio().map_err(|error| error.to_string())?;
    builder.options_mut().ip_strategy = LookupIpStrategy::Ipv4AndIpv6;
    builder.build().map_err(|error| error.to_string())
}

async fn look_up(resolver: &TokioResolver, seed: &Seed) -> Result<Vec<SocketAddr>, String> {
    match seed {
        Seed::Address(address) => Ok(vec![*address]),
        Seed::Host(name, port) => {
            let found = resolver
                .lookup_ip(name.as_str())
                .await
                .map_err(|error| error.to_string())?;
            Ok(found.iter().map(|ip| SocketAddr::new(ip, *port)).collect())
        }
        Seed::Service(name) => {
            let found = resolver
                .srv_lookup(name.as_str())
                .await
                .map_err(|error| error.to_string())?;
            let mut addresses = Vec::new();
            for record in found.answers() {
                let RData::SRV(service) = &record.data else {
                    continue;
                };

                // A target that fails to resolve must not hide the others.
                let Ok(target) = resolver.lookup_ip(service.target.clone()).await else {
                    continue;
                };

                addresses.extend(target.iter().map(|ip| SocketAddr::new(ip, service.port)));
                if addresses.len() >= MAX_ADDRESSES {
                    break;
                }
            }

            Ok(addresses)
        }
    }
}

#[cfg(test)]
mod tests {
    use hickory_resolver::config::{ConnectionConfig, NameServerConfig, ResolverConfig};
    use hickory_resolver::net::runtime::TokioRuntimeProvider;
    use hickory_resolver::proto::op::{Message, ResponseCode};
    use hickory_resolver::proto::rr::rdata::{A, AAAA, SRV};
    use hickory_resolver::proto::rr::{Name, Record, RecordType};
    use tokio::net::UdpSocket;

    use super::*;

    /// Runs a mock DNS server with one SRV name that has three targets, one of which does not
    /// resolve.
    async fn name_server(socket: UdpSocket) {
        let mut question = [0; 1_500];
        loop {
            let (length, from) = socket.recv_from(&mut question).await.unwrap();
            let mut message = Message::from_vec(&question[..length])
                .unwrap()
                .into_response();
            let query = message.queries[0].clone();
            let name = query.name().to_string();
            let service = |target: &str, port| {
                RData::SRV(SRV::new(0, 0, port, Name::from_ascii(target).unwrap()))
            };
            let answers = match (name.as_str(), query.query_type()) {
                ("_gossip._udp.fleet.test.", RecordType::SRV) => {
                    vec![
                        service("a.fleet.test.", 7001),
                        service("gone.fleet.test.", 7002),
                        service("b.fleet.test.", 7003),
                    ]
                }
                ("a.fleet.test.", RecordType::A) => {
                    vec![RData::A(A::new(10, 0, 0, 1)), RData::A(A::new(10, 0, 0, 2))]
                }
                ("b.fleet.test.", RecordType::AAAA) => {
                    vec![RData::AAAA(AAAA::new(0x2001, 0xdb8, 0, 0, 0, 0, 0, 1))]
                }
                ("a.fleet.test." | "b.fleet.test.", _) => vec![],
                _ => {
                    message.metadata.response_code = ResponseCode::NXDomain;
                    vec![]
                }
            };

            message.add_answers(
                answers
                    .into_iter()
                    .map(|data| Record::from_rdata(query.name().clone(), 60, data)),
            );
            socket
                .send_to(&message.to_vec().unwrap(), from)
                .await
                .unwrap();
        }
    }

    fn resolver_for(socket: &UdpSocket) -> TokioResolver {
        let mut connection = ConnectionConfig::udp();
        connection.port = socket.local_addr().unwrap().port();
        let server = NameServerConfig::new([127, 0, 0, 1].into(), true, vec![connection]);
        let config = ResolverConfig::from_parts(None, vec![], vec![server]);
        let mut builder =
            TokioResolver::builder_with_config(config, TokioRuntimeProvider::default());
        builder.options_mut().ip_strategy = LookupIpStrategy::Ipv4AndIpv6;
        builder.build().unwrap()
    }

    #[tokio::test]
    async fn literal_address_does_not_mask_failed_lookups() {
        let socket = UdpSocket::bind("127.0.0.1:0").await.unwrap();
        let resolver = resolver_for(&socket);
        let seeder = Seeder {
            seeds: ["127.0.0.1:7946", "nobody.fleet.test.:7946"]
                .map(|seed| seed.parse().unwrap())
                .into(),
            found: FoundSeeds::default(),
            me: socket.local_addr().unwrap(),
            round: Duration::from_secs(1),
            refresh: Duration::from_secs(1),
            counters: Arc::default(),
        };

        tokio::select! {
            found = seeder.look_up_all(&resolver) => assert_eq!(found, None),
            () = name_server(socket) => unreachable!("the mock server never returns"),
        }
    }

    #[tokio::test]
    async fn names_resolve_to_ipv4_and_ipv6_with_srv_ports() {
        let socket = UdpSocket::bind("127.0.0.1:0").await.unwrap();
        let resolver = resolver_for(&socket);
        let look_up = async |seed: &str| {
            let found = look_up(&resolver, &seed.parse().unwrap()).await;
            found.map(|found| found.into_iter().collect::<BTreeSet<_>>())
        };
        let addresses = |all: &[&str]| {
            all.iter()
                .map(|address| address.parse().unwrap())
                .collect::<BTreeSet<_>>()
        };
        let questions = async {
            assert_eq!(
                look_up("_gossip._udp.fleet.test.").await,
                Ok(addresses(&[
                    "10.0.0.1:7001",
                    "10.0.0.2:7001",
                    "[2001:db8::1]:7003"
                ]))
            );
            assert_eq!(
                look_up("a.fleet.test.:7946").await,
                Ok(addresses(&["10.0.0.1:7946", "10.0.0.2:7946"]))
            );
            assert_eq!(
                look_up("b.fleet.test.:7946").await,
                Ok(addresses(&["[2001:db8::1]:7946"]))
            );
            assert!(look_up("nobody.fleet.test.:7946").await.is_err());
        };

        tokio::select! {
            () = questions => {}
            () = name_server(socket) => unreachable!("the mock server never returns"),
            () = tokio::time::sleep(Duration::from_secs(60)) => panic!("the lookups timed out"),
        }
    }

    #[test]
    fn entries_are_addresses_hosts_or_services() {
        assert_eq!(
            "127.0.0.1:7946".parse(),
            Ok(Seed::Address(([127, 0, 0, 1], 7946).into()))
        );
        assert!(matches!(
            "[::1]:7946".parse(),
            Ok(Seed::Address(SocketAddr::V6(_)))
        ));
        assert_eq!(
            "seeds.example:7946".parse(),
            Ok(Seed::Host("seeds.example".into(), 7946))
        );
        assert_eq!(
            "_gossip._udp.example".parse(),
            Ok(Seed::Service("_gossip._udp.example".into()))
        );

        for bad in [
            "",
            "seeds.example",
            "seeds.example:0",
            "seeds.example:70000",
            "a b:1",
            ":7946",
            "10.0.0.5",
        ] {
            assert_eq!(bad.parse::<Seed>(), Err(InvalidSeed(bad.into())), "{bad:?}");
        }
    }

    #[test]
    fn seeds_are_chosen_round_robin() {
        let seed = |port: u16| SocketAddr::from(([127, 0, 0, 1], port));
        let all: BTreeSet<_> = [1, 2, 3, 4, 5].map(seed).into();
        assert_eq!(next_in_turn(&all, None, 3), [1, 2, 3].map(seed));
        assert_eq!(next_in_turn(&all, Some(seed(3)), 3), [4, 5, 1].map(seed));
        assert_eq!(next_in_turn(&all, Some(seed(5)), 2), [1, 2].map(seed));
        assert_eq!(next_in_turn(&[seed(9)].into(), Some(seed(9)), 3), [seed(9)]);
        assert_eq!(next_in_turn(&BTreeSet::new(), None, 3), []);
    }
}
