//! Runs headless Chromium on the pages that MediaMTX and the agents serve.
//!
//! Tests control the browser through chromedriver (W3C WebDriver). This module starts Chromium
//! itself, so that it exits with the test cluster, and chromedriver attaches to it.

use std::os::unix::fs::MetadataExt as _;
use std::path::Path;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use serde::Deserialize;
use serde_json::{Value, json};

use super::agent::client;
use super::process::{Process, ProcessSpec};
use super::programs;
use super::wait::wait_for;

/// The timeout for starting the browser. Chromium needs several seconds to start on a busy machine.
const STARTUP_TIMEOUT: Duration = Duration::from_secs(60);

/// A script that runs in the page and records every freeze of more than a second.
/// `players/mtxfleet.js` plays each session in its own `<video>` element, so the script also
/// records the gap at each switch. MediaMTX's MoQ page draws frames itself, so there the script
/// counts calls of `VideoFrame.close`.
const MONITOR_SCRIPT: &str = "
    const shown = () => window.player ? window.player.video : document.getElementById('video');
    const seen = { last: performance.now(), cuts: [], changes: [], longest: 0, drawn: 0 };
    const drew = new WeakMap(); // time of the last frame of each <video>
    let before, stood;
    const picture = (video, now) => {
        const still = (now - seen.last) / 1000;
        // If only a single frame was shown since the last freeze, count both freezes as one.
        if (still > 1) seen.cuts.push(still + (stood ? seen.cuts.pop() : 0));
        stood = still > 1;
        if (before && before !== video) seen.changes.push(still);
        else seen.longest = Math.max(seen.longest, still);
        seen.last = now;
        before = video;
    };
    // Use the presentation time, because a busy page runs this callback late.
    const pictureOf = (video) => (_, { presentationTime }) => {
        drew.set(video, presentationTime);
        video.requestVideoFrameCallback(pictureOf(video));
        if (video === shown()) picture(video, presentationTime);
    };
    const close = window.VideoFrame?.prototype.close;
    if (close) VideoFrame.prototype.close = function () {
        if (!(shown() instanceof HTMLVideoElement)) { seen.drawn += 1; picture(shown(), performance.now()); }
        return close.call(this);
    };
    const look = () => {
        for (const video of document.querySelectorAll('video')) {
            if (drew.has(video)) continue;
            drew.set(video, 0);
            video.requestVideoFrameCallback(pictureOf(video));
        }
        // The new `<video>` element was already playing, hidden behind the old one. If its frame is newer, the switch
        // itself shows a new frame.
        const top = shown();
        if (top !== before && drew.get(top) > drew.get(before)) picture(top, performance.now());
    };
    setInterval(look, 10);
    new MutationObserver(look).observe(document, { childList: true, subtree: true });
    window.seen = seen;
    window.shown = shown;
";

const SAMPLE_SCRIPT: &str = "
    const video = window.shown();
    return { pictures: video?.getVideoPlaybackQuality?.().totalVideoFrames ?? window.seen.drawn,
             width: video?.videoWidth ?? video?.querySelector('canvas')?.width ?? 0,
             still: (performance.now() - window.seen.last) / 1000, cuts: window.seen.cuts, changes: window.seen.changes,
             longest: window.seen.longest,
             node: window.player?.node ?? null, url: location.href,
             message: document.getElementById('message')?.innerText ?? '' };
";

/// The playback state of a viewer's page.
#[derive(Debug, Clone, Deserialize)]
pub struct PlaybackState {
    /// Frames decoded since playback last started.
    #[serde(rename = "pictures")]
    pub frames: u64,
    pub width: u32,
    /// Seconds since the last new frame.
    #[serde(rename = "still")]
    pub since_last_frame: f64,
    /// The length in seconds of each finished freeze that lasted more than a second.
    #[serde(rename = "cuts")]
    pub freezes: Vec<f64>,
    /// For each time that `players/mtxfleet.js` switched to a new playback session, the seconds
    /// between the old session's last frame and the new session's first.
    pub changes: Vec<f64>,
    /// The longest gap in seconds between two frames of one session since
    /// [`Viewer::reset_longest_gap`].
    #[serde(rename = "longest")]
    pub longest_gap: f64,
    /// The node that the page plays from. Only `players/mtxfleet.js` reports it.
    pub node: Option<String>,
    pub url: String,
    /// The message that the page shows instead of video.
    pub message: String,
}

/// A Chromium instance with one page.
#[derive(Debug)]
pub struct Browser {
    session: String,
    _chromium: Process,
    _driver: Process,
}

/// The screen that the browser emulates.
#[derive(Debug, Clone, Copy)]
pub struct Screen {
    pub width: u32,
    pub height: u32,
    /// Whether pages are scaled as on a phone.
    pub is_phone: bool,
    /// Whether the user prefers a dark colour scheme.
    pub is_dark: bool,
}

/// The WebDriver code of the Tab key.
pub const TAB: char = '\u{e004}';

/// A browser that plays one stream.
#[derive(Debug)]
pub struct Viewer {
    name: String,
    browser: Browser,
}

/// Returns the arguments for every Chromium: headless, with its own profile, and restricted to
/// loopback addresses.
#[must_use]
pub fn arguments(profile: &Path) -> Vec<String> {
    let fixed = [
        "--headless=new",
        "--disable-gpu",
        "--disable-dev-shm-usage",
        "--no-first-run",
        "--disable-background-networking",
        "--disable-component-update",
        "--disable-sync",
        "--disable-quic",
        // Chromium looks up Google hosts despite the flags above, so block all name resolution.
        "--host-resolver-rules=MAP * ~NOTFOUND, EXCLUDE 127.*",
    ];

    // The sandbox does not start as root, so disable it only in that case.
    let is_root = std::fs::metadata("/proc/self").is_ok_and(|own| own.uid() == 0);
    let fixed = fixed
        .into_iter()
        .chain(is_root.then_some("--no-sandbox"))
        .map(str::to_owned);
    fixed
        .chain([format!("--user-data-dir={}", profile.display())])
        .collect()
}

/// Returns the command for a Chromium that autoplays video. The caller appends the page's URL.
///
/// # Errors
/// Fails if Chromium is not installed.
pub fn chromium(name: &str, profile: &Path) -> Result<ProcessSpec> {
    Ok(
        ProcessSpec::new(format!("{name}-chromium"), programs::find("chromium")?)
            .args(arguments(profile))
            .args([
                "--autoplay-policy=no-user-gesture-required",
                // The test cluster runs on loopback, which WebRTC excludes by default.
                "--allow-loopback-in-peer-connection",
                "--disable-features=WebRtcHideLocalIpsWithMdns",
            ]),
    )
}

impl Browser {
    /// Returns a message if Chromium or chromedriver is not installed.
    #[must_use]
    pub fn missing() -> Option<String> {
        let found = programs::find("chromium").and_then(|_| programs::find("chromedriver"));
        found.err().map(|_| {
            "chromium and chromedriver are not on PATH (Debian: chromium, chromium-driver)"
                .to_owned()
        })
    }

    /// Starts a browser with its profile in `directory`, and opens a page.
    ///
    /// # Errors
    /// Fails if Chromium does not start or the page cannot be loaded.
    pub async fn open(name: &str, url: &str, directory: &Path, logs: &Path) -> Result<Self> {
        let profile = directory.join(name);
        // Ignore certificate errors, because the test cluster's certificates come from its own
        // certificate authority.
        let mut chromium = chromium(name, &profile)?
            .args(["--remote-debugging-port=0", "--ignore-certificate-errors"]);
        if url.starts_with("https://") {
            // Media over QUIC (MoQ) needs QUIC, which the default arguments disable.
            chromium
                .args
                .retain(|argument| argument != "--disable-quic");
        }

        let chromium = chromium.args(["about:blank"]);
        let mut chromium = chromium.start(logs)?;
        let driver = ProcessSpec::new(format!("{name}-driver"), programs::find("chromedriver")?)
            .args(["--port=0"]);
        let mut driver = driver.start(logs)?;
        let mut debugger = String::new();
        let mut port = String::new();
        wait_for(
            format!("the browser of {name}"),
            STARTUP_TIMEOUT,
            async || -> Result<()> {
                chromium.check_alive()?;
                driver.check_alive()?;
                let active = std::fs::read_to_string(profile.join("DevToolsActivePort"))?;
                debugger = active.lines().next().context("an empty file")?.to_owned();

                let log = std::fs::read_to_string(driver.log_path())?;
                let rest = log
                    .split_once("successfully on port ")
                    .context("chromedriver has no port yet")?
                    .1;
                port = rest.chars().take_while(char::is_ascii_digit).collect();
                Ok(())
            },
        )
        .await?;

        let join = json!({ "capabilities": { "alwaysMatch": {
            "browserName": "chrome", "goog:chromeOptions": { "debuggerAddress": format!("127.0.0.1:{debugger}") },
        } } });
        let session = post(&format!("http://127.0.0.1:{port}/session"), &join).await?;
        let id = session["sessionId"]
            .as_str()
            .context("chromedriver returned no session ID")?;
        let session = format!("http://127.0.0.1:{port}/session/{id}");
        let browser = Self {
            session,
            _chromium: chromium,
            _driver: driver,
        };

        browser.go(url).await?;
        Ok(browser)
    }

    /// Navigates to a URL, or reloads the page if the URL is the same.
    ///
    /// # Errors
    /// Fails if the page cannot be loaded.
    pub async fn go(&self, url: &str) -> Result<()> {
        self.send("url", &json!({ "url": url })).await?;
        Ok(())
    }

    /// Runs a function body in the page and returns its result. A returned promise is awaited.
    ///
    /// # Errors
    /// Fails if the script throws or the browser does not respond.
    pub async fn run(&self, script: &str) -> Result<Value> {
        self.send("execute/sync", &json!({ "script": script, "args": [] }))
            .await
    }

    /// Emulates this screen from now on.
    ///
    /// # Errors
    /// Fails if the browser does not respond.
    pub async fn show_on(&self, screen: Screen) -> Result<()> {
        let Screen {
            width,
            height,
            is_phone,
            is_dark,
        } = screen;
        let size =
            json!({ "width": width, "height": height, "deviceScaleFactor": 1, "mobile": is_phone });
        let colours = json!({ "name": "prefers-color-scheme", "value": if is_dark { "dark" } else { "light" } });
        for (command, params) in [
            ("Emulation.setDeviceMetricsOverride", size),
            (
                "Emulation.setEmulatedMedia",
                json!({ "features": [colours] }),
            ),
        ] {
            self.send(
                "goog/cdp/execute",
                &json!({ "cmd": command, "params": params }),
            )
            .await?;
        }

        Ok(())
    }

    /// Presses a key repeatedly.
    ///
    /// # Errors
    /// Fails if the browser does not respond.
    pub async fn press(&self, key: char, times: usize) -> Result<()> {
        let press = ["keyDown", "keyUp"].map(|does| json!({ "type": does, "value": key }));
        let presses: Vec<Value> = std::iter::repeat_n(press, times).flatten().collect();
        let presses = json!({ "type": "key", "id": "keyboard", "actions": presses });
        self.send("actions", &json!({ "actions": [presses] }))
            .await?;
        Ok(())
    }

    async fn send(&self, command: &str, body: &Value) -> Result<Value> {
        post(&format!("{}/{command}", self.session), body).await
    }
}

impl Viewer {
    /// Returns a message if Chromium or chromedriver is not installed.
    #[must_use]
    pub fn missing() -> Option<String> {
        Browser::missing()
    }

    /// Opens a page and waits until video is playing.
    ///
    /// # Errors
    /// Fails if Chromium does not start or the video does not play. The error includes the page's
    /// own message.
    pub async fn watch(name: &str, url: &str, directory: &Path, logs: &Path) -> Result<Self> {
        let viewer = Self {
            name: name.to_owned(),
            browser: Browser::open(name, url, directory, logs).await?,
        };
        viewer.browser.run(MONITOR_SCRIPT).await?;
        viewer.wait_playing().await?;
        // Ignore freezes during start-up.
        viewer.browser.run("window.seen.cuts.length = 0;").await?;
        Ok(viewer)
    }

    /// Runs a function body in the page.
    ///
    /// # Errors
    /// Fails if the script throws or the browser does not respond.
    pub async fn run(&self, script: &str) -> Result<()> {
        self.browser.run(script).await.map(drop)
    }

    /// Resets the longest gap between frames to zero.
    ///
    /// # Errors
    /// Fails if the browser does not respond.
    pub async fn reset_longest_gap(&self) -> Result<()> {
        self.run("window.seen.longest = 0;").await
    }

    /// Returns the current playback state.
    ///
    /// # Errors
    /// Fails if the browser does not respond.
    pub async fn sample(&self) -> Result<PlaybackState> {
        Ok(serde_json::from_value(
            self.browser.run(SAMPLE_SCRIPT).await?,
        )?)
    }

    /// Waits until video is playing.
    ///
    /// # Errors
    /// Fails on timeout.
    pub async fn wait_playing(&self) -> Result<()> {
        wait_for(
            format!("{} to play", self.name),
            STARTUP_TIMEOUT,
            async || -> Result<()> {
                let state = self.sample().await?;
                ensure!(
                    state.width > 0 && state.frames > 25 && state.since_last_frame < 0.5,
                    "{state:?}"
                );
                Ok(())
            },
        )
        .await
    }
}

/// Sends a WebDriver command and returns the `value` field of the response.
async fn post(url: &str, body: &Value) -> Result<Value> {
    let answer = client()
        .post(url)
        .timeout(STARTUP_TIMEOUT)
        .json(body)
        .send()
        .await?;
    let status = answer.status();
    let mut rest: Value = answer.json().await?;
    ensure!(
        status.is_success(),
        "chromedriver answered the request {:.300} with {status}: {rest}",
        body.to_string()
    );

    Ok(rest["value"].take())
}
