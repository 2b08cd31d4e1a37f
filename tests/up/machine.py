"""Runs `mtxfleet up` in the foreground. Each machine has a random loopback address, on which its ports are free."""

import base64
import contextlib
import http.server
import itertools
import json
import os
import random
import re
import shutil
import signal
import subprocess
import sys
import tempfile
import threading
import time
import unittest
import urllib.error
import urllib.request
from pathlib import Path

MTXFLEET = str(Path(sys.argv[1]).resolve() / "mtxfleet")
MEDIAMTX = os.environ.get("MEDIAMTX_BIN") or shutil.which("mediamtx")
FFMPEG = ("ffmpeg", "-nostdin", "-loglevel", "error")
TO_HASHES = ("-map", "0:v", "-fps_mode", "passthrough", "-flush_packets", "1", "-f", "framemd5", "-")


def wait_for(what, poll, within=60):
    deadline = time.monotonic() + within
    while not (found := poll()):
        assert time.monotonic() < deadline, f"timed out while waiting for {what}"
        time.sleep(0.1)
    return found


def request(url, method="GET", body=None, login=None, headers=None):
    """Returns the status, which is 0 without a connection, and the body."""
    headers = {"Content-Type": "application/json", **(headers or {})}
    if login:
        headers["Authorization"] = "Basic " + base64.b64encode(login.encode()).decode()
    data = body if body is None or isinstance(body, bytes) else json.dumps(body).encode()
    opener = urllib.request.build_opener(urllib.request.ProxyHandler({}))
    try:
        response = opener.open(urllib.request.Request(url, data, headers, method=method), timeout=60)
    except urllib.error.HTTPError as error:
        response = error
    except OSError as error:
        return 0, str(error)
    with response:
        content = response.read()
        return response.status, json.loads(content) if content.startswith((b"{", b"[")) else content


def transport_options(url, transport):
    return ("-rtsp_transport", transport) if url.startswith("rtsp") else ()


def plays(url, transport="tcp"):
    command = (
        *FFMPEG,
        *transport_options(url, transport),
        "-analyzeduration",
        "500000",
        "-i",
        url,
        "-frames:v",
        "1",
        "-f",
        "null",
        "-",
    )
    with contextlib.suppress(subprocess.TimeoutExpired):
        return subprocess.run(command, capture_output=True, timeout=30, check=False).returncode == 0
    return False


def hashes(text):
    return re.findall(r", ([0-9a-f]{32})\n", text)


class Case(unittest.TestCase):
    """Owns the files and processes of one test."""

    def setUp(self):
        self.directory = Path(tempfile.mkdtemp(prefix="up-"))
        if not os.environ.get("MTXFLEET_KEEP_LOGS"):
            self.addCleanup(shutil.rmtree, self.directory, ignore_errors=True)
        self.network = f"127.{random.randint(128, 254)}.{random.randint(0, 255)}"
        self.numbers = itertools.count(1)
        self.video = self.directory / "video.mp4"

    def spawn(self, *command, **options):
        log = self.directory / f"{Path(command[0]).name}-{next(self.numbers)}.log"
        with log.open("wb") as output:
            process = subprocess.Popen(
                command, stdin=subprocess.DEVNULL, stdout=output, stderr=output, cwd=self.directory, **options
            )
        self.addCleanup(process.wait, 30)
        self.addCleanup(process.kill)
        process.output = lambda: log.read_text(errors="replace")
        return process

    def serve(self, handler):
        """Starts an HTTP server and returns its URL."""
        server = http.server.ThreadingHTTPServer(("127.0.0.1", 0), handler)
        server.socket.listen(256)
        threading.Thread(target=server.serve_forever, daemon=True).start()
        self.addCleanup(server.server_close)
        self.addCleanup(server.shutdown)
        return f"http://127.0.0.1:{server.server_port}"

    def mediamtx(self, host, env=None, **settings):
        """Starts a standalone server. Only RTSP over TCP is on, unless `settings` says otherwise."""
        file = self.directory / f"{host}.yml"
        defaults = {"rtspAddress": f"{host}:8554", "rtspTransports": ["tcp"], "paths": {"all_others": {}}}
        settings = {**defaults, **dict.fromkeys(("rtmp", "hls", "webrtc", "srt", "moq"), False), **settings}
        file.write_text(json.dumps(settings, indent=1))
        server = self.spawn(MEDIAMTX, file, env={**os.environ, **(env or {})})
        server.file = file
        wait_for("MediaMTX", lambda: "[RTSP]" in server.output() or server.poll())
        self.assertIsNone(server.poll(), server.output())
        return server

    def publish(self, url, transport="tcp"):
        if not self.video.exists():
            source = ("-f", "lavfi", "-i", "testsrc2=size=160x90:rate=10:duration=600")
            subprocess.run((*FFMPEG, *source, "-preset", "ultrafast", "-g", "10", self.video), check=True)
        kind = {"rtsp": "rtsp", "rtmp": "flv", "srt": "mpegts"}[url.partition(":")[0]]
        return self.spawn(
            *FFMPEG, "-re", "-i", self.video, "-c", "copy", "-f", kind, *transport_options(url, transport), url
        )

    def camera(self):
        """Starts an IP camera and returns its URL."""
        self.mediamtx(f"{self.network}.200")
        self.publish(url := f"rtsp://{self.network}.200:8554/camera")
        return url

    def watch(self, url, transport="tcp"):
        wait_for(url, lambda: plays(url, transport))
        viewer = self.spawn(*FFMPEG, *transport_options(url, transport), "-i", url, *TO_HASHES)
        wait_for(f"frames from {url}", lambda: hashes(viewer.output()))
        return viewer

    def assert_every_frame(self, viewer):
        wanted = len(hashes(viewer.output())) + 10
        wait_for("more frames", lambda: len(hashes(viewer.output())) >= wanted or viewer.poll() is not None)
        self.assertIsNone(viewer.poll(), viewer.output()[-2000:])
        sent = hashes(subprocess.check_output((*FFMPEG, "-i", self.video, *TO_HASHES), text=True))
        numbers = [sent.index(frame) if frame in sent else -1 for frame in hashes(viewer.output())]
        self.assertEqual([pair for pair in itertools.pairwise(numbers) if pair[1] != pair[0] + 1], [])


class Machine:
    prefix = ()

    def __init__(self, case, number):
        self.case, self.name, self.host = case, f"m{number}", f"{case.network}.{number}"
        self.home = case.directory / self.name
        self.files = self.home / "fleet"
        (self.home / "bin").mkdir(parents=True)
        (self.home / "bin/mediamtx").symlink_to(MEDIAMTX)
        self.environment = {
            "HOME": str(self.home),
            "PATH": f"{self.home}/bin:/usr/bin:/bin",
            "MTXFLEET_ASKS_THIS_MACHINE_ONLY": "true",
        }
        self.process, self.logins = None, {}
        # The balancer needs the sockets in its directory to stop its processes.
        case.addCleanup(wait_for, f"the processes of {self.name} to exit", lambda: not self.has_processes())

    def has_processes(self):
        for command_line in Path("/proc").glob("[0-9]*/cmdline"):
            with contextlib.suppress(OSError):
                if bytes(self.files) in command_line.read_bytes():
                    return True
        return False

    def try_up(self, *arguments):
        """Returns the output once the machine is up or the command has failed."""
        options = ("--directory", self.files, "--advertise", self.host, "--name", self.name)
        process = self.case.spawn(*self.prefix, MTXFLEET, "up", *options, *arguments, env=self.environment)
        wait_for(f"{self.name} to start", lambda: "Ctrl-C" in process.output() or process.poll() is not None, 240)
        self.process = process
        return process.output()

    def up(self, *arguments):
        output = self.try_up("--yes", *arguments)
        self.case.assertIsNone(self.process.poll(), output)
        self.logins.update((name, f"{name}:{password}") for name, password in re.findall(r"//(\w+):(\w+)@", output))
        return self

    def join(self, other):
        (self.home / "invitation").write_text(other.run("invite"))
        self.logins = other.logins
        return self.up("--join", self.home / "invitation")

    def interrupt(self):
        self.process.send_signal(signal.SIGINT)
        self.case.assertEqual(self.process.wait(150), 0, self.process.output())

    def run(self, *arguments, status=0):
        done = subprocess.run(
            (*self.prefix, MTXFLEET, *arguments),
            env=self.environment,
            stdin=subprocess.DEVNULL,
            capture_output=True,
            text=True,
            timeout=240,
            check=False,
        )
        self.case.assertEqual(done.returncode, status, done.stdout + done.stderr)
        return done.stdout + done.stderr

    def url(self, user, stream, scheme="rtsp", port=8554):
        return f"{scheme}://{self.logins[user]}@{self.host}:{port}/{stream}"

    def owner(self, stream):
        views = request(f"http://{self.host}:8780/v1/streams")[1]
        return next(
            (view["node"] for view in views if view["name"] == stream and view["owned"] and view["flowing"]), None
        )


def main():
    unittest.main(argv=[sys.argv[0], *sys.argv[2:]])
