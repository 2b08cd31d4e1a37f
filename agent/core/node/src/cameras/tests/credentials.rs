//! Tests with a video recorder whose cameras share one account, which it locks after a few wrong
//! passwords.

use super::*;

fn credentials(password: &str) -> String {
    format!("user = \"viewer\"\npassword = \"{password}\"")
}

impl Site {
    /// Creates a node in service whose cameras accept only this password.
    fn with_password(password: &'static str) -> Self {
        let mut site = Self {
            password: Some(password),
            ..Self::in_service(&credentials(password))
        };
        site.advance(5);
        site
    }

    /// Simulates an agent restart during which the inventory's password changed to `listed`.
    fn with_a_new_agent(password: &'static str, listed: &str) -> Self {
        let Self { paths, hashes, .. } = Self::with_password(password);
        let mut site = Self {
            password: Some(password),
            paths,
            hashes,
            ..Self::new(&credentials(listed))
        };
        site.advance(3);
        site.compare();
        site.load_inventory();
        site
    }

    fn list_with(&mut self, password: &str) {
        self.inventory = inventory(&NAMES, &credentials(password));
        for peer in self.peers.values_mut() {
            peer.cameras
                .iter_mut()
                .for_each(|cameras| cameras.inventory = Some(self.inventory.hash.clone()));
        }
        self.load_inventory();
    }

    /// Disconnects all cameras and lets them respond again immediately.
    fn restart_cameras(&mut self) {
        self.silent.clone_from(&self.paths);
        self.world.after(1000);
        let sample = self.sample();
        self.silent.clear();
        self.apply(Event::Server(Ok(sample)));
    }

    fn pulled_with(&self) -> BTreeSet<&str> {
        let orders = self
            .world
            .node
            .cameras
            .desired_pulls
            .as_ref()
            .expect("given");
        orders
            .pull
            .iter()
            .filter_map(|camera| Some(camera.credentials()?.password.as_str()))
            .collect()
    }
}

#[test]
fn rejected_credentials_are_retried_on_one_camera_only() {
    let mut site = Site::in_service("user = \"viewer\"\npassword = \"wrong\"");
    assert!(site.paths.len() > 2, "{:?}", site.paths);
    site.advance(5);
    site.silent = site.paths.clone();
    site.fault = CameraFault::Password;
    site.advance(30);
    site.effects.clear();
    site.advance(600);

    let asked = site
        .effects
        .iter()
        .filter(|effect| matches!(effect, Effect::ProbeCamera { .. }))
        .count();
    assert!(
        (1..=2).contains(&asked),
        "a recorder locks the account after five failed attempts: {asked}"
    );
    assert!(
        site.paths.is_empty(),
        "MediaMTX must not retry either: {:?}",
        site.paths
    );

    // The recorder now accepts the password, except on one channel that the user may not read.
    let forbidden = site.silent.pop_first().expect("some");
    let others = std::mem::replace(&mut site.silent, [forbidden].into());
    site.advance(2200);
    assert_eq!(site.paths, others);
}

#[test]
fn forbidden_channels_do_not_block_other_channels() {
    for forbidden in [1, 2, 5] {
        let mut site = Site {
            password: Some("right"),
            ..Site::new(&credentials("right"))
        };
        site.peers.clear();

        let all = site.mine();
        site.forbidden = all.iter().take(forbidden).cloned().collect();
        let others = &all - &site.forbidden;
        let deliver = |site: &Site| {
            site.paths
                .difference(&site.forbidden)
                .cloned()
                .collect::<BTreeSet<_>>()
        };
        site.load_inventory();
        site.compare();
        site.advance(10);

        assert_eq!(deliver(&site), others, "with {forbidden}");
        site.advance(20);
        let why = site.world.node.cameras.report().why;
        assert_eq!(
            why,
            site.forbidden
                .iter()
                .map(|stream| (stream.clone(), CameraFault::Forbidden))
                .collect()
        );

        // The recorder is down for a long time. When it returns, the forbidden channels respond
        // first.
        site.silent = others.clone();
        site.fault = CameraFault::Unreachable;
        site.advance(400);
        site.silent.clear();
        site.advance(2);
        assert_eq!(deliver(&site), others, "with {forbidden}");
    }
}

#[test]
fn wrong_password_is_tried_twice_then_at_most_once_a_minute() {
    let wrong = |password: &str| format!("user = \"viewer\"\npassword = \"{password}\"");
    let mut site = Site::new(&wrong("wrong"));
    site.silent = NAMES.map(name).into();
    site.fault = CameraFault::Password;
    site.load_inventory();
    site.compare();

    let count_probes = |site: &mut Site| {
        site.effects.clear();
        site.advance(60);
        assert!(
            site.paths.is_empty(),
            "MediaMTX would retry every 5 s for each of {:?}",
            site.paths
        );

        site.effects
            .iter()
            .filter(|effect| matches!(effect, Effect::ProbeCamera { .. }))
            .count()
    };

    assert_eq!(
        count_probes(&mut site),
        2,
        "the first channel may be forbidden for this user"
    );

    site.inventory = inventory(&NAMES, &wrong("wrong, too"));
    site.load_inventory();
    assert_eq!(count_probes(&mut site), 1, "only one further attempt");

    site.silent.clear();
    site.inventory = inventory(&NAMES, &wrong("right"));
    site.load_inventory();
    assert_eq!(
        site.paths,
        NAMES.map(name).into(),
        "all cameras start together, including those placed on nodes with the old inventory"
    );
}

#[test]
fn rejecting_camera_is_withheld_until_password_changes() {
    let mut site = Site::in_service("");
    let before = site.paths.clone();
    let camera = site.paths.first().expect("some").clone();
    site.silent.insert(camera.clone());
    site.fault = CameraFault::Password;
    site.events();
    site.advance(30);
    assert!(
        !site.paths.contains(&camera),
        "MediaMTX would retry every 5 s"
    );

    let why = [(camera.clone(), CameraFault::Password)].into();
    assert_eq!(
        site.events(),
        [EventKind::CamerasUnreachable {
            streams: vec![camera.clone()],
            why
        }]
    );

    let report = site.world.node.cameras.report();
    assert_eq!(report.why.get(&camera), Some(&CameraFault::Password));
    assert_eq!(report.pulled as usize, before.len());

    site.silent.clear();
    site.inventory = inventory(&NAMES, "user = \"viewer\"\npassword = \"another\"");
    site.load_inventory();
    site.advance(2);
    assert_eq!(site.paths, before);

    let taken = |event: &EventKind| matches!(event, EventKind::CamerasTaken { .. });
    assert!(
        !site.events().iter().any(taken),
        "the camera never left this node"
    );
}

#[test]
fn new_password_applies_from_the_next_connection() {
    let mut site = Site::with_password("old");
    let before = site.paths.clone();
    site.effects.clear();
    site.list_with("new");
    site.advance(30);
    assert!(
        !site
            .effects
            .iter()
            .any(|effect| matches!(effect, Effect::Pull(_) | Effect::ProbeCamera { .. }))
    );
    assert_eq!(
        site.world.node.cameras.report().old_logins.count as usize,
        before.len()
    );

    // The recorder gets the new password too, and disconnects its clients.
    site.password = Some("new");
    site.restart_cameras();
    site.advance(2);
    assert_eq!(
        (&site.paths, site.pulled_with(), site.failed_authentications),
        (&before, ["new"].into(), 0)
    );
    assert!(site.world.node.cameras.report().old_logins.is_empty());
}

#[test]
fn rejected_new_password_falls_back_to_the_old_one() {
    let mut site = Site::with_password("old");
    let before = site.paths.clone();
    site.list_with("wrong");
    for _ in 0..3 {
        site.restart_cameras();
        site.advance(10);
        assert_eq!(
            (&site.paths, site.pulled_with(), site.failed_authentications),
            (&before, ["old"].into(), 1)
        );
    }

    // The recorder now accepts the password that it rejected earlier.
    site.password = Some("wrong");
    site.advance(60);
    site.restart_cameras();
    site.advance(10);
    assert_eq!(
        (&site.paths, site.pulled_with(), site.failed_authentications),
        (&before, ["wrong"].into(), 2)
    );
}

#[test]
fn two_wrong_passwords_cause_at_most_three_early_attempts() {
    let mut site = Site::with_password("old");
    site.list_with("wrong");
    site.password = Some("another");
    site.restart_cameras();
    site.advance(150);
    assert!(
        (2..=3).contains(&site.failed_authentications),
        "{}",
        site.failed_authentications
    );
    assert!(
        site.paths.is_empty(),
        "MediaMTX would keep retrying: {:?}",
        site.paths
    );

    site.list_with("another");
    site.advance(3);
    assert_eq!(site.paths, site.mine());
}

#[test]
fn credentials_rejected_on_another_node_are_not_tried() {
    let mut site = Site::new(&credentials("wrong"));
    site.password = Some("right");
    let refused = site
        .inventory
        .cameras
        .values()
        .filter_map(|camera| camera.credentials_hash.clone())
        .collect();
    let says = |site: &mut Site, refused: BTreeSet<String>| {
        site.peers
            .get_mut("a")
            .expect("a peer")
            .cameras
            .as_mut()
            .expect("it pulls")
            .refused_logins = refused;
    };

    says(&mut site, refused);
    site.load_inventory();
    site.compare();
    site.advance(120);
    assert_eq!((site.failed_authentications, site.paths.len()), (0, 0));

    let camera = site.mine().pop_first().expect("some");
    assert_eq!(
        site.world.node.cameras.report().why.get(&camera),
        Some(&CameraFault::Password)
    );

    // The recorder now accepts the password.
    site.password = Some("wrong");
    says(&mut site, BTreeSet::new());
    site.advance(35);
    assert_eq!(site.paths, site.mine());
}

#[test]
fn second_node_probes_once_if_first_has_only_a_forbidden_channel() {
    let mut site = Site {
        password: Some("right"),
        ..Site::new(&credentials("right"))
    };
    let pairs = NAMES
        .iter()
        .flat_map(|first| NAMES.iter().map(move |last| [*first, *last]));
    let mut pairs = pairs.filter(|[first, last]| first < last);
    let all = BTreeSet::from([id("a"), id("b"), id("me")]);
    let found = pairs.find(|pair| {
        site.inventory = inventory(pair, &credentials("right"));
        site.share("a", all.clone()) == [name(pair[0])].into()
            && site.mine() == [name(pair[1])].into()
    });
    let [_, last] = found.expect("the test needs other names");
    let refused = site
        .inventory
        .cameras
        .values()
        .filter_map(|camera| camera.credentials_hash.clone())
        .collect();
    let says = CamerasReport {
        inventory: Some(site.inventory.hash.clone()),
        refused_logins: refused,
        ..CamerasReport::default()
    };

    site.peers.get_mut("a").expect("a peer").cameras = Some(says);
    site.load_inventory();
    site.compare();
    site.advance(12);
    assert_eq!(site.paths, [name(last)].into());
}

#[test]
fn restarted_agent_keeps_connections_with_the_old_password() {
    let mut site = Site::with_a_new_agent("old", "wrong");
    let before = site.paths.clone();
    site.advance(30);
    assert_eq!((site.failed_authentications, &site.paths), (0, &before));
    assert_eq!(
        site.world.node.cameras.report().old_logins.count as usize,
        before.len()
    );
}

#[test]
fn a_drain_leaves_cameras_with_the_old_password_alone() {
    let mut site = Site::with_password("old");
    site.list_with("new");
    let before = site.paths.clone();
    site.apply(Event::DrainRequested {
        ticket: Ticket(1),
        order: DrainCommand {
            force: true,
            ..DrainCommand::default()
        },
    });
    site.advance(5);
    assert_eq!(
        (&site.paths, site.pulled_with(), site.failed_authentications),
        (&before, ["old"].into(), 0)
    );
}

#[test]
fn mediamtx_never_sends_an_unverified_password_to_a_returning_recorder() {
    let mut site = Site::with_password("old");
    let before = site.paths.clone();
    site.list_with("wrong");
    site.silent.clone_from(&before);
    site.password = None;
    site.advance(90);
    site.silent.clear();
    site.password = Some("old");
    site.advance(10);
    assert_eq!(
        (&site.paths, site.pulled_with(), site.failed_authentications),
        (&before, ["old"].into(), 1)
    );
}

#[test]
fn next_owner_can_fall_back_to_the_old_password() {
    let mut site = Site::with_password("old");
    site.list_with("wrong");
    site.peers.get_mut("a").expect("a peer").alive = false;
    site.peers.get_mut("b").expect("a peer").alive = false;
    site.advance(30);
    assert_eq!(
        (&site.paths, site.failed_authentications),
        (&NAMES.map(name).into(), 1)
    );
}

#[test]
fn after_agent_restart_only_one_camera_tries_the_new_password() {
    let mut site = Site::with_a_new_agent("old", "wrong");
    let before = site.paths.clone();
    site.advance(10);
    site.restart_cameras();
    site.advance(30);
    assert_eq!(
        (site.failed_authentications, site.paths.len()),
        (1, before.len() - 1),
        "only MediaMTX knows the old password"
    );

    site.password = Some("wrong");
    site.restart_cameras();
    site.list_with("wrong");
    site.advance(90);
    assert_eq!(site.paths, before);
}

#[test]
fn forbidden_cameras_fall_back_to_the_old_credentials() {
    let mut site = Site {
        refusal: CameraFault::Forbidden,
        ..Site::with_password("old")
    };
    let before = site.paths.clone();
    site.list_with("new");
    site.restart_cameras();
    site.advance(10);
    assert_eq!((&site.paths, site.pulled_with()), (&before, ["old"].into()));
}
