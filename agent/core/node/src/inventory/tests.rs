//! Tests parsing, validation and hashing of the camera inventory.
use super::*;

const KEY: ClusterKey = ClusterKey::new([7; 32]);

fn parse(text: &str) -> Result<Inventory, ConfigErrors> {
    Inventory::parse(text, "cameras.toml", &KEY)
}

fn errors(text: &str) -> String {
    let errors = parse(text).map_or_else(|errors| errors, |inventory| inventory.problems);
    assert!(!errors.is_empty(), "expected at least one error");
    errors.to_string()
}

fn camera(more: &str) -> String {
    format!("[[camera]]\nname = \"cam1\"\nurl = \"rtsp://10.0.0.1:554/s\"\n{more}")
}

#[test]
fn all_errors_are_reported_with_lines_and_without_passwords() {
    let text = "[[camera]]\nname = \"cam1\"\nurl = \"rtsp://root:hunter2@10.0.0.1/s\"\n\
                [[camera]]\nname = \"cam1\"\nurl = \"ftp://hunter2/\"\nuser = \"u\"\n\
                [[camera]]\nname = \"all_others\"\nurl = \"rtsp://10.0.0.1/s\"\nurll = \"x\"\n\
                [[camera]]\nname = \"cam4\"\n\
                [[camera]]\nname = \"a//b\"\nurl = \"rtsp://10.0.0.1/s\"\npassword = \"hunter2\"\ntransport = \"quic\"\n";
    let message = errors(text);
    for expected in [
        "cameras.toml:3: camera.url: contains credentials",
        "cameras.toml:6: camera.url: is not a valid camera URL",
        "cameras.toml:7: camera.user: is set without password",
        "cameras.toml:9: camera.name: \"all_others\" cannot be a path",
        "cameras.toml:11: camera.urll: unknown key; did you mean \"url\"?",
        "cameras.toml:12: camera.url: is missing",
        "cameras.toml:15: camera.name: \"a//b\" cannot be a path",
        "cameras.toml:17: camera.password: is set without user",
        "cameras.toml:18: camera.transport: \"quic\" is not valid",
    ] {
        assert!(message.contains(expected), "no {expected:?} in:\n{message}");
    }

    assert!(!message.contains("hunter2"), "{message}");
}

#[test]
fn invalid_entry_is_skipped_and_others_load() {
    let entry = |name: &str, more: &str| {
        format!("[[camera]]\nname = \"{name}\"\nurl = \"rtsp://10.0.0.1/s\"\n{more}")
    };
    let names = |names: &[&str]| {
        names
            .iter()
            .map(|name| name.parse().unwrap())
            .collect::<BTreeSet<StreamName>>()
    };
    let taken = |inventory: &Inventory| inventory.cameras.keys().cloned().collect::<BTreeSet<_>>();
    let good = entry("a", "") + &entry("b", "");

    let urls = parse(&(good.clone() + "[[camera]]\nname = \"c\"\nurl = \"ftp://x/\"\n")).unwrap();
    assert_eq!(
        (taken(&urls), &urls.invalid, urls.has_nameless),
        (names(&["a", "b"]), &names(&["c"]), false)
    );

    let keys = parse(&(entry("c", "colour = \"red\"\n") + &good)).unwrap();
    assert_eq!(
        (taken(&keys), &keys.invalid),
        (names(&["a", "b"]), &names(&["c"])),
        "a key that is not known"
    );
    assert_eq!(
        urls.hash, keys.hash,
        "only the name of a skipped entry affects the hash"
    );

    let mixed = urls.names().collect::<BTreeSet<_>>();
    assert_eq!(
        mixed.len(),
        3,
        "a skipped entry is still placed by its name"
    );
    assert_ne!(urls.hash, parse(&good).unwrap().hash);

    let nameless = parse(&(good.clone() + "[[camera]]\nurl = \"rtsp://10.0.0.1/s\"\n")).unwrap();
    assert_eq!(
        (taken(&nameless), nameless.has_nameless),
        (names(&["a", "b"]), true)
    );
    assert!(
        nameless.is_unreadable(&"c".parse().unwrap())
            && !nameless.is_unreadable(&"a".parse().unwrap())
    );
    assert_eq!(
        nameless.problems.to_string().lines().count(),
        1,
        "{}",
        nameless.problems
    );
}

#[test]
fn all_entries_with_a_duplicate_name_are_skipped() {
    let message = errors(&(camera("") + &camera("")));
    let twice = "is used more than once, so all entries with this name are skipped; give each camera a \
         unique name";
    assert_eq!(message, format!("cameras.toml:5: camera.name: {twice}"));

    let good = camera("");
    let bad = camera("transport = \"quic\"\n");
    for text in [good.clone() + &bad, bad + &good, good.repeat(3)] {
        let inventory = parse(&text).unwrap();
        assert!(
            inventory.cameras.is_empty() && inventory.invalid.len() == 1,
            "{inventory:?}"
        );
    }
}

#[test]
fn malformed_inventory_is_rejected_entirely() {
    for text in [
        "[[camra]]\nname = \"a\"\n",
        "camera = 3\n",
        "[camera]\nname = \"a\"\n",
        "camera = [3]\n",
    ] {
        let text = camera("").replace("[[camera]]", "[[other]]") + text;
        assert!(parse(&text).is_err(), "{text}");
    }

    assert!(
        parse(&(camera("") + "[[camera\n")).is_err(),
        "a truncated file is rejected"
    );
}

#[test]
fn a_password_is_in_the_source_and_nowhere_else() {
    let text = camera("user = \"viewer\"\npassword = \"p@ss/word\"\n");
    let inventory = parse(&text).unwrap();
    let camera = inventory.cameras.values().next().unwrap();
    assert_eq!(
        camera.source(),
        "rtsp://viewer:p%40ss%2Fword@10.0.0.1:554/s"
    );
    assert!(
        !format!("{inventory:?}").contains("p@ss") && !format!("{inventory:?}").contains("p%40")
    );
}

/// Decodes the user and password of a source URL as MediaMTX does with Go's `net/url`.
fn decode_userinfo(source: &str) -> (String, String) {
    let decoded = |text: &str| {
        let text = text.replace("$MTX_QUERY", "");
        assert!(
            text.bytes()
                .all(|byte| byte.is_ascii_alphanumeric() || b"-._~!$&'()*+,;=%".contains(&byte)),
            "{text}"
        );

        let mut bytes = text.bytes();
        let mut plain = Vec::new();
        while let Some(byte) = bytes.next() {
            plain.push(match byte {
                b'%' => {
                    let digits = [bytes.next().unwrap(), bytes.next().unwrap()];
                    u8::from_str_radix(std::str::from_utf8(&digits).unwrap(), 16).unwrap()
                }
                byte => byte,
            });
        }
        String::from_utf8(plain).unwrap()
    };

    let (user, password) = source
        .strip_prefix("rtsp://")
        .unwrap()
        .split_once('@')
        .unwrap()
        .0
        .split_once(':')
        .unwrap();
    (decoded(user), decoded(password))
}

fn with_credentials(user: &str, password: &str) -> Inventory {
    let quoted = |text: &str| toml::Value::from(text).to_string();
    parse(&camera(&format!(
        "user = {}\npassword = {}\n",
        quoted(user),
        quoted(password)
    )))
    .unwrap()
}

#[test]
fn credentials_reach_the_camera_literally() {
    let of = |inventory: &Inventory| inventory.cameras.values().next().expect("taken").source();
    for text in [
        "50%off",
        "abc%41d",
        "100%",
        "%",
        "%%25",
        "p@ss:w/rd#1?&=+ä\u{1f4f7}",
        " a \"b\" \\ ' ",
        "$G1",
        "$MTX_QUERY",
        "",
    ] {
        assert_eq!(
            decode_userinfo(&of(&with_credentials(text, "secret"))),
            (text.to_owned(), "secret".to_owned())
        );
        assert_eq!(
            decode_userinfo(&of(&with_credentials("viewer", text))),
            ("viewer".to_owned(), text.to_owned())
        );
    }

    for character in (1..0x250).filter_map(char::from_u32) {
        let text = format!("a{character}4142");
        assert_eq!(
            decode_userinfo(&of(&with_credentials(&text, &text))),
            (text.clone(), text)
        );
    }

    assert_eq!(
        with_credentials("u", "p%40ss").notes().count(),
        1,
        "it may be meant as an escape"
    );
    assert_eq!(with_credentials("u", "50%off").notes().count(), 0);
}

#[test]
fn a_camera_without_percent_signs_keeps_its_hash_and_so_its_connection() {
    let inventory = with_credentials("viewer", "p@ss/w$rd");
    let camera = inventory.cameras.values().next().unwrap();
    assert_eq!(
        camera.source(),
        "rtsp://viewer:p%40ss%2Fw$rd@10.0.0.1:554/s"
    );
    assert_eq!(
        inventory.hash, "69aabb4a3189df70",
        "the hash matches that of older agents, which did not encode percent signs"
    );
}

#[test]
fn a_name_that_mediamtx_refuses_is_refused_with_the_reason() {
    let message = |name: &str| errors(&camera("").replace("cam1", name));
    for (name, why) in [
        ("gate~2", "contains ~"),
        ("~gate", "is a regular expression"),
        ("/gate", "begins or ends with a slash"),
        ("gate/", "begins or ends with a slash"),
        ("yard//gate", "two slashes in a row"),
        ("yard/../gate", "contains a . or .. segment"),
        (".", "contains a . or .. segment"),
        ("all", "match every path"),
        ("a b", "is not valid"),
    ] {
        assert!(message(name).contains(why), "{name}: {}", message(name));
    }

    let tilde = parse(&camera("").replace("cam1", "gate~2")).unwrap();
    assert_eq!(
        (tilde.invalid.len(), tilde.has_nameless),
        (1, false),
        "the entry is still placed by its name"
    );
}

#[test]
fn an_address_that_mediamtx_cannot_read_is_refused() {
    let message = errors("[[camera]]\nname = \"a\"\nurl = \"rtsp://10.0.0.1/50%off?x=%\"\n");
    assert!(message.contains("write %25"), "{message}");
    assert!(
        parse("[[camera]]\nname = \"a\"\nurl = \"rtsp://10.0.0.1/a%20b?x=5%\"\n")
            .unwrap()
            .problems
            .is_empty()
    );
}

#[test]
fn empty_password_file_is_an_error() {
    let directory = tempfile::tempdir().unwrap();
    std::fs::write(directory.path().join("gate.password"), "").unwrap();
    let file = directory.path().join("cameras.toml");
    let text = camera("user = \"u\"\npassword_file = \"gate.password\"\n");
    let inventory = Inventory::parse(&text, file.to_str().unwrap(), &KEY).unwrap();
    assert!(
        inventory
            .problems
            .to_string()
            .contains("gate.password is empty"),
        "{}",
        inventory.problems
    );
}

#[test]
fn an_address_with_a_fragment_is_refused_and_not_repeated() {
    let text = "[[camera]]\nname = \"a\"\nurl = \"rtsp://10.0.0.1/user=admin&password=p#ss\"\n";
    let message = parse(text).unwrap().problems.to_string();
    assert!(
        message.contains("%23") && !message.contains("admin"),
        "{message}"
    );
}

#[test]
fn hash_depends_on_entries_password_and_key() {
    let with = |password: &str| camera(&format!("user = \"u\"\npassword = \"{password}\"\n"));
    let hash = |text: &str| parse(text).unwrap().hash;
    assert_eq!(
        hash(&with("a")),
        hash(&("# remark\n".to_owned() + &with("a")))
    );
    assert_ne!(hash(&with("a")), hash(&with("b")));
    assert_ne!(
        hash(&camera("")),
        hash(&camera("single_connection = true\n"))
    );
    let other = Inventory::parse(&with("a"), "cameras.toml", &ClusterKey::new([8; 32])).unwrap();

    assert_ne!(hash(&with("a")), other.hash);
}

#[test]
fn what_is_not_set_is_left_to_path_defaults() {
    let bare = parse(&camera(""))
        .unwrap()
        .cameras
        .values()
        .next()
        .unwrap()
        .path_settings("m");
    assert!(
        bare.get("record").is_none() && bare.get("useAbsoluteTimestamp").is_none(),
        "{bare}"
    );
    assert_eq!(
        (&bare["sourceOnDemand"], &bare["rtspTransport"]),
        (&false.into(), &"tcp".into())
    );

    let set = parse(&camera(
        "transport = \"udp\"\nrecord = false\nabsolute_timestamp = true\n",
    ))
    .unwrap();
    let set = set.cameras.values().next().unwrap().path_settings("m");
    assert_eq!(
        (&set["record"], &set["useAbsoluteTimestamp"]),
        (&false.into(), &true.into())
    );
    assert_eq!(set["rtspTransport"], "udp");
}

#[test]
fn the_hash_in_redis_has_the_same_keys_and_errors() {
    let fields = |pairs: &[(&str, &str)]| {
        let fields = pairs
            .iter()
            .map(|(a, b)| ((*a).to_owned(), (*b).to_owned()))
            .collect();
        Inventory::from_fields(&fields, Path::new("/etc/mtxfleet/passwords"), &KEY)
    };
    let url = r#"{"url": "rtsp://10.0.0.1:554/s"}"#;
    let here = fields(&[("cam1", url)]).unwrap();
    let there = parse(&camera("")).unwrap();
    assert_eq!((here.cameras, here.hash), (there.cameras, there.hash));

    let mixed = fields(&[
        ("cam1", url),
        ("cam2", "{"),
        ("cam3", r#"{"url": 3, "x": 1}"#),
        ("a//b", url),
    ])
    .unwrap();
    assert_eq!(
        (mixed.cameras.len(), mixed.invalid.len(), mixed.has_nameless),
        (1, 2, true)
    );

    let message = mixed.problems.to_string();
    assert_eq!(message.lines().count(), 4, "{message}");
    assert!(
        message.contains("camera \"cam2\": is not a JSON object")
            && message.contains("camera \"cam3\": url: the value is a number")
    );
    assert!(
        fields(&[]).is_err(),
        "an empty hash is not accepted as an empty inventory"
    );
}

#[test]
fn size_limits_apply_to_redis() {
    let of = |count: usize, length: usize| {
        let fields = (0..count)
            .map(|number| (format!("cam{number}"), " ".repeat(length)))
            .collect();
        Inventory::from_fields(&fields, Path::new("/nowhere"), &KEY)
            .map(|inventory| inventory.invalid.len())
    };
    assert_eq!(of(2, 1), Ok(2));

    for (count, length) in [(MAX_CAMERAS + 1, 0), (2, MAX_INVENTORY_BYTES / 2)] {
        let errors = of(count, length).unwrap_err().to_string();
        assert!(
            errors.contains("the maximum is 20000 cameras and 16 MiB"),
            "{errors}"
        );
    }
}

#[test]
fn truncated_or_corrupt_inventory_does_not_panic() {
    let example = document("cameras.toml");
    for cut in (0..example.len()).step_by(5) {
        _ = parse(&example[..cut]);
        _ = parse(&format!("{}\"{}", &example[..cut], &example[cut + 1..]));
    }
}

fn document(name: &str) -> String {
    std::fs::read_to_string(
        Path::new(env!("CARGO_MANIFEST_DIR"))
            .join("../../../docs/ref")
            .join(name),
    )
    .unwrap()
}

#[test]
fn the_example_is_valid_and_has_every_key() {
    let example = document("cameras.toml");
    let inventory = parse(&example).unwrap_or_else(|errors| panic!("{errors}"));
    assert!(inventory.problems.is_empty(), "{}", inventory.problems);
    for key in &Inventory::reference().0[0].keys {
        assert!(
            example.contains(&format!("{} =", key.name)),
            "{} in cameras.toml",
            key.name
        );
    }
}

#[test]
fn a_password_without_quotes_is_not_repeated() {
    let message = errors(&camera("user = \"u\"\npassword = 4711\n"));
    assert!(
        message.contains("camera.password: the value is a number; expected a quoted string")
            && !message.contains("4711"),
        "{message}"
    );
}
