"""Opens the camera pages and the status page in Chromium. MTXFLEET_SCREENSHOTS names a directory for screenshots."""

import base64
import os
import re
import subprocess
from pathlib import Path

from tests.lab.case import Case, main
from tests.lab.foreground import Foreground
from tests.lab.waiting import wait_for
from tests.lab.web import request

PLAYING = "[...document.querySelectorAll('.tile')].filter((tile) => tile.querySelector('video')?.currentTime > 0).map((tile) => tile.lastChild.textContent)"


class Browser:
    def __init__(self, case):
        driver = case.spawn("chromedriver", "--port=0")
        port = wait_for("chromedriver", lambda: re.search(r"successfully on port (\d+)", driver.output()))[1]
        self.url = f"http://127.0.0.1:{port}/session"
        flags = [
            "--headless",
            "--no-sandbox",
            "--disable-gpu",
            "--disable-dev-shm-usage",
            "--no-proxy-server",
            "--disable-component-update",
            "--allow-loopback-in-peer-connection",
            "--use-fake-ui-for-media-stream",
            "--use-fake-device-for-media-stream",
            "--disable-features=WebRtcHideLocalIpsWithMdns",
            "--host-resolver-rules=MAP * ~NOTFOUND, EXCLUDE 127.*",
        ]
        options = {"args": flags, "prefs": {"download.default_directory": str(case.directory)}}
        self.url += "/" + self.call("", {"capabilities": {"alwaysMatch": {"goog:chromeOptions": options}}})["sessionId"]
        case.addCleanup(request, self.url, "DELETE")

    def call(self, path, body=None):
        status, response = request(self.url + path, "GET" if body is None else "POST", body)
        assert status == 200, response
        return response["value"]

    def open(self, url, width=1280, height=720):
        size = {"width": width, "height": height, "deviceScaleFactor": 1, "mobile": width < 600}
        self.call("/goog/cdp/execute", {"cmd": "Emulation.setDeviceMetricsOverride", "params": size})
        self.call("/url", {"url": url})

    def evaluate(self, expression):
        return self.call("/execute/sync", {"script": f"return {expression}", "args": []})

    def wait_for(self, what, condition):
        try:
            wait_for(what, condition)
        except TimeoutError as error:
            self.screenshot("failure")
            raise AssertionError((self.evaluate(PLAYING), self.evaluate("document.body.innerText"))) from error

    def wait_for_text(self, pattern):
        self.wait_for(pattern, lambda: re.search(pattern, self.evaluate("document.body.innerText")))

    def wait_for_playing(self, names):
        self.wait_for(names, lambda: self.evaluate(PLAYING) == names)

    def screenshot(self, name):
        if directory := os.environ.get("MTXFLEET_SCREENSHOTS"):
            Path(directory, f"{name}.png").write_bytes(base64.b64decode(self.call("/screenshot")))


class Pages(Case):
    def test_pages(self):
        machine, camera = Foreground(self, 1).up(), self.camera()
        names = [f"site/cam{number}" for number in range(1, int(os.environ.get("MTXFLEET_CAMERAS", "10")) + 1)]
        (self.directory / "cameras.csv").write_text("name,url\n" + "".join(f"{name},{camera}\n" for name in names))
        machine.mtxfleet("import", self.directory / "cameras.csv", "--yes")
        wait_for("the cameras", lambda: machine.mtxfleet("streams").count("streaming") == len(names))
        self.check_access(machine)

        browser = Browser(self)
        for port in 8889, 8888:
            browser.open(machine.url("viewer", "", "http", port), 390, 680)
            browser.wait_for_playing(names[:3])
            self.assertEqual(browser.evaluate("document.documentElement.scrollWidth"), 390)
            browser.screenshot(f"phone-{port}")
            browser.evaluate("scrollTo(0, document.body.scrollHeight)")
            browser.wait_for_playing(names[-4:])
            browser.evaluate("document.querySelector('.tile a').click()")
            browser.wait_for_text(rf"(?s)H\.264.*160 × 90.*rtsp://{machine.address}:8554/site/cam1.*Download clip")
            browser.wait_for_playing(names[:1])

        browser.open(machine.url("viewer", "#site/cam1", "http", 8888))
        browser.wait_for_text("Download clip")
        browser.screenshot("camera")
        browser.evaluate("document.querySelector('form button').click()")
        (clip,) = wait_for("the clip", lambda: list(self.directory.glob("site-cam1_*.mp4")))
        self.assertIn(b"codec_name=h264", subprocess.check_output(("ffprobe", "-v", "error", "-show_streams", clip)))
        browser.evaluate("document.querySelector('h1 a').click()")
        # These are more streams than a browser has connections to one server.
        browser.wait_for_playing(names[:9])
        browser.screenshot("grid")
        self.check_status_page(browser, machine)

    def check_access(self, machine):
        anna = re.search(r"//(anna:\w+)@", machine.mtxfleet("user", "add", "anna", "--watch", "site/cam2"))[1]
        pages = f"http://{machine.address}:8888/mtxfleet/cameras"
        self.assertEqual(request(f"{pages}/list", login=anna)[1]["cameras"], {"site/cam2": True})
        for login in None, "anna:wrong", "nobody:wrong":
            self.assertEqual(request(f"{pages}/list", login=login)[0], 401)

        token = {"Authorization": f"Bearer {(machine.files / 'http.token').read_text().strip()}"}
        for route in "recordings", "clip":
            self.assertEqual(request(f"{pages}/{route}/site/cam2", login=anna)[0], 403)
            self.assertEqual(request(f"{pages}/{route}/site/cam2", headers=token)[0], 403)
        self.assertEqual(request(f"{pages}/../../v1/fleet")[0], 404)

    def check_status_page(self, browser, machine):
        browser.open(f"http://{machine.address}:8780/", height=1400)
        second = Foreground(self, 2).join(machine)
        browser.wait_for_text(r"(?s)Machines.*m1\s+ingestion.*m1\s+distribution.*m2\s+ingestion.*m2\s+distribution")
        second.process.kill()
        browser.wait_for_text("m2 stopped responding without a drain")
        browser.screenshot("status")


if __name__ == "__main__":
    main()
