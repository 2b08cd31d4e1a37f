"""Stages everyday events at MediaMTX and at a fleet, and compares what clients see."""

import base64
import http.client
import os
import re
import signal
import time
import unittest
import uuid
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

from tests.lab.case import main
from tests.lab.numbered import Camera, Viewer, wait_for_frames
from tests.lab.programs import FFMPEG, TO_HASHES, execute, hashes, plays, run, transport_options
from tests.lab.waiting import wait_for
from tests.lab.web import request
from tests.up.applications import LOGIN, Fleet, api

PORTS = {"rtmp": 1935, "hls": 8888, "webrtc": 8889, "srt": 8890, "playback": 9996, "metrics": 9998}
# A distribution node would make the viewer wait for 10 s.
MAX_REFUSAL_SECONDS = 8
SPECIFICATION = os.environ.get("MEDIAMTX_OPENAPI")


def exchange(host, port, path, method="GET", **headers):
    """Returns the response without following a redirect."""
    connection = http.client.HTTPConnection(host, port, timeout=30)
    connection.request(method, path, b"", {name.replace("_", "-"): value for name, value in headers.items()})
    response = connection.getresponse()
    connection.close()
    return response


class Both(Fleet):
    def setUp(self):
        super().setUp()
        self.single = f"{self.network}.100"
        self.server(self.single, **self.settings(self.single))
        self.host, _ = self.fleet(**self.settings(f"{self.network}.1"))
        self.hosts = self.single, self.host

    def settings(self, host):
        hook = f"sh -c 'echo $MTX_SOURCE_ID >{self.directory}/{host}.id'"
        return {
            **dict.fromkeys(PORTS, True),
            **{f"{name}Address": f"{host}:{port}" for name, port in PORTS.items()},
            "webrtcLocalUDPAddress": f"{host}:8189",
            "readTimeout": "25s",
            "apiAllowOrigins": ["https://*.example.com"],
            "pathDefaults": {"record": True, "recordPath": f"{self.directory}/{host}/%path/%Y-%m-%d_%H-%M-%S-%f"},
            "paths": {"cam": {"runOnAvailable": hook}, "all": {}},
        }

    def compare(self, observe):
        with self.subTest(observe.__name__):
            self.maxDiff = None
            self.assertEqual(observe(self.host), observe(self.single))

    def start_cameras(self):
        cameras = [self.publish(f"rtsp://{host}:8554/cam") for host in self.hosts]
        return cameras, [self.watch(f"rtsp://{host}:8554/cam") for host in self.hosts]


class Events(Both):
    def test_events_equal_those_at_mediamtx(self):
        self.assertEqual(self.metric_names(self.single) - self.metric_names(self.host), set())
        self.source = self.camera()
        cameras, viewers = self.start_cameras()
        for observe in self.offline, self.ports, self.publisher_of_hook, self.headers, self.deleted, self.recording:
            self.compare(observe)

        for action, seconds in (signal.SIGSTOP, 9), (signal.SIGCONT, 2):
            for camera in cameras:
                camera.send_signal(action)
            time.sleep(seconds)
        for viewer in viewers:
            self.assert_every_frame(viewer)

        wait_for("the end of the stall", lambda: "camera_gone" not in self.health())
        api(self.host, "config/paths/delete/cam", "DELETE")
        cameras[1].kill()
        time.sleep(13)
        wait_for("no report of the deleted camera", lambda: "camera_gone" not in self.health())

        self.check_that_a_brief_deletion_disconnects_waiting_viewers()
        self.check_that_a_reused_name_shows_no_old_frame()
        self.check_that_a_new_path_disconnects_those_who_wait_under_a_pattern()
        self.check_that_a_replaced_publisher_cannot_return_during_other_writes()
        self.check_that_no_node_lets_a_publisher_pose_as_a_camera()
        self.check_that_a_new_camera_starts_with_its_segment_length()
        self.check_that_a_backup_without_the_balancer_does_not_replace_a_complete_one()
        self.check_that_a_draining_node_does_not_expect_a_deleted_camera()
        self.check_that_a_rejected_path_blocks_no_other()
        self.check_that_require_auth_lists_each_client_of_the_balancer()
        wait_for("401 instead of 404", lambda: request(f"http://{self.host}:8888/typo/index.m3u8")[0] == 401)

    def check_that_require_auth_lists_each_client_of_the_balancer(self):
        url = f"rtsp://{self.host}:8554/listed"
        self.publish(url)
        viewers = [self.watch(url) for _ in range(3)]
        wait_for("the viewers", lambda: len(api(self.host, "paths/get/listed")[1].get("readers", ())) == len(viewers))
        listing = self.machines[0].mtxfleet("require-auth", "--yes")
        self.assertEqual(sorted(re.findall(r"(?m)^listed +(\w+)", listing)), ["publishes", *["watches"] * 3], listing)

    def health(self):
        return str(request(f"http://{self.host}:8780/v1/health"))

    def metric_names(self, host):
        return set(re.findall(r"(?m)^\w+", request(f"http://{host}:9998/metrics")[1].decode()))

    def offline(self, host):
        def refusal(url):
            started = time.monotonic()
            done = execute(*FFMPEG, *transport_options(url, "tcp"), "-i", url)
            # The digits alone also occur in the addresses and times that ffmpeg logs.
            return time.monotonic() - started < MAX_REFUSAL_SECONDS and ["404 Not Found" in done.stderr]

        urls = "rtsp://{}:8554/typo", "rtmp://{}/typo", "srt://{}:8890?streamid=read:typo&connect_timeout=9000"
        # On an overloaded machine an agent can answer late, and the viewer then waits.
        refusals = [wait_for(url, lambda url=url: refusal(url.format(host))) for url in urls]
        offer = "POST", b"v=0\r\n", None, {"Content-Type": "application/sdp"}
        for call in (f"http://{host}:8888/typo/index.m3u8",), (f"http://{host}:8889/typo/whep", *offer):
            refusals.append(wait_for(call[0], lambda call=call: (reply := request(*call))[0] == 404 and reply))
        return refusals

    def ports(self, host):
        settings = api(host, "config/global/get")[1]
        return {name: (settings[name], settings[f"{name}Address"].split(":")[-1]) for name in (*PORTS, "rtsp", "api")}

    def publisher_of_hook(self, host):
        file = self.directory / f"{host}.id"
        session = wait_for("the hook", lambda: file.exists() and file.read_text().strip())
        return api(host, f"rtspsessions/get/{session}")[1].get("path")

    def headers(self, host):
        login = "Basic " + base64.b64encode(LOGIN.encode()).decode()
        reply = exchange(host, 9997, "/v3/info", Origin="https://app.example.com", Authorization=login)
        redirects = [exchange(host, 8888, path, X_Forwarded_Server="apache") for path in ("/cam", "/cam/index.m3u8")]
        return (
            [reply.headers[name] for name in ("Server", "Content-Type", "Access-Control-Allow-Origin")],
            [redirect.headers["Location"].split("&")[0] for redirect in redirects],
        )

    def deleted(self, host):
        api(host, "config/paths/add/slot", "POST", {"source": self.source, "rtspTransport": "tcp"})
        viewer = self.watch(f"rtsp://{host}:8554/slot")
        api(host, "config/paths/delete/slot", "DELETE")
        still_plays = plays(f"rtsp://{host}:8554/slot")
        viewer.wait(20)
        return still_plays

    def recording(self, host):
        listing = f"http://{host}:9996/list?path=cam"
        entry = wait_for("8 s of video", lambda: (first := request(listing)[1][0])["duration"] > 8 and first)
        video = request(re.sub(r"duration=[^&]*", "duration=6&format=mp4", entry["url"]))[1]
        (file := self.directory / "clip.mp4").write_bytes(video)
        frames = hashes(run(*FFMPEG, "-xerror", "-i", file, *TO_HASHES))
        return round(len(set(frames)) / 10), b"moof" in video, video.index(b"moov") < video.index(b"mdat")

    def check_that_a_brief_deletion_disconnects_waiting_viewers(self):
        api(self.host, "config/paths/add/brief", "POST", {})
        api(self.host, "config/paths/delete/all", "DELETE")
        camera, viewer = (client(self, f"rtsp://{self.host}:8554/brief") for client in (Camera, Viewer))
        wait_for_frames([viewer])
        camera.stop()
        wait_for("the stream to end", lambda: not api(self.host, "paths/get/brief")[1]["ready"])

        # Nodes load a rapid series of writes together.
        for route in "add/a", "delete/a", "add/a", "add/b", "delete/brief", "add/brief":
            api(self.host, f"config/paths/{route}", "POST" if "add" in route else "DELETE", {})
        wait_for("the disconnection", lambda: viewer.disconnections, 15)
        viewer.stop()
        api(self.host, "config/paths/add/all", "POST", {})

    def check_that_a_reused_name_shows_no_old_frame(self):
        sources = [f"rtsp://{self.single}:8554/{name}" for name in ("old", "new")]
        old, new = Camera(self, sources[0]), Camera(self, sources[1], began=time.monotonic() - 10**5)
        wait_for("the cameras", lambda: old.is_connected and new.is_connected)
        api(self.host, "config/paths/add/reused", "POST", {"source": sources[0], "rtspTransport": "tcp"})
        earlier = Viewer(self, f"rtsp://{self.host}:8554/reused")
        wait_for_frames([earlier])
        earlier.stop()

        api(self.host, "config/paths/patch/reused", "PATCH", {"source": sources[1]})
        later = Viewer(self, f"rtsp://{self.host}:8554/reused")
        wait_for("the new camera", lambda: later.number > 10**6)
        self.assertLess(later.lost, 10**5, "the viewer got a frame of the old camera first")
        later.stop()

        # The viewers must be gone before a node switches, or they could get the next camera.
        wait_for_frames([last := Viewer(self, f"rtsp://{self.host}:8554/reused")])
        with ThreadPoolExecutor() as pool:
            pool.submit(api, self.host, "config/paths/patch/reused", "PATCH", {"source": sources[0]})
            wait_for("the switch", lambda: api(self.single, "paths/get/old")[1]["readers"], 30, 0.02)
            self.assertTrue(last.disconnections)
        api(self.host, "config/paths/delete/reused", "DELETE")
        for client in old, new, last:
            client.stop()

    def check_that_a_new_path_disconnects_those_who_wait_under_a_pattern(self):
        camera, viewer = (client(self, f"rtsp://{self.host}:8554/unlisted") for client in (Camera, Viewer))
        wait_for_frames([viewer])
        camera.stop()
        # Gossip must no longer list the stream.
        time.sleep(4)
        api(self.host, "config/paths/add/unlisted", "POST", {"source": f"rtsp://{self.single}:8554/offline"})
        wait_for("the disconnection", lambda: viewer.disconnections, 15)
        viewer.stop()
        api(self.host, "config/paths/delete/unlisted", "DELETE")

    def check_that_a_replaced_publisher_cannot_return_during_other_writes(self):
        api(self.host, "config/paths/add/replaced", "POST", {})

        def replace():
            time.sleep(0.5)
            api(self.host, "config/paths/patch/replaced", "PATCH", {"source": f"rtsp://{self.single}:8554/offline"})
            old = Camera(self, f"rtsp://{self.host}:8554/replaced")
            time.sleep(1)
            old.stop()
            return old.is_connected or old.disconnections

        with ThreadPoolExecutor() as pool:
            was_admitted, record = pool.submit(replace), False
            while not was_admitted.done():
                api(self.host, "config/paths/replace/unrelated", "POST", {"record": (record := not record)})
                time.sleep(0.1)
        self.assertFalse(was_admitted.result())
        api(self.host, "config/paths/delete/replaced", "DELETE")

    def check_that_no_node_lets_a_publisher_pose_as_a_camera(self):
        def is_accepted(machine):
            url = f"rtsp://{machine.address}:18554/vault"
            output = ("-t", "1", "-c", "copy", "-f", "rtsp", *transport_options(url, "tcp"), url)
            return execute(*FFMPEG, "-i", self.video, *output).returncode == 0

        api(self.host, "config/paths/add/vault", "POST", {"source": self.source})
        wait_for("refusals", lambda: not any(map(is_accepted, self.machines)))
        wait_for("the camera", lambda: plays(f"rtsp://{self.host}:8554/vault"))
        api(self.host, "config/paths/delete/vault", "DELETE")
        wait_for("the name to be free", lambda: all(map(is_accepted, self.machines)))

    def check_that_a_new_camera_starts_with_its_segment_length(self):
        names = "north", "east", "south"
        for name in names:
            api(self.host, f"config/paths/add/{name}", "POST", {"source": self.source, "recordSegmentDuration": "15m"})
            time.sleep(1)
        for name in names:
            wait_for(name, lambda name=name: plays(f"rtsp://{self.host}:8554/{name}"))
        logs = [machine.log("mediamtx-ingestion") for machine in self.machines]
        starts = [max(log.count(f"[path {name}] [recorder] recording 1") for log in logs) for name in names]
        self.assertEqual(starts, [1, 1, 1])
        self.assertIn("with 3 cameras", self.machines[0].mtxfleet("backup", self.directory / "backup.json"))

    def check_that_a_backup_without_the_balancer_does_not_replace_a_complete_one(self):
        first, backup = self.machines[0], self.directory / "complete.json"
        first.mtxfleet("backup", backup)
        options = first.files / "balancer.conf"
        moved = options.rename(self.directory / "balancer.conf")
        try:
            self.assertIn("it was not replaced", first.mtxfleet("backup", backup, status=1))
        finally:
            moved.rename(options)

    def check_that_a_draining_node_does_not_expect_a_deleted_camera(self):
        first, names = self.machines[0], [f"leaving{number}" for number in range(6)]
        for name in names:
            api(self.host, f"config/paths/add/{name}", "POST", {"source": self.source, "rtspTransport": "tcp"})
        owners = [wait_for("an owner", lambda name=name: first.owner(name)) for name in names]
        owner = max(owners, key=owners.count)

        def seconds_until_refusal(name):
            time.sleep(0.5 + 0.4 * names.index(name))
            api(self.host, f"config/paths/delete/{name}", "DELETE")
            started = time.monotonic()
            self.assertFalse(plays(f"rtsp://{self.host}:8554/{name}"))
            return time.monotonic() - started

        with ThreadPoolExecutor(len(names)) as pool:
            waits = pool.map(seconds_until_refusal, names)
            first.mtxfleet("drain", owner, "--wait")
        self.assertLess(max(waits), MAX_REFUSAL_SECONDS)
        first.mtxfleet("undrain", owner)

    def check_that_a_rejected_path_blocks_no_other(self):
        first = self.machines[0]
        paths = "\n[paths.odd]\nrtspUDPReadBufferSize = 1.9e19\n[paths.later]\n"
        (file := self.directory / "settings.toml").write_text(first.mtxfleet("settings", "show") + paths)
        first.execute(self.program, "settings", "edit", "--from", file)
        wait_for("the valid path", lambda: "later" in (first.files / "mediamtx.yml").read_text())
        wait_for("the report", lambda: "path odd" in self.health())


@unittest.skipUnless(SPECIFICATION, "set MEDIAMTX_OPENAPI to api/openapi.yaml in MediaMTX's source")
class Specification(Both):
    def test_every_route_answers_as_at_mediamtx(self):
        def shape(value):
            if isinstance(value, dict):
                return {key: shape(item) for key, item in value.items() if key == "items"}, sorted(value)
            return [shape(item) for item in value] if isinstance(value, list) else None

        self.start_cameras()
        routes = re.findall(r"(?m)^  /v3/(\S+):\n    (\w+):", Path(SPECIFICATION).read_text())
        self.assertGreater(len(routes), 40)
        routes.sort(key=lambda pair: pair[1] != "get")
        # Both servers lack TLS and MoQ here, and the manual lists the refresh as refused.
        for route, method in (pair for pair in routes if not re.match("rtspss|rtspsc|rtmps|moq|auth", pair[0])):
            name = "spare" if method != "get" else "cam"
            call = route.format(name=name, id=uuid.uuid4()), method.upper(), None if method == "get" else {}
            with self.subTest(route):
                self.maxDiff = None
                replies = [api(host, *call) for host in self.hosts]
                self.assertEqual(*[(status, shape(body)) for status, body in replies])
                time.sleep(0.1)


if __name__ == "__main__":
    main()
