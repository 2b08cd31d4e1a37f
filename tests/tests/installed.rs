//! Tests the program and the Python package as installed without a checkout, by
//! `cargo install --git` and by pip from a git URL. The URL is a `file://` URL of this repository,
//! so uncommitted changes are not included. The `python` module tests the built wheel.

use std::path::Path;
use std::process::Command;

use anyhow::{Result, ensure};
use mtxfleet_tests::cluster::python::Python;
use mtxfleet_tests::cluster::wait::{TIMEOUT, wait_for};
use mtxfleet_tests::cluster::{self, programs};
use mtxfleet_tests::{notes, server_binary};

use crate::fleet::merge::set_up::{Fleet, drains_without_loss};

const CHECKOUT: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/..");

/// Returns this repository's URL, or `None` if the source is an unpacked archive rather than a git
/// clone.
fn repository(what: &str) -> Option<String> {
    let checkout = Path::new(CHECKOUT).canonicalize().expect("it is there");
    if !checkout.join(".git").exists() {
        notes::skipped(what, "the source is not a git checkout");
        return None;
    }
    Some(format!("file://{}", checkout.display()))
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn binary_from_cargo_install_drains_without_loss() {
    let Some(url) = repository("cargo install --git") else {
        return;
    };
    let _turn = cluster::turn().await;
    let directory = tempfile::tempdir().expect("a temporary directory");

    // A debug build takes a third of the time and tests the same code.
    let mut install = Command::new(std::env::var_os("CARGO").unwrap_or_else(|| "cargo".into()));
    install
        .args(["install", "--locked", "--debug", "--git", &url, "--root"])
        .arg(directory.path())
        .arg("mtxfleet");
    install
        .current_dir(directory.path())
        .env_remove("RUSTC_WORKSPACE_WRAPPER");

    let done = tokio::task::block_in_place(|| install.output()).expect("cargo runs");
    assert!(
        done.status.success(),
        "{}",
        String::from_utf8_lossy(&done.stderr)
    );

    let server = tokio::task::spawn_blocking(server_binary::find)
        .await
        .expect("no panic")
        .expect("it is available");
    drains_without_loss(&directory.path().join("bin/mtxfleet"), &server)
        .await
        .expect("it drains");
    notes::ran("a drain with the binary from cargo install --git");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_package_that_pip_builds_from_git_reads_through_a_drain() {
    let Some(url) = repository("pip install from a git URL") else {
        return;
    };
    let _turn = cluster::turn().await;
    let directory = tempfile::tempdir().expect("a temporary directory");
    let package = format!("git+{url}#subdirectory=agent/ai-client/python");
    let python = Python::install(&[&package], directory.path())
        .await
        .expect("it installs into an empty environment");
    reads_through_a_drain(&python, directory.path())
        .await
        .expect("it reads");
    notes::ran("the Python package that pip built from a git URL, in a drain");
}

async fn reads_through_a_drain(python: &Python, directory: &Path) -> Result<()> {
    let server = tokio::task::spawn_blocking(server_binary::find).await??;
    let fleet = Fleet::set_up(&programs::of_workspace("mtxfleet")?, &server, directory).await?;
    let _camera = fleet.camera()?;
    let config = fleet.worker("cam1", "py-1");
    let script = directory.join("reads.py");
    std::fs::write(
        &script,
        format!(
            "import mtxfleet\n\
             with mtxfleet.Stream('cam1', 'py-1', url='{}', cluster='fleet', agents={:?}, open_timeout=60) as stream:\n \
             for item in stream.events():\n  \
             print('gap' if isinstance(item, mtxfleet.Discontinuity) else 'frame', flush=True)\n",
            config.url, config.agents
        ),
    )?;

    let reader = python.spec("reader", &script, &[]).start(directory)?;
    let frames = || std::fs::read_to_string(reader.log_path()).unwrap_or_default();
    let reads = async |wanted: usize| {
        wait_for(
            format!("{wanted} frames"),
            TIMEOUT,
            async || -> Result<()> {
                let seen = frames();
                ensure!(
                    seen.matches("frame").count() >= wanted,
                    "{}",
                    reader.log_tail()
                );
                Ok(())
            },
        )
        .await
    };

    reads(60).await?;
    tokio::task::block_in_place(|| fleet.run(&["drain", "dist-1", "--wait"]))?;
    reads(frames().matches("frame").count() + 60).await?;
    ensure!(!frames().contains("gap"), "{}", reader.log_tail());
    Ok(())
}
