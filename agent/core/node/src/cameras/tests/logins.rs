//! Tests with a video recorder whose cameras share one account, which it locks after a few wrong passwords.

use super::*;

fn login(password: &str) -> String {
    format!("user = \"viewer\"\npassword = \"{password}\"")
}

impl Site {
    /// Creates a node in service whose cameras accept only this password.
    fn behind_login(password: &'static str) -> Self {
        let mut site = Self { password: Some(password), ..Self::at_work(&login(password)) };
        site.pass(5);
        site
    }

    /// Simulates an agent restart during which the inventory's password changed to `listed`.
    fn with_a_new_agent(password: &'static str, listed: &str) -> Self {
        let Self { paths, hashes, .. } = Self::behind_login(password);
        let mut site = Self { password: Some(password), paths, hashes, ..Self::new(&login(listed)) };
        site.pass(3);
        site.compare();
        site.tell_inventory();
        site
    }

    fn list_with(&mut self, password: &str) {
        self.inventory = inventory(&NAMES, &login(password));
        for peer in self.peers.values_mut() {
            peer.cameras.iter_mut().for_each(|cameras| cameras.inventory = Some(self.inventory.hash.clone()));
        }
        self.tell_inventory();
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
        let orders = self.world.node.cameras.orders.as_ref().expect("given");
        orders.pull.iter().filter_map(|camera| Some(camera.credentials()?.password.as_str())).collect()
    }
}

#[test]
fn cameras_behind_one_login_are_asked_by_one_of_them_once_it_is_refused() {
    let mut site = Site::at_work("user = \"viewer\"\npassword = \"wrong\"");
    assert!(site.paths.len() > 2, "{:?}", site.paths);
    site.pass(5);
    site.silent = site.paths.clone();
    site.fault = CameraFault::Password;
    site.pass(30);
    site.effects.clear();
    site.pass(600);
    let asked = site.effects.iter().filter(|effect| matches!(effect, Effect::AskCamera { .. })).count();
    assert!((1..=2).contains(&asked), "a recorder locks the account after five failed attempts: {asked}");
    assert!(site.paths.is_empty(), "MediaMTX must not retry either: {:?}", site.paths);
    // The recorder now accepts the password, except on one channel that the user may not read.
    let forbidden = site.silent.pop_first().expect("some");
    let others = std::mem::replace(&mut site.silent, [forbidden].into());
    site.pass(2200);
    assert_eq!(site.paths, others);
}

#[test]
fn channels_that_a_user_may_not_see_keep_no_others_of_their_recorder_away() {
    for forbidden in [1, 2, 5] {
        let mut site = Site { password: Some("right"), ..Site::new(&login("right")) };
        site.peers.clear();
        let all = site.mine();
        site.forbidden = all.iter().take(forbidden).cloned().collect();
        let others = &all - &site.forbidden;
        let deliver = |site: &Site| site.paths.difference(&site.forbidden).cloned().collect::<BTreeSet<_>>();
        site.tell_inventory();
        site.compare();
        site.pass(10);
        assert_eq!(deliver(&site), others, "with {forbidden}");
        site.pass(20);
        let why = site.world.node.cameras.report().why;
        assert_eq!(why, site.forbidden.iter().map(|stream| (stream.clone(), CameraFault::Forbidden)).collect());
        // The recorder is down for a long time. When it returns, the forbidden channels respond first.
        (site.silent, site.fault) = (others.clone(), CameraFault::Unreachable);
        site.pass(400);
        site.silent.clear();
        site.pass(2);
        assert_eq!(deliver(&site), others, "with {forbidden}");
    }
}

#[test]
fn a_recorder_hears_a_wrong_password_twice_and_then_once_a_minute_at_most() {
    let wrong = |password: &str| format!("user = \"viewer\"\npassword = \"{password}\"");
    let mut site = Site::new(&wrong("wrong"));
    site.silent = NAMES.map(name).into();
    site.fault = CameraFault::Password;
    site.tell_inventory();
    site.compare();
    let logins = |site: &mut Site| {
        site.effects.clear();
        site.pass(60);
        assert!(site.paths.is_empty(), "MediaMTX would retry every 5 s for each of {:?}", site.paths);
        site.effects.iter().filter(|effect| matches!(effect, Effect::AskCamera { .. })).count()
    };
    assert_eq!(logins(&mut site), 2, "the first channel may be forbidden for this user");
    site.inventory = inventory(&NAMES, &wrong("wrong, too"));
    site.tell_inventory();
    assert_eq!(logins(&mut site), 1, "only one further attempt");
    site.silent.clear();
    site.inventory = inventory(&NAMES, &wrong("right"));
    site.tell_inventory();
    assert_eq!(site.paths, NAMES.map(name).into(), "all cameras start together, including those placed on nodes with the old inventory");
}

#[test]
fn a_camera_that_refuses_the_password_is_let_be_until_it_is_another() {
    let mut site = Site::at_work("");
    let (before, door) = (site.paths.clone(), site.paths.first().expect("some").clone());
    site.silent.insert(door.clone());
    site.fault = CameraFault::Password;
    site.events();
    site.pass(30);
    assert!(!site.paths.contains(&door), "MediaMTX would retry every 5 s");
    let why = [(door.clone(), CameraFault::Password)].into();
    assert_eq!(site.events(), [EventKind::CamerasUnreachable { streams: vec![door.clone()], why }]);
    let report = site.world.node.cameras.report();
    assert_eq!(report.why.get(&door), Some(&CameraFault::Password));
    assert_eq!(report.pulled as usize, before.len());
    site.silent.clear();
    site.inventory = inventory(&NAMES, "user = \"viewer\"\npassword = \"another\"");
    site.tell_inventory();
    site.pass(2);
    assert_eq!(site.paths, before);
    let taken = |event: &EventKind| matches!(event, EventKind::CamerasTaken { .. });
    assert!(!site.events().iter().any(taken), "the camera never left this node");
}

#[test]
fn a_new_password_is_used_from_the_next_connection_on_and_what_delivers_is_left_alone() {
    let mut site = Site::behind_login("old");
    let before = site.paths.clone();
    site.effects.clear();
    site.list_with("new");
    site.pass(30);
    assert!(!site.effects.iter().any(|effect| matches!(effect, Effect::Pull(_) | Effect::AskCamera { .. })));
    assert_eq!(site.world.node.cameras.report().old_logins.count as usize, before.len());
    // The recorder gets the new password too, and disconnects its clients.
    site.password = Some("new");
    site.restart_cameras();
    site.pass(2);
    assert_eq!((&site.paths, site.pulled_with(), site.wrong_logins), (&before, ["new"].into(), 0));
    assert!(site.world.node.cameras.report().old_logins.is_empty());
}

#[test]
fn where_the_new_password_is_refused_cameras_are_back_with_the_old_one_after_one_try() {
    let mut site = Site::behind_login("old");
    let before = site.paths.clone();
    site.list_with("wrong");
    for _ in 0..3 {
        site.restart_cameras();
        site.pass(10);
        assert_eq!((&site.paths, site.pulled_with(), site.wrong_logins), (&before, ["old"].into(), 1));
    }
    // The recorder now accepts the password that it rejected earlier.
    site.password = Some("wrong");
    site.pass(60);
    site.restart_cameras();
    site.pass(10);
    assert_eq!((&site.paths, site.pulled_with(), site.wrong_logins), (&before, ["wrong"].into(), 2));
}

#[test]
fn a_recorder_that_takes_neither_password_hears_three_wrong_ones_in_its_first_minutes() {
    let mut site = Site::behind_login("old");
    site.list_with("wrong");
    site.password = Some("another");
    site.restart_cameras();
    site.pass(150);
    assert!((2..=3).contains(&site.wrong_logins), "{}", site.wrong_logins);
    assert!(site.paths.is_empty(), "MediaMTX would keep retrying: {:?}", site.paths);
    site.list_with("another");
    site.pass(3);
    assert_eq!(site.paths, site.mine());
}

#[test]
fn what_another_node_was_refused_with_is_not_tried_here() {
    let mut site = Site::new(&login("wrong"));
    site.password = Some("right");
    let refused = site.inventory.cameras.values().filter_map(|camera| camera.login.clone()).collect();
    let says = |site: &mut Site, refused: BTreeSet<String>| {
        site.peers.get_mut("a").expect("a peer").cameras.as_mut().expect("it pulls").refused_logins = refused;
    };
    says(&mut site, refused);
    site.tell_inventory();
    site.compare();
    site.pass(120);
    assert_eq!((site.wrong_logins, site.paths.len()), (0, 0));
    let camera = site.mine().pop_first().expect("some");
    assert_eq!(site.world.node.cameras.report().why.get(&camera), Some(&CameraFault::Password));
    // The recorder now accepts the password.
    site.password = Some("wrong");
    says(&mut site, BTreeSet::new());
    site.pass(35);
    assert_eq!(site.paths, site.mine());
}

#[test]
fn where_one_node_has_the_forbidden_channel_alone_another_tries_the_login_once() {
    let mut site = Site { password: Some("right"), ..Site::new(&login("right")) };
    let pairs = NAMES.iter().flat_map(|first| NAMES.iter().map(move |last| [*first, *last]));
    let mut pairs = pairs.filter(|[first, last]| first < last);
    let all = BTreeSet::from([id("a"), id("b"), id("me")]);
    let found = pairs.find(|pair| {
        site.inventory = inventory(pair, &login("right"));
        site.share("a", all.clone()) == [name(pair[0])].into() && site.mine() == [name(pair[1])].into()
    });
    let [_, last] = found.expect("the test needs other names");
    let refused = site.inventory.cameras.values().filter_map(|camera| camera.login.clone()).collect();
    let says = CamerasReport {
        inventory: Some(site.inventory.hash.clone()),
        refused_logins: refused,
        ..CamerasReport::default()
    };
    site.peers.get_mut("a").expect("a peer").cameras = Some(says);
    site.tell_inventory();
    site.compare();
    site.pass(12);
    assert_eq!(site.paths, [name(last)].into());
}

#[test]
fn an_agent_that_starts_again_leaves_cameras_with_the_old_password_alone() {
    let mut site = Site::with_a_new_agent("old", "wrong");
    let before = site.paths.clone();
    site.pass(30);
    assert_eq!((site.wrong_logins, &site.paths), (0, &before));
    assert_eq!(site.world.node.cameras.report().old_logins.count as usize, before.len());
}

#[test]
fn a_drain_leaves_cameras_with_the_old_password_alone() {
    let mut site = Site::behind_login("old");
    site.list_with("new");
    let before = site.paths.clone();
    site.apply(Event::DrainOrdered { ticket: Ticket(1), order: DrainOrder { force: true, ..DrainOrder::default() } });
    site.pass(5);
    assert_eq!((&site.paths, site.pulled_with(), site.wrong_logins), (&before, ["old"].into(), 0));
}

#[test]
fn a_recorder_that_is_away_while_its_password_changes_hears_no_wrong_one_from_mediamtx() {
    let mut site = Site::behind_login("old");
    let before = site.paths.clone();
    site.list_with("wrong");
    site.silent.clone_from(&before);
    site.password = None;
    site.pass(90);
    site.silent.clear();
    site.password = Some("old");
    site.pass(10);
    assert_eq!((&site.paths, site.pulled_with(), site.wrong_logins), (&before, ["old"].into(), 1));
}

#[test]
fn the_next_owner_of_a_camera_knows_the_password_of_before_too() {
    let mut site = Site::behind_login("old");
    site.list_with("wrong");
    site.peers.get_mut("a").expect("a peer").alive = false;
    site.peers.get_mut("b").expect("a peer").alive = false;
    site.pass(30);
    assert_eq!((&site.paths, site.wrong_logins), (&NAMES.map(name).into(), 1));
}

#[test]
fn after_a_restart_of_the_agent_one_camera_of_a_recorder_that_hangs_up_tries_the_new_password() {
    let mut site = Site::with_a_new_agent("old", "wrong");
    let before = site.paths.clone();
    site.pass(10);
    site.restart_cameras();
    site.pass(30);
    assert_eq!((site.wrong_logins, site.paths.len()), (1, before.len() - 1), "only MediaMTX knows the old password");
    site.password = Some("wrong");
    site.restart_cameras();
    site.list_with("wrong");
    site.pass(90);
    assert_eq!(site.paths, before);
}

#[test]
fn cameras_that_the_new_user_may_not_see_are_back_with_the_old_one() {
    let mut site = Site { refusal: CameraFault::Forbidden, ..Site::behind_login("old") };
    let before = site.paths.clone();
    site.list_with("new");
    site.restart_cameras();
    site.pass(10);
    assert_eq!((&site.paths, site.pulled_with()), (&before, ["old"].into()));
}
