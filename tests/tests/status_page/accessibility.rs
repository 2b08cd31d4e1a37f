//! Tests that the status page is accessible: on a phone, in dark mode, by keyboard and with a
//! screen reader.

use std::path::Path;
use std::time::Duration;

use anyhow::{Context as _, Result, bail, ensure};
use mtxfleet_tests::cluster::browser::{Browser, Screen, TAB};
use mtxfleet_tests::cluster::{self, programs};
use mtxfleet_tests::notes;
use serde_json::{Value, json};

use super::{DESKTOP, PHONE, Scenario, browser, open_on};

/// The accessibility checker. Its version is pinned because newer versions add rules.
const AXE: &str = "axe-core@4.14.1";
/// The time limit for downloading axe, which is 1.5 MB.
const DOWNLOAD_TIMEOUT: Duration = Duration::from_secs(60);

/// The rule sets: WCAG 2.2 levels A and AA, and axe's best practices.
const RULES: [&str; 6] = [
    "wcag2a",
    "wcag2aa",
    "wcag21a",
    "wcag21aa",
    "wcag22aa",
    "best-practice",
];

/// JavaScript that reduces axe's results to the rules that passed and the serious or critical
/// violations.
const SUMMARIZE: &str = "({ passes, violations }) => ({
    kept: passes.map(({ id }) => id),
    broken: violations.filter(({ impact }) => ['serious', 'critical'].includes(impact))
        .map(({ id, help, nodes }) => `${id}: ${help}: ${nodes.map(({ target }) => target)}`),
})";

/// JavaScript that lists all visible interactive elements.
const CONTROLS: &str = "[...document.querySelectorAll('a[href], button, input, summary')].filter((control) => \
     control.checkVisibility())";

/// JavaScript that records which controls receive the focus and show a focus outline.
const RECORD_FOCUS: &str = "
    window.reached = new Set();
    document.addEventListener('focusin', ({ target }) => {
        const { outlineStyle, outlineWidth } = getComputedStyle(target);
        if (outlineStyle !== 'none' && parseFloat(outlineWidth) > 0) window.reached.add(target);
    });
";

/// Downloads axe and returns its source code.
async fn fetch_axe(directory: &Path) -> Result<String> {
    let mut npm = tokio::process::Command::new(programs::find("npm")?);
    npm.args([
        "install",
        "--no-save",
        "--ignore-scripts",
        "--no-audit",
        "--no-fund",
        AXE,
        "--prefix",
    ])
    .arg(directory);

    let output = tokio::time::timeout(DOWNLOAD_TIMEOUT, npm.kill_on_drop(true).output())
        .await
        .context("npm timed out")??;
    let stderr = String::from_utf8_lossy(&output.stderr);
    ensure!(
        output.status.success(),
        "npm cannot install {AXE}: {}",
        stderr.lines().next().unwrap_or_default()
    );

    Ok(std::fs::read_to_string(
        directory.join("node_modules/axe-core/axe.min.js"),
    )?)
}

async fn passes_axe(browser: &Browser, axe: &str) -> Result<()> {
    let results = browser
        .run(&format!(
            "{axe}\nreturn axe.run({{ runOnly: {} }}).then({SUMMARIZE});",
            json!(RULES)
        ))
        .await?;
    let kept = results["kept"].as_array().context("no rules")?;
    for rule in ["color-contrast", "label", "target-size"] {
        ensure!(
            kept.iter().any(|kept| kept == rule),
            "the rule {rule} was not checked: {kept:?}"
        );
    }

    ensure!(results["broken"] == json!([]), "{:#}", results["broken"]);
    Ok(())
}

async fn fits(browser: &Browser, screen: Screen) -> Result<()> {
    let width = browser
        .run("return document.documentElement.scrollWidth;")
        .await?;
    ensure!(
        width
            .as_u64()
            .is_some_and(|width| width <= u64::from(screen.width)),
        "the page is {width} wide"
    );
    Ok(())
}

async fn is_reached_by_keyboard(browser: &Browser) -> Result<()> {
    browser.run(RECORD_FOCUS).await?;
    let controls = browser
        .run(&format!("return {CONTROLS}.length;"))
        .await?
        .as_u64()
        .context("no count")?;
    ensure!(controls > 8, "only {controls} controls");

    // The page is live, so controls can appear during a pass. A further pass must reach them.
    let unreached =
        "filter((control) => !window.reached.has(control)).map((control) => control.outerHTML)";
    let mut missed = Value::Null;
    for _ in 0..3 {
        browser.press(TAB, usize::try_from(controls)?).await?;
        missed = browser
            .run(&format!("return {CONTROLS}.{unreached};"))
            .await?;
        if missed == json!([]) {
            return Ok(());
        }
    }
    bail!("these controls get no focus, or show no focus outline: {missed:#}")
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn page_is_accessible_on_every_screen_and_theme() {
    if let Some(missing) = Browser::missing() {
        return notes::skipped("the accessibility of the status page", &missing);
    }
    let _turn = cluster::turn().await;
    let scene = Scenario::start().await.expect("the fleet starts");
    let axe = fetch_axe(scene.cluster.directory()).await;
    let browser = browser(&scene.cluster, &scene.at, DESKTOP)
        .await
        .expect("it opens");
    for screen in [DESKTOP, PHONE].into_iter().flat_map(|light| {
        [
            light,
            Screen {
                is_dark: true,
                ..light
            },
        ]
    }) {
        open_on(&browser, &scene.at, screen).await.expect("drawn");
        fits(&browser, screen)
            .await
            .unwrap_or_else(|error| panic!("{screen:?}: {error:#}"));
        is_reached_by_keyboard(&browser)
            .await
            .unwrap_or_else(|error| panic!("{screen:?}: {error:#}"));
        if let Ok(axe) = &axe {
            passes_axe(&browser, axe)
                .await
                .unwrap_or_else(|error| panic!("{screen:?}: {error:#}"));
        }
    }

    notes::ran("the status page by keyboard, on a phone and a desktop, in light and dark mode");
    match axe {
        Ok(_) => notes::ran(&format!("the status page checked with {AXE}")),
        Err(error) => notes::skipped("the status page checked with axe", &format!("{error:#}")),
    }
}
