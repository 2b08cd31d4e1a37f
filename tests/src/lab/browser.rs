//! Browsers as people have them: Chromium, without a window, on the pages that MediaMTX and agents serve.
//!
//! chromedriver speaks for it (W3C WebDriver, over HTTP). Chromium itself is started here, so that it ends with the lab,
//! and chromedriver joins it.

use std::os::unix::fs::MetadataExt as _;
use std::path::Path;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use serde::Deserialize;
use serde_json::{Value, json};

use super::agent::client;
use super::process::{Process, Recipe};
use super::programs;
use super::wait::wait_for;

/// Chromium needs some seconds on a busy machine.
const STARTS_WITHIN: Duration = Duration::from_secs(60);

/// In the page: notes each time that no new picture came for over a second. A page with `players/mtxfleet.js` shows its sessions
/// one after another in a `<video>` each: notes the time between two pictures where they change, too. MediaMTX's page for MoQ draws
/// its pictures itself, and closes each behind it.
const WATCH: &str = "
    const shown = () => window.player ? window.player.video : document.getElementById('video');
    const seen = { last: performance.now(), cuts: [], changes: [], longest: 0, drawn: 0 };
    const drew = new WeakMap(); // when each <video> had its last picture
    let before, stood;
    const picture = (video, now) => {
        const still = (now - seen.last) / 1000;
        // One picture alone ends no cut.
        if (still > 1) seen.cuts.push(still + (stood ? seen.cuts.pop() : 0));
        stood = still > 1;
        if (before && before !== video) seen.changes.push(still);
        else seen.longest = Math.max(seen.longest, still);
        seen.last = now;
        before = video;
    };
    // A busy page hears later of a picture than it is on screen.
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
        // It played beneath the one before. If its picture is newer than that one's last, the change itself shows a new picture.
        const top = shown();
        if (top !== before && drew.get(top) > drew.get(before)) picture(top, performance.now());
    };
    setInterval(look, 10);
    new MutationObserver(look).observe(document, { childList: true, subtree: true });
    window.seen = seen;
    window.shown = shown;
";

const LOOK: &str = "
    const video = window.shown();
    return { pictures: video?.getVideoPlaybackQuality?.().totalVideoFrames ?? window.seen.drawn,
             width: video?.videoWidth ?? video?.querySelector('canvas')?.width ?? 0,
             still: (performance.now() - window.seen.last) / 1000, cuts: window.seen.cuts, changes: window.seen.changes,
             longest: window.seen.longest,
             node: window.player?.node ?? null, url: location.href,
             message: document.getElementById('message')?.innerText ?? '' };
";

/// What a viewer sees.
#[derive(Debug, Clone, Deserialize)]
pub struct Seen {
    /// Decoded since the page began to play, or began again.
    pub pictures: u64,
    pub width: u32,
    /// Seconds since the picture changed last.
    pub still: f64,
    /// Seconds of each standstill of over a second that is over.
    pub cuts: Vec<f64>,
    /// Seconds between the last picture of a session and the first of the next, of `players/mtxfleet.js`.
    pub changes: Vec<f64>,
    /// The longest time between two pictures of one session, since [`Viewer::count_anew`].
    pub longest: f64,
    /// The node that it plays from, where the page says so: `players/mtxfleet.js` does.
    pub node: Option<String>,
    pub url: String,
    /// What the page says, instead of playing.
    pub message: String,
}

/// A Chromium with one page.
#[derive(Debug)]
pub struct Browser {
    session: String,
    _chromium: Process,
    _driver: Process,
}

/// What a page is looked at on.
#[derive(Debug, Clone, Copy)]
pub struct Screen {
    pub width: u32,
    pub height: u32,
    /// It scales pages as phones do.
    pub is_phone: bool,
    /// Its owner prefers dark pages.
    pub is_dark: bool,
}

/// The key that goes from one control of a page to the next, as WebDriver names it.
pub const TAB: char = '\u{e004}';

/// A viewer with one page.
#[derive(Debug)]
pub struct Viewer {
    name: String,
    browser: Browser,
}

/// What every Chromium here is started with: no window, its own folder, and nobody to talk to but the lab.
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
        // It looks up names of its maker all the same.
        "--host-resolver-rules=MAP * ~NOTFOUND, EXCLUDE 127.*",
    ];
    // Its sandbox refuses to be started by root, and only by root.
    let is_root = std::fs::metadata("/proc/self").is_ok_and(|own| own.uid() == 0);
    let fixed = fixed.into_iter().chain(is_root.then_some("--no-sandbox")).map(str::to_owned);
    fixed.chain([format!("--user-data-dir={}", profile.display())]).collect()
}

/// A Chromium for a page that plays by itself: its address is the argument that lacks.
///
/// # Errors
/// When there is no Chromium.
pub fn chromium(name: &str, profile: &Path) -> Result<Recipe> {
    Ok(Recipe::new(format!("{name}-chromium"), programs::find("chromium")?).args(arguments(profile)).args([
        "--autoplay-policy=no-user-gesture-required",
        // The lab is on loopback, which WebRTC leaves out as a rule.
        "--allow-loopback-in-peer-connection",
        "--disable-features=WebRtcHideLocalIpsWithMdns",
    ]))
}

impl Browser {
    /// Which program is missing, if any.
    #[must_use]
    pub fn missing() -> Option<String> {
        let found = programs::find("chromium").and_then(|_| programs::find("chromedriver"));
        found.err().map(|_| "chromium and chromedriver are not on PATH (Debian: chromium, chromium-driver)".to_owned())
    }

    /// Starts one that keeps its files in `folder`, and opens a page.
    ///
    /// # Errors
    /// When Chromium does not start, or there is no such page.
    pub async fn open(name: &str, url: &str, folder: &Path, logs: &Path) -> Result<Self> {
        let profile = folder.join(name);
        // The lab's certificates are its own.
        let mut chromium = chromium(name, &profile)?.args(["--remote-debugging-port=0", "--ignore-certificate-errors"]);
        if url.starts_with("https://") {
            // MoQ needs it.
            chromium.args.retain(|argument| argument != "--disable-quic");
        }
        let chromium = chromium.args(["about:blank"]);
        let mut chromium = chromium.start(logs)?;
        let driver = Recipe::new(format!("{name}-driver"), programs::find("chromedriver")?).args(["--port=0"]);
        let mut driver = driver.start(logs)?;
        let (mut debugger, mut port) = (String::new(), String::new());
        wait_for(format!("the browser of {name}"), STARTS_WITHIN, async || -> Result<()> {
            chromium.check_alive()?;
            driver.check_alive()?;
            let active = std::fs::read_to_string(profile.join("DevToolsActivePort"))?;
            debugger = active.lines().next().context("an empty file")?.to_owned();
            let log = std::fs::read_to_string(driver.log_path())?;
            let said = log.split_once("successfully on port ").context("chromedriver has no port yet")?.1;
            port = said.chars().take_while(char::is_ascii_digit).collect();
            Ok(())
        })
        .await?;
        let join = json!({ "capabilities": { "alwaysMatch": {
            "browserName": "chrome", "goog:chromeOptions": { "debuggerAddress": format!("127.0.0.1:{debugger}") },
        } } });
        let session = post(&format!("http://127.0.0.1:{port}/session"), &join).await?;
        let id = session["sessionId"].as_str().context("chromedriver gave no session")?;
        let session = format!("http://127.0.0.1:{port}/session/{id}");
        let browser = Self { session, _chromium: chromium, _driver: driver };
        browser.go(url).await?;
        Ok(browser)
    }

    /// Opens another page in the place of this one, or the same anew.
    ///
    /// # Errors
    /// When there is no such page.
    pub async fn go(&self, url: &str) -> Result<()> {
        self.say("url", &json!({ "url": url })).await?;
        Ok(())
    }

    /// Runs the body of a function in the page, and gives what it returns, or what the promise comes to that it returns.
    ///
    /// # Errors
    /// When it throws, or the browser does not answer.
    pub async fn run(&self, script: &str) -> Result<Value> {
        self.say("execute/sync", &json!({ "script": script, "args": [] })).await
    }

    /// Shows pages on this screen from now on.
    ///
    /// # Errors
    /// When the browser does not answer.
    pub async fn show_on(&self, screen: Screen) -> Result<()> {
        let Screen { width, height, is_phone, is_dark } = screen;
        let size = json!({ "width": width, "height": height, "deviceScaleFactor": 1, "mobile": is_phone });
        let colours = json!({ "name": "prefers-color-scheme", "value": if is_dark { "dark" } else { "light" } });
        for (command, params) in [
            ("Emulation.setDeviceMetricsOverride", size),
            ("Emulation.setEmulatedMedia", json!({ "features": [colours] })),
        ] {
            self.say("goog/cdp/execute", &json!({ "cmd": command, "params": params })).await?;
        }
        Ok(())
    }

    /// Presses a key so many times.
    ///
    /// # Errors
    /// When the browser does not answer.
    pub async fn press(&self, key: char, times: usize) -> Result<()> {
        let press = ["keyDown", "keyUp"].map(|does| json!({ "type": does, "value": key }));
        let presses: Vec<Value> = std::iter::repeat_n(press, times).flatten().collect();
        let presses = json!({ "type": "key", "id": "keyboard", "actions": presses });
        self.say("actions", &json!({ "actions": [presses] })).await?;
        Ok(())
    }

    async fn say(&self, command: &str, body: &Value) -> Result<Value> {
        post(&format!("{}/{command}", self.session), body).await
    }
}

impl Viewer {
    /// Which program is missing, if any.
    #[must_use]
    pub fn missing() -> Option<String> {
        Browser::missing()
    }

    /// Opens a page, and waits until it shows moving pictures.
    ///
    /// # Errors
    /// When Chromium does not start or the page does not play; the message says what the page says.
    pub async fn watch(name: &str, url: &str, folder: &Path, logs: &Path) -> Result<Self> {
        let viewer = Self { name: name.to_owned(), browser: Browser::open(name, url, folder, logs).await? };
        viewer.browser.run(WATCH).await?;
        viewer.wait_playing().await?;
        // From here on, a standstill counts.
        viewer.browser.run("window.seen.cuts.length = 0;").await?;
        Ok(viewer)
    }

    /// Runs the body of a function in its page.
    ///
    /// # Errors
    /// When it throws, or the browser does not answer.
    pub async fn run(&self, script: &str) -> Result<()> {
        self.browser.run(script).await.map(drop)
    }

    /// What was late before does not count any more.
    ///
    /// # Errors
    /// When the browser does not answer.
    pub async fn count_anew(&self) -> Result<()> {
        self.run("window.seen.longest = 0;").await
    }

    /// What it sees now.
    ///
    /// # Errors
    /// When the browser does not answer.
    pub async fn look(&self) -> Result<Seen> {
        Ok(serde_json::from_value(self.browser.run(LOOK).await?)?)
    }

    /// Waits until pictures move.
    ///
    /// # Errors
    /// When they do not.
    pub async fn wait_playing(&self) -> Result<()> {
        wait_for(format!("{} to play", self.name), STARTS_WITHIN, async || -> Result<()> {
            let seen = self.look().await?;
            ensure!(seen.width > 0 && seen.pictures > 25 && seen.still < 0.5, "{seen:?}");
            Ok(())
        })
        .await
    }
}

/// The answer's `value`.
async fn post(url: &str, body: &Value) -> Result<Value> {
    let answer = client().post(url).timeout(STARTS_WITHIN).json(body).send().await?;
    let (status, mut said): (_, Value) = (answer.status(), answer.json().await?);
    ensure!(status.is_success(), "chromedriver, asked {:.300}, answered {status}: {said}", body.to_string());
    Ok(said["value"].take())
}
