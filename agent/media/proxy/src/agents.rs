//! Asks the agents, one after the other, for the fleet.

use std::collections::{BTreeSet, HashMap};
use std::net::SocketAddr;
use std::time::Duration;

use mtxfleet_wire::{FleetView, NodeFacts, NodeId, StreamName, StreamView};
use serde::de::DeserializeOwned;
use tokio::net::lookup_host;
use tokio::task::JoinSet;
use tokio::time::timeout;

use crate::fleet::Fleet;

/// An agent that does not answer holds the others up for so long, and so does DNS.
const TIMEOUT: Duration = Duration::from_secs(1);

/// Of so many questions one goes to an agent that did not answer its last.
const TRY_SILENT: u32 = 20;

#[derive(Debug)]
pub struct Agents {
    client: reqwest::Client,
    /// Those that were named: asked as long as they are there, since all others may have new addresses.
    named: Vec<String>,
    /// For those alone: the others are only said to be agents.
    token: Option<String>,
    /// Who was asked last.
    last: String,
    asked: u32,
    /// Those that did not answer when they were asked last: an agent may listen on loopback only.
    silent: BTreeSet<String>,
    /// Nodes that say a name instead of an address.
    addresses: HashMap<String, SocketAddr>,
}

pub fn client() -> reqwest::ClientBuilder {
    let client = reqwest::Client::builder().no_proxy().pool_idle_timeout(mtxfleet_wire::KEPT_FOR);
    // The time to connect is shared out among a name's addresses: the first may be of a machine that is gone.
    client.connect_timeout(TIMEOUT / 2).timeout(TIMEOUT)
}

impl Agents {
    pub fn new(named: &[String], token: Option<String>) -> Result<Self, reqwest::Error> {
        let client = client().build()?;
        let named = named.iter().map(|url| url.trim_end_matches('/').to_owned()).collect();
        Ok(Self {
            client,
            named,
            token,
            last: String::new(),
            asked: 0,
            silent: BTreeSet::new(),
            addresses: HashMap::new(),
        })
    }

    /// Asks the next one: each in its turn, since one may be cut off from the others and not know it.
    pub async fn ask(&mut self, known: &Fleet) -> Result<FleetView, reqwest::Error> {
        self.last = self.next(known);
        let view = self.fleet().await;
        if view.is_ok() {
            self.silent.remove(&self.last);
        } else {
            self.silent.insert(self.last.clone());
        }
        view
    }

    /// Who was asked last, and whether it was named.
    pub fn last(&self) -> (&str, bool) {
        (&self.last, self.named.contains(&self.last))
    }

    fn next(&mut self, known: &Fleet) -> String {
        self.asked = self.asked.wrapping_add(1);
        // Each once: those that are known from before may be of another fleet.
        if let Some(url) = self.named.get(self.asked.wrapping_sub(1) as usize) {
            return url.clone();
        }
        let mut all: BTreeSet<&String> = known.agents().chain(&self.named).collect();
        if all.iter().all(|url| self.silent.contains(*url)) {
            // Nobody is left to say that one who was away is back.
            all.extend(known.nodes.values().map(|node| &node.agent));
        }
        let (silent, answering): (Vec<&String>, Vec<&String>) = all.iter().partition(|url| self.silent.contains(**url));
        if !answering.is_empty() && !silent.is_empty() && self.asked.is_multiple_of(TRY_SILENT) {
            return silent[(self.asked / TRY_SILENT) as usize % silent.len()].clone();
        }
        let from = if answering.is_empty() { silent } else { answering };
        let next = from.iter().find(|url| ***url > self.last).or_else(|| from.first());
        next.map(|url| (*url).clone()).unwrap_or_default()
    }

    /// What viewers of these nodes play over HLS, as whoever was asked last knows it.
    pub async fn played_at(&self, nodes: &BTreeSet<&NodeId>) -> Result<BTreeSet<StreamName>, reqwest::Error> {
        let streams: Vec<StreamView> = self.get("/v1/streams").await?;
        let played = streams.into_iter().filter(|view| view.stream.hls && nodes.contains(&view.node));
        Ok(played.map(|view| view.stream.name).collect())
    }

    async fn get<T: DeserializeOwned>(&self, path: &str) -> Result<T, reqwest::Error> {
        let request = self.client.get(format!("{}{path}", self.last));
        let request = match self.token.as_ref().filter(|_| self.last().1) {
            Some(token) => request.bearer_auth(token),
            None => request,
        };
        request.send().await?.error_for_status()?.json().await
    }

    async fn fleet(&mut self) -> Result<FleetView, reqwest::Error> {
        let mut view: FleetView = self.get("/v1/fleet").await?;
        // HAProxy is given addresses: it would look a name up at its start only. What has none stays as it is.
        let has_name = |facts: &&mut NodeFacts| facts.rtsp.parse::<SocketAddr>().is_err();
        let facts = view.members.iter_mut().filter_map(|member| member.facts.as_mut());
        let named: Vec<&mut NodeFacts> = facts.filter(has_name).collect();
        let look_up = |name: String| async move { lookup_host(name).await.ok()?.next() };
        self.addresses.extend(look_up_all(named.iter().map(|facts| facts.rtsp.clone()), look_up).await);
        for facts in named {
            if let Some(address) = self.addresses.get(&facts.rtsp) {
                facts.rtsp = address.to_string();
            }
        }
        Ok(view)
    }
}

/// What these names lead to, as far as that is known in time.
async fn look_up_all<F: Future<Output = Option<SocketAddr>> + Send + 'static>(
    names: impl Iterator<Item = String>,
    look_up: impl Fn(String) -> F,
) -> Vec<(String, SocketAddr)> {
    let in_time = |name: String| {
        let looking_up = timeout(TIMEOUT, look_up(name.clone()));
        async move { Some((name, looking_up.await.ok()??)) }
    };
    names.map(in_time).collect::<JoinSet<_>>().join_all().await.into_iter().flatten().collect()
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use mtxfleet_wire::{Liveness, Mono, NodeState};
    use tokio::io::AsyncReadExt as _;
    use tokio::net::{TcpListener, TcpSocket, TcpStream};
    use tokio::sync::Barrier;

    use super::*;
    use crate::fixtures::{member, view};

    #[tokio::test]
    async fn the_token_is_shown_to_agents_that_were_named_and_to_no_other() {
        _ = rustls::crypto::ring::default_provider().install_default();
        let bind = async || TcpListener::bind("127.0.0.1:0").await.unwrap();
        let (named, heard) = (bind().await, bind().await);
        let url = |listener: &TcpListener| format!("http://{}", listener.local_addr().unwrap());
        let mut agents = Agents::new(&[url(&named) + "/"], Some("secret".to_owned())).unwrap();
        for (listener, shown) in [(named, true), (heard, false)] {
            agents.last = url(&listener);
            let asked = async {
                let mut request = [0; 4096];
                let length = listener.accept().await.unwrap().0.read(&mut request).await.unwrap();
                String::from_utf8_lossy(&request[..length]).to_lowercase()
            };
            let (_, request) = tokio::join!(agents.fleet(), asked);
            assert_eq!(request.contains("authorization: bearer secret"), shown, "{request}");
        }
    }

    #[tokio::test]
    async fn a_name_leads_past_the_address_of_a_machine_that_is_gone() {
        _ = rustls::crypto::ring::default_provider().install_default();
        let lives = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let port = lives.local_addr().unwrap().port();
        let gone = SocketAddr::from(([127, 0, 0, 2], port));
        let socket = TcpSocket::new_v4().unwrap();
        socket.bind(gone).unwrap();
        let _listens = socket.listen(0).unwrap();
        // It answers nobody any more once nobody else can wait there.
        let mut waiting = Vec::new();
        while let Ok(connected) = timeout(TIMEOUT / 5, TcpStream::connect(gone)).await {
            waiting.push(connected.unwrap());
        }

        let mut agents = Agents::new(&[], None).unwrap();
        let addresses = [gone, lives.local_addr().unwrap()];
        agents.client = client().resolve_to_addrs("agents.example", &addresses).build().unwrap();
        agents.last = format!("http://agents.example:{port}");
        // A busy machine may need more than one question.
        let asks = async { while agents.fleet().await.is_err() {} };
        tokio::select! {
            () = asks => panic!("nobody answers there"),
            heard = timeout(30 * TIMEOUT, lives.accept()) => drop(heard.unwrap().unwrap()),
        }
    }

    #[tokio::test]
    async fn slow_names_do_not_wait_for_each_other() {
        let (names, address) = (["a", "b", "c"].map(str::to_owned), SocketAddr::from(([10, 0, 0, 7], 8554)));
        // None is known before all were asked for.
        let all = Arc::new(Barrier::new(names.len()));
        let look_up = |_| {
            let all = Arc::clone(&all);
            async move {
                all.wait().await;
                Some(address)
            }
        };
        assert_eq!(look_up_all(names.into_iter(), look_up).await.len(), 3);
    }

    #[test]
    fn those_that_were_named_are_asked_first() {
        _ = rustls::crypto::ring::default_provider().install_default();
        let mut known = Fleet::example();
        known.nodes.values_mut().for_each(|node| node.agent = "http://10.0.0.1".to_owned());
        let mut agents = Agents::new(&["http://a", "http://b"].map(str::to_owned), None).unwrap();
        let asked = [(); 3].map(|()| {
            agents.last = agents.next(&known);
            agents.last.clone()
        });
        assert_eq!(asked, ["http://a", "http://b", "http://10.0.0.1"]);
    }

    #[test]
    fn agents_take_turns_and_silent_ones_hold_nobody_up() {
        _ = rustls::crypto::ring::default_provider().install_default();
        let named = ["http://a", "http://b", "http://c"].map(str::to_owned);
        let mut agents = Agents::new(&named, None).unwrap();
        let mut next = |silent: &[&str]| {
            agents.silent = silent.iter().map(|url| (*url).to_owned()).collect();
            agents.last = agents.next(&Fleet::default());
            agents.last.clone()
        };
        assert_eq!([next(&[]), next(&[]), next(&[]), next(&[])], ["http://a", "http://b", "http://c", "http://a"]);
        let asked: Vec<String> = (0..TRY_SILENT).map(|_| next(&["http://b", "http://c"])).collect();
        assert_eq!(asked.iter().filter(|url| *url == "http://a").count() as u32, TRY_SILENT - 1);
        assert_ne!(next(&["http://a", "http://b", "http://c"]), "", "somebody is asked");
    }

    /// Who is asked in so many turns of the silent, where these are.
    fn asked(named: &[&str], known: &Fleet, silent: &[&str], turns: u32) -> BTreeSet<String> {
        _ = rustls::crypto::ring::default_provider().install_default();
        let mut agents = Agents::new(&Vec::from_iter(named.iter().map(ToString::to_string)), None).unwrap();
        (agents.asked, agents.silent) = (TRY_SILENT, silent.iter().map(ToString::to_string).collect());
        let next = |_| {
            agents.last = agents.next(known);
            agents.last.clone()
        };
        (0..turns * TRY_SILENT).map(next).collect()
    }

    #[test]
    fn an_agent_that_was_silent_once_is_asked_again_beside_one_that_is_gone_for_good() {
        let named = ["http://a", "http://b", "http://c"];
        assert_eq!(asked(&named, &Fleet::default(), &named[..2], 2).len(), 3);
    }

    #[test]
    fn agents_that_were_away_are_asked_when_no_other_answers() {
        let mut known = Fleet::default();
        let members = vec![member(1, Liveness::Alive, NodeState::Active), member(2, Liveness::Dead, NodeState::Active)];
        known.hear(Mono::default(), &view(members));
        known.nodes.iter_mut().for_each(|(id, node)| node.agent = format!("http://{id}"));
        assert!(!asked(&["http://gone"], &known, &["http://gone"], 2).contains("http://dist-2"));
        assert!(asked(&["http://gone"], &known, &["http://gone", "http://dist-1"], 1).contains("http://dist-2"));
    }
}
