"""The base class of tests that start machines, cameras and players. Their first argument is mtxfleet's directory."""

import http.server
import itertools
import json
import os
import random
import shutil
import subprocess
import sys
import tempfile
import threading
import unittest
from pathlib import Path

from tests.lab.programs import FFMPEG, MEDIAMTX, TO_HASHES, hashes, plays, transport_options
from tests.lab.waiting import wait_for


class Case(unittest.TestCase):
    """Owns the files and processes of one test."""

    def setUp(self):
        self.program = Path(sys.argv[1]).resolve() / "mtxfleet"
        self.directory = Path(tempfile.mkdtemp(prefix="up-"))
        if not os.environ.get("MTXFLEET_KEEP_LOGS"):
            self.addCleanup(shutil.rmtree, self.directory, ignore_errors=True)
        self.network = f"127.{random.randint(128, 254)}.{random.randint(0, 255)}"
        self.numbers = itertools.count(1)
        self.video = self.directory / "video.mp4"

    def spawn(self, *command, stdin=subprocess.DEVNULL, **options):
        log = self.directory / f"{Path(command[0]).name}-{next(self.numbers)}.log"
        with log.open("wb") as output:
            process = subprocess.Popen(
                command, stdin=stdin, stdout=output, stderr=output, cwd=self.directory, **options
            )
        self.addCleanup(process.wait, 30)
        self.addCleanup(process.kill)
        process.output = lambda: log.read_text(errors="replace")
        return process

    def serve(self, handler, port=0):
        """Starts an HTTP server and returns its URL."""
        server = http.server.ThreadingHTTPServer(("127.0.0.1", port), handler)
        server.socket.listen(256)
        threading.Thread(target=server.serve_forever, daemon=True).start()
        self.addCleanup(server.server_close)
        self.addCleanup(server.shutdown)
        return f"http://127.0.0.1:{server.server_port}"

    def mediamtx(self, host, env=None, groups=None, **settings):
        """Starts a standalone server. Only RTSP over TCP is on, unless `settings` says otherwise."""
        file = self.directory / f"{host}.yml"
        defaults = {"rtspAddress": f"{host}:8554", "rtspTransports": ["tcp"], "paths": {"all_others": {}}}
        settings = {**defaults, **dict.fromkeys(("rtmp", "hls", "webrtc", "srt", "moq"), False), **settings}
        file.write_text(json.dumps(settings, indent=1))
        server = self.spawn(MEDIAMTX, file, env={**os.environ, **(env or {})}, extra_groups=groups)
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


def main():
    unittest.main(argv=[sys.argv[0], *sys.argv[2:]])
