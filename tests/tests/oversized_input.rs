//! Gives files to the commands that are small on disk but would be huge once parsed. Each command
//! has 1 GiB of address space, and must refuse its file with a message instead of aborting.

use std::process::Command;

use mtxfleet_tests::cluster::{self, programs};

#[tokio::test]
async fn files_that_would_exhaust_the_memory_are_refused() {
    const MIB: usize = 1 << 20;
    let _turn = cluster::turn().await;
    let backup = |rest| {
        format!(r#"{{"format":"mtxfleet-backup","version":1,"created":"","fleet":"",{rest}}}"#)
    };
    let tables = format!("x=[{}]", "{a=0},".repeat(2 * MIB));
    let paths: String = (0..2000)
        .map(|number| format!("  cam{number}:\n"))
        .collect();

    // Nothing listens on port 0, so the dry run compares the file with an empty fleet.
    let import = "import --dry-run --agent http://127.0.0.1:0";
    let restore = "restore --agent http://127.0.0.1:0";

    let directory = tempfile::tempdir().expect("a directory");
    for (command, content, message) in [
        (
            import,
            format!("name,url\n{}", "1\n".repeat(7 * MIB)),
            "more than 2000000 lines",
        ),
        (
            import,
            format!("name,url\n{}", "1\n".repeat(60_000)),
            "more than 50000 rows",
        ),
        (
            import,
            format!("name,url\ncam1,rtsp://a/1{}", ",".repeat(15 * MIB)),
            "line 2 has more than 16384 cells",
        ),
        (
            import,
            format!("paths: [{}]", "0,".repeat(7 * MIB)),
            "more than 500000 values",
        ),
        (
            import,
            format!(
                "pathDefaults:\n  source: rtsp://a/{}\npaths:\n{paths}",
                "x".repeat(MIB)
            ),
            "inherit more than",
        ),
        (
            restore,
            backup(format!(r#""x":[{}0]"#, "0,".repeat(20 * MIB))),
            "incomplete or damaged",
        ),
        (
            restore,
            backup(format!(r#""settings":"{tables}""#)),
            "more than 150000 tables",
        ),
        (
            "init --directory . --from",
            tables.clone(),
            "more than 150000 tables",
        ),
        ("check-config", tables, "more than 150000 tables"),
        (
            "check-config",
            format!("#{}", "\u{1}".repeat(10 * MIB)),
            "more than 1000 syntax errors",
        ),
        ("check-config", "#".repeat(MIB), "node.role"),
        (
            "simulate --csv",
            "1\n".repeat(7 * MIB),
            "more than 1600000 lines",
        ),
    ] {
        std::fs::write(directory.path().join("input"), content).expect("written");
        let output = Command::new("prlimit")
            .args(["--as=1073741824", "--cpu=60", "--core=0"])
            .arg(programs::of_workspace("mtxfleet").expect("built"))
            .args(command.split(' '))
            .arg("input")
            .current_dir(&directory)
            .output()
            .expect("it runs");
        let printed = String::from_utf8_lossy(&output.stderr);
        let is_refused =
            output.status.code().is_some_and(|code| code != 0) && printed.contains(message);

        assert!(
            is_refused,
            "{command} should say {message:?}, but ended with {}: {printed:.300}",
            output.status
        );
    }
}
