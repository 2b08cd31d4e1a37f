//! Tests how `mtxfleet simulate` parses and validates its options.

use clap::Parser;

use super::*;

#[derive(Debug, Parser)]
struct Line {
    #[command(flatten)]
    simulate: Simulate,
}

fn line(args: &[&str]) -> Simulate {
    Line::try_parse_from(std::iter::once(&"simulate").chain(args))
        .expect("parsed")
        .simulate
}

fn quiet() -> Trace {
    Trace::from_readers(vec![10.0; 100])
}

#[test]
fn flags_override_the_policy_file_and_all_errors_are_reported() {
    let file = tempfile::NamedTempFile::new().expect("made");
    std::fs::write(
        file.path(),
        "headroom = 0.5\ndown_window = \"5m\"\nspare = 2\n",
    )
    .expect("written");

    let name = file.path().to_str().expect("text");
    let policy = line(&["--policy", name, "--set", "headroom=0.1"])
        .policy(&quiet())
        .expect("good");
    assert_eq!(
        (policy.headroom, policy.spare, policy.down_window.as_secs()),
        (0.1, 2.0, 300)
    );

    let wrong = "headrom = 0.5\nmin = 9\nmax = 3\n[[schedules]]\nname = \"x\"\ncron = \"* *\"\n\
         lasts = \"1h\"\nmin = 3\n";
    std::fs::write(file.path(), wrong).expect("written");
    let args = [
        "--policy",
        name,
        "--set",
        "gain",
        "--target",
        "9",
        "--price=-1",
    ];

    let error = line(&args).policy(&quiet()).expect_err("wrong").to_string();
    for part in [
        "headrom",
        "--set gain",
        "9 is greater than max (3)",
        "--target 9",
        "--price -1",
        "2 fields",
    ] {
        assert!(error.contains(part), "{part} in {error}");
    }
}

#[test]
fn policy_is_read_from_an_agent_configuration() {
    let file = tempfile::NamedTempFile::new().expect("made");
    let name = file.path().to_str().expect("text").to_owned();
    let section = "[distribution]\nsource = \"relay\"\nmin = 3\nspare = 2\ngrow_step = 4\nreaders_per_node = 70\n\
                   [[distribution.schedule]]\nname = \"s\"\ncron = \"0 14 * * 6\"\nlasts = \"6h\"\nmin = 4\n";
    let whole = std::fs::read_to_string(concat!(
        env!("CARGO_MANIFEST_DIR"),
        "/../docs/ref/agent.toml"
    ))
    .expect("there");
    for text in [section.to_owned(), whole.clone() + section] {
        std::fs::write(file.path(), text).expect("written");
        let policy = line(&["--policy", &name, "--lead", "20s", "--set", "spare=1"])
            .policy(&quiet())
            .expect("good");
        assert_eq!(
            (
                policy.min,
                policy.spare,
                policy.grow_step,
                policy.metrics[0].per_node
            ),
            (3, 1.0, Some(4), 70.0)
        );

        assert_eq!(
            (policy.schedules[0].min, policy.lead.assumed.as_secs()),
            (Some(4), 20)
        );
    }

    std::fs::write(file.path(), "[distribution]\nassumed_lead = \"4m\"\n").expect("written");
    for (args, seconds) in [(&[][..], 240), (&["--lead", "20s"][..], 20)] {
        let simulate = line(&[&["--policy", &name][..], args].concat());
        let policy = simulate.policy(&quiet()).expect("good");
        let leads = (
            policy.lead.assumed.as_secs(),
            simulate.world(&policy).lead.as_secs(),
        );
        assert_eq!(
            leads,
            (seconds, seconds),
            "the policy and the simulation use the same lead time"
        );
    }

    let wrong = line(&["--lead", "20s", "--set", "assumed_lead=4m"]);
    assert_eq!(
        wrong
            .world(&wrong.policy(&quiet()).expect("good"))
            .lead
            .as_secs(),
        20,
        "--lead sets the simulated lead time"
    );

    std::fs::write(file.path(), &whole).expect("written");
    let ingestion = line(&["--policy", &name, "--role", "ingestion"])
        .policy(&quiet())
        .expect("good");
    assert_eq!(
        (ingestion.min, ingestion.max),
        (1, 10),
        "the values come from the file"
    );

    std::fs::write(file.path(), "[distribution]\nheadrom = 1\nmin = 0\n").expect("written");
    let error = line(&["--policy", &name])
        .policy(&quiet())
        .expect_err("wrong")
        .to_string();
    assert!(
        error.contains(":2: distribution.headrom: unknown key; did you mean \"headroom\"?"),
        "{error}"
    );
    assert!(
        error.contains(":3: distribution.min: 0 is not valid"),
        "{error}"
    );

    std::fs::write(
        file.path(),
        "[cluster]\nname = \"x\"\n[distribution]\nmin = 1\n",
    )
    .expect("written");

    let error = line(&["--policy", &name])
        .policy(&quiet())
        .expect_err("an agent would reject this policy")
        .to_string();
    assert!(error.contains("cluster.min_distribution"), "{error}");
}

#[test]
fn policy_lag_is_independent_of_the_simulated_lag() {
    for (args, seconds) in [(&["--lag", "9s"][..], 2), (&["--set", "lag=4s"][..], 4)] {
        let simulate = line(args);
        let policy = simulate.policy(&quiet()).expect("good");
        assert_eq!(policy.lead.lag.as_secs(), seconds, "{args:?}");
        assert_eq!(simulate.world(&policy).lag, simulate.lag, "{args:?}");
    }
}

#[test]
fn schedules_of_a_policy_file_are_simulated() {
    let file = tempfile::NamedTempFile::new().expect("made");
    let schedule = |name: &str, hour: u32, lasts: &str, min: u32| {
        format!(
            "[[schedules]]\nname = \"{name}\"\ncron = \"0 {hour} * * *\"\ntime_zone = \"UTC\"\nlasts = \"{lasts}\"\n\
             min = {min}\n"
        )
    };
    let text = format!(
        "spare = 0\n{}{}",
        schedule("noon", 12, "1h", 5),
        schedule("evening", 18, "6h", 1)
    );

    std::fs::write(file.path(), text).expect("written");
    let simulate = line(&["--policy", file.path().to_str().expect("text")]);
    let trace = Trace::from_readers(vec![10.0; 86_400 / 5]);
    let policy = simulate.policy(&trace).expect("good");
    let outcome = run(&trace, &simulate.world(&policy), &mut own(policy));
    let at = |hour: usize| outcome.serving[hour * 720 + 360];
    assert_eq!((at(11), at(12), at(14), at(20)), (2, 5, 2, 1));

    // The simulator accepts values that an agent would reject.
    let less = schedule("less", 12, "1h", 1).replace("min = 1", "spare = -0.5");
    std::fs::write(file.path(), &less).expect("written");
    assert_eq!(
        simulate.policy(&trace).expect("good").schedules[0].spare,
        Some(-0.5)
    );

    std::fs::write(file.path(), format!("{less}minn = 3\n")).expect("written");
    let error = simulate.policy(&trace).expect_err("wrong").to_string();
    assert!(error.contains(":7: schedules.minn: unknown key"), "{error}");
}

#[test]
fn policy_uses_only_the_metrics_in_the_trace() {
    let ingestion = line(&["--role", "ingestion"]);
    let policy = ingestion.policy(&quiet()).expect("good");
    assert_eq!(
        (policy.min, policy.metrics.len(), policy.metrics[0].metric),
        (1, 1, Metric::Cameras)
    );
    assert_eq!(policy.cpu_limit, None);
    assert!((250.0..=300.0).contains(&ingestion.trace(1).expect("made").0.peak()));

    let all = Trace::from_csv("0,10,1e6,0.2\n60,20,1e6,0.2\n").expect("good");
    let policy = line(&["--set", "cpu_limit=0.5", "--set", "dry_run=true"])
        .policy(&all)
        .expect("good");
    assert_eq!(
        (policy.metrics.len(), policy.cpu_limit, policy.dry_run),
        (2, Some(0.5), true)
    );
}

#[test]
fn invalid_weeks_seeds_and_csv_are_rejected() {
    for wrong in ["0-3", "4-3", "x", "1-60"] {
        assert!(line(&["--weeks", wrong]).trace(1).is_err(), "{wrong}");
    }
    assert!(line(&["--csv", "/nowhere/at/all.csv"]).trace(1).is_err());
    assert!(line(&["--peak", "NaN"]).trace(1).is_err());

    for wrong in [["--seed", "0"], ["--seed", "3-1"]] {
        assert!(line(&wrong).run().is_err(), "{wrong:?}");
    }
    assert!(line(&["--seed", "1-2", "--json"]).run().is_err());
    assert_eq!(
        line(&["--weeks", "2"])
            .trace(1)
            .expect("one week")
            .0
            .readers
            .values
            .len(),
        120_960
    );
}

#[test]
fn json_matches_the_tables() {
    let simulate = line(&[]);
    let trace = quiet();
    let policy = simulate.policy(&quiet()).expect("good");
    let world = simulate.world(&policy);
    let rows = vec![
        (
            "mtxfleet".to_owned(),
            run(&trace, &world, &mut own(policy.clone())),
        ),
        ("fixed".to_owned(), run_from(4, &trace, &world, &mut Fixed)),
        ("clairvoyant".to_owned(), clairvoyant::run(&trace, &world)),
    ];

    let frontiers = frontiers(&policy, &trace, &world);
    let what = "a test";
    let unit = "readers";
    let comparison = Comparison {
        trace: &trace,
        world: &world,
        rows: &rows,
        frontiers: &frontiers,
        what,
        unit,
    };
    let report = Report {
        of: &comparison,
        price: 0.5,
    };
    let json: serde_json::Value =
        serde_json::from_str(&report.json().expect("made")).expect("JSON");

    assert_eq!(json["rules"][1]["rule"], "fixed");
    let hours = 4.0 * 500.0 / 3_600.0;
    assert!(
        (json["rules"][1]["cost"].as_f64().expect("a number") - hours * 0.5).abs() < 1e-9,
        "{json}"
    );
    assert_eq!(
        json["frontiers"][0]["points"]
            .as_array()
            .expect("points")
            .len(),
        RESERVES.len()
    );

    assert!(report.text().contains("fixed"));
}
