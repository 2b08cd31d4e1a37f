"""Sends the same requests to MediaMTX and to a fleet, and compares the replies and the hook calls."""

import http.server
import json
import os
import random
import re
import signal
import subprocess
import time
from concurrent.futures import ThreadPoolExecutor

from tests.lab.case import Case, main
from tests.lab.foreground import Foreground
from tests.lab.numbered import Camera
from tests.lab.programs import FFMPEG, hashes, plays
from tests.lab.waiting import wait_for
from tests.lab.web import request

LOGIN = "app:secret"
USERS = [
    {"user": "any", "permissions": [{"action": action} for action in ("publish", "read", "playback")]},
    {"user": "any", "ips": ["127.0.0.1"], "permissions": [{"action": "api"}, {"action": "metrics"}]},
    {"user": "app", "pass": "secret", "permissions": [{"action": "api"}]},
]
HOOKS = ("runOnReady", "runOnNotReady", "runOnOnline", "runOnOffline", "runOnRead", "runOnUnread")
# The fleet chooses where and how it records.
OWN_KEYS = ("recordPath", "recordPartDuration")


def api(host, route, method="GET", body=None):
    return request(f"http://{host}:9997/v3/{route}", method, body, LOGIN)


def comparable(value):
    if isinstance(value, dict):
        return {key: comparable(item) for key, item in value.items() if key not in (*OWN_KEYS, "error")}
    return [comparable(item) for item in value] if isinstance(value, (list, tuple)) else value


class Fleet(Case):
    def server(self, host, **settings):
        return self.mediamtx(host, api=True, apiAddress=f"{host}:9997", authInternalUsers=USERS, **settings)

    def fleet(self, count=2, **settings):
        first = Foreground(self, 1)
        first.up(self.server(first.address, **settings).file)
        self.machines = [first, *(Foreground(self, number).join(first) for number in range(2, count + 1))]
        return [machine.address for machine in self.machines]

    def move(self, stream):
        first = self.machines[0]
        owner = wait_for(f"an owner of {stream}", lambda: first.owner(stream))
        first.mtxfleet("drain", owner, "--wait")
        first.mtxfleet("undrain", owner)


class Applications(Fleet):
    def test_replies_equal_those_of_mediamtx(self):
        self.server(single := f"{self.network}.100", paths={})
        hosts = self.fleet(paths={})
        seeded = random.Random(os.environ.get("PROPTEST_RNG_SEED", "1"))
        source = f"rtsp://{self.network}.200:8554/camera"
        bodies = [
            {},
            {"record": True},
            {"source": source, "sourceOnDemand": True},
            {"sourceOnDemandCloseAfter": "90s"},
            {"source": "ftp://a/b"},
            {"colour": 1},
            {"record": 7},
            {"overridePublisher": False},
        ]
        verbs = [("add", "POST"), ("add", "POST"), ("patch", "PATCH"), ("replace", "POST"), ("delete", "DELETE")]

        for step in range(45):
            if step in (15, 30):
                self.machines[0].mtxfleet(*(("drain", "m1", "--wait") if step == 15 else ("undrain", "m1")))
            name, (verb, method) = seeded.choice(("a", "b", "site/c", "~^d.+$")), seeded.choice(verbs)
            # MediaMTX keeps the invalid source of a patch that it has refused.
            body = seeded.choice([body for body in bodies if verb != "patch" or "ftp" not in str(body)])
            write = f"config/paths/{verb}/{name}", method, body
            reads = f"config/paths/get/{name}", f"config/paths/list?itemsPerPage=2&page={step % 2}", "paths/list"
            for call in write, *zip(reads):
                got = api(seeded.choice(hosts), *call)
                wanted = api(single, *call)
                self.maxDiff = None
                self.assertEqual(comparable(got), comparable(wanted), (write, call, got))
                # MediaMTX answers before it applies a change.
                time.sleep(0.1 * (call is write))

        with ThreadPoolExecutor(8) as pool:
            added = pool.map(lambda n: api(hosts[n % 2], f"config/paths/add/many{n}", "POST", {})[0], range(40))
        self.assertEqual(set(added), {200})
        for host in hosts:
            self.assertEqual(sum("many" in item["name"] for item in api(host, "config/paths/list")[1]["items"]), 40)

        self.assertEqual([request(f"http://{host}:9997/v3/info")[0] for host in hosts], [200, 401])
        self.assertEqual(request(f"http://{hosts[0]}:8780/v3/info")[0], 401)
        for body in {"runOnInit": "true"}, {"recordPath": "other/%path/%s"}, {"maxReaders": 1}:
            self.assertEqual(api(hosts[0], "config/paths/add/x", "POST", body)[0], 422, body)
        self.assertEqual(api(hosts[0], "config/paths/add/x", "POST", {"rtspUDPSourcePortRange": []})[0], 400)

        self.publish(f"rtsp://{hosts[0]}:8554/unlisted").wait(30)
        self.assertEqual(api(hosts[1], "config/paths/add/listed", "POST", {})[0], 200)
        self.publish(f"rtsp://{hosts[0]}:8554/listed")
        wait_for("the listed stream", lambda: plays(f"rtsp://{hosts[1]}:8554/listed"))

        self.machines[0].process.kill()
        wait_for("the first machine to stop", lambda: api(hosts[0], "info")[0] == 0)
        self.assertEqual(api(hosts[1], "config/paths/add/minority", "POST", {})[0], 503)

    def test_a_drain_changes_neither_sessions_nor_hooks(self):
        def settings(log):
            log.touch()
            return {"pathDefaults": {hook: f"sh -c 'echo {hook} $MTX_PATH >>{log}'" for hook in HOOKS}}

        def observe(host, log, disturb):
            camera = self.publish(url := f"rtsp://{host}:8554/show")
            wait_for("the stream", lambda: api(host, "paths/get/show")[1].get("ready"))
            viewer = self.spawn(*FFMPEG, "-rtsp_transport", "tcp", "-i", url, "-c", "copy", "-f", "null", "-")
            wait_for("runOnRead", lambda: "runOnRead " in log.read_text())
            path = wait_for("the reader", lambda: (path := api(host, "paths/get/show")[1])["readers"] and path)

            disturb()
            sessions = api(host, "rtspsessions/list")[1]["items"]
            self.assertCountEqual([item["id"] for item in sessions], [path["source"]["id"], path["readers"][0]["id"]])
            during = sorted(log.read_text().splitlines())

            for process, reference in (viewer, path["readers"][0]), (camera, path["source"]):
                self.assertEqual(api(host, f"rtspsessions/kick/{reference['id']}", "POST")[0], 200)
                process.wait(20)
            wait_for("the last hooks", lambda: len(log.read_text().splitlines()) >= len(HOOKS))
            return during, sorted(log.read_text().splitlines()), sorted(path), [sorted(item) for item in sessions]

        logs = [self.directory / name for name in ("single.hooks", "fleet.hooks")]
        self.server(single := f"{self.network}.100", **settings(logs[0]))
        hosts = self.fleet(**settings(logs[1]))
        self.assertEqual(observe(hosts[1], logs[1], lambda: self.move("show")), observe(single, logs[0], lambda: None))

    def test_an_rtmp_publisher_is_authenticated_once(self):
        asked = []

        class Provider(http.server.BaseHTTPRequestHandler):
            def do_POST(self):
                client = json.loads(self.rfile.read(int(self.headers["Content-Length"])))
                if client["action"] == "publish":
                    asked.append((client["protocol"], client["query"], client["token"]))
                self.send_response_only(401 if client["action"] == "publish" and len(asked) > 1 else 200)
                self.end_headers()

        rtmp = {"rtmp": True, "rtmpAddress": f"{self.network}.1:1935"}
        (host, _) = self.fleet(authMethod="http", authHTTPAddress=self.serve(Provider), **rtmp)
        self.publish(f"rtmp://{host}/live/cam?token=once")
        viewer = self.watch(f"rtsp://{host}:8554/live/cam")
        self.move("live/cam")

        self.assertNotEqual(self.publish(f"rtmp://{host}/live/cam?token=once").wait(30), 0)
        self.assert_every_frame(viewer)
        self.assertEqual(asked, [("rtmp", "token=once", "once")] * 2)
        self.assertEqual([item["query"] for item in api(host, "rtmpconns/list")[1]["items"]], ["token=once"])

    def test_the_import_knows_every_key_of_mediamtx(self):
        self.server(single := f"{self.network}.100")
        lines = [f"{key}:" for key in [*api(single, "config/global/get")[1], "colour"]]
        command = self.program, "import", "-", "--dry-run", "--agent", f"http://{single}:1"
        report = subprocess.check_output(command, input="\n".join(lines), text=True, timeout=60)
        self.assertEqual(re.findall(r"- (.*): MediaMTX 1.20 has no such setting", report), ["colour"])

        defaults = api(single, "config/pathdefaults/get")[1]
        self.fleet(1, pathDefaults=defaults)
        self.assertNotIn("Not imported", self.machines[0].process.output())


class OtherSources(Fleet):
    def test_a_crash_starts_an_on_demand_stream_elsewhere_without_ending_it(self):
        source, log = self.camera(), self.directory / "hooks"
        (script := self.directory / "hook.sh").write_text(f"echo $1 $PPID >>{log}")
        hooks = {hook: f"sh {script} {hook}" for hook in ("runOnAvailable", "runOnUnavailable")}
        hosts = self.fleet(paths={"yard": {"source": source, "sourceOnDemand": True, **hooks}})
        viewer = self.watch(f"rtsp://{hosts[0]}:8554/yard")

        os.kill(int(log.read_text().split()[1]), signal.SIGKILL)
        wanted = len(hashes(viewer.output())) + 40
        wait_for("video after the crash", lambda: len(hashes(viewer.output())) > wanted)
        # The server restarts immediately, so a reader may start the stream there while another node starts it too.
        self.assertIn(log.read_text().split()[::2], (["runOnAvailable"] * 2, ["runOnAvailable"] * 3))

    def test_a_stream_that_has_just_reached_another_node_runs_no_end_hook(self):
        (log := self.directory / "hooks").touch()
        ends = ("runOnUnavailable", "runOnOffline")
        hosts = self.fleet(pathDefaults={hook: f"sh -c 'echo {hook} $MTX_PATH >>{log}'" for hook in ends})

        def publish(host, name):
            camera = Camera(self, f"rtsp://{host}:18554/{name}")
            wait_for("the camera", lambda: camera.is_connected, 30, 0.01)
            return camera

        for name in "abc":
            old = publish(hosts[0], name)
            wait_for("the stream", lambda name=name: self.machines[1].owner(name))
            new = publish(hosts[1], name)
            old.stop()
        time.sleep(2)
        self.assertEqual(log.read_text(), "")

        new.stop()
        wait_for("the end hooks", lambda: sorted(log.read_text().splitlines()) == sorted(f"{hook} c" for hook in ends))

    def test_a_path_that_is_deleted_after_other_writes_refuses_publishers(self):
        hosts = self.fleet(paths={"old": {}, "other": {}})
        for name in "abc":
            api(hosts[0], f"config/paths/add/{name}", "POST", {})
        self.assertEqual(api(hosts[0], "config/paths/delete/old", "DELETE")[0], 200)

        old, other = (Camera(self, f"rtsp://{hosts[0]}:8554/{name}") for name in ("old", "other"))
        wait_for("the other camera", lambda: other.is_connected)
        time.sleep(1)
        self.assertFalse(old.is_connected or old.disconnections)

    def test_pulled_and_on_demand_paths_move_with_their_commands(self):
        source, running = self.camera(), self.directory / "running"
        command = f"sh -c 'echo started >>{running}; exec sleep 300'"
        paths = {
            "~^live/(.+)$": {
                "source": source.replace("camera", "$G1"),
                "sourceOnDemand": True,
                "runOnAvailable": command,
            }
        }
        hosts = self.fleet(paths=paths, playback=True, playbackAddress=f"{self.network}.1:9996")
        self.assertEqual(api(hosts[1], "config/paths/add/yard", "POST", {"source": source, "record": True})[0], 200)
        self.assertFalse(running.exists())

        viewers = [self.watch(f"rtsp://{hosts[1]}:8554/{name}") for name in ("yard", "live/camera")]
        self.move("live/camera")
        self.assertEqual(running.read_text(), "started\n" * 2)
        self.move("yard")
        for viewer in viewers:
            self.assert_every_frame(viewer)

        self.assertEqual([item["name"] for item in api(hosts[0], "recordings/list")[1]["items"]], ["yard"])
        status, entries = request(f"http://{hosts[1]}:9996/list?path=yard")
        self.assertEqual(status, 200, entries)
        self.assertTrue(plays(entries[0]["url"]))

    def test_udp_clients_keep_every_frame_and_srt_works(self):
        first = Foreground(self, 1).up()
        self.machines = [first, second := Foreground(self, 2).join(first)]
        self.publish(first.url("camera", "udp"), "udp")
        viewer = self.watch(second.url("viewer", "udp"), "udp")
        self.move("udp")
        self.assert_every_frame(viewer)

        self.publish(f"srt://{first.address}:8890?pkt_size=1316&streamid=publish:srt:{first.logins['camera']}")
        wait_for("SRT", lambda: plays(f"srt://{second.address}:8890?streamid=read:srt:{first.logins['viewer']}"))
        self.assertFalse(plays(f"srt://{second.address}:8890?streamid=read:srt"))

    def test_metrics_files_and_remuxing_carry_over(self):
        def settings(host):
            tuning = {"hlsDirectory": "old", "logDestinations": ["stdout", "file"], "writeQueueSize": 8192}
            hls = {"hls": True, "hlsAddress": f"{host}:8888", "hlsAlwaysRemux": True}
            return {"metrics": True, "metricsAddress": f"{host}:9998", **hls, **tuning}

        def series(host):
            lines = re.findall(r"^\w+\{.*\}", request(f"http://{host}:9998/metrics")[1].decode(), re.MULTILINE)
            return {re.sub(r'(id|remoteAddr|readerType)="[^"]*"', r"\1", line) for line in lines}

        self.server(single := f"{self.network}.100", **settings(single))
        (host,) = self.fleet(1, **settings(f"{self.network}.1"))
        machine = self.machines[0]
        self.assertNotIn("Not imported", machine.process.output())
        for each in single, host:
            self.publish(f"rtsp://{each}:8554/cam")

        wait_for("segments without a viewer", lambda: list(machine.files.glob("hls/cam/*")))
        self.assertEqual(api(host, "paths/get/cam")[1]["readers"], [])
        self.assertEqual(series(host), series(single))
        self.assertIn("is publishing", (machine.files / "mediamtx.log").read_text())
        self.assertIn("writeQueueSize: 8192", (machine.files / "mediamtx.yml").read_text())

    def test_offline_video_gives_way_to_a_camera_on_another_node(self):
        log = self.directory / "hooks"
        path = {"alwaysAvailable": True, "alwaysAvailableTracks": [{"codec": "H264"}], "record": True}
        host, other = self.fleet(paths={"door": {**path, "runOnOnline": f"sh -c 'echo online >>{log}'"}})
        first = self.machines[0]

        def is_recording_offline_video():
            def size():
                return sum(file.stat().st_size for file in first.files.glob("recordings/door/*"))

            before = size()
            time.sleep(3)
            return size() > before

        wait_for("the offline video", is_recording_offline_video)
        self.spawn(*FFMPEG, "-rtsp_transport", "tcp", "-i", f"rtsp://{host}:8554/door", "-f", "null", "-")
        wait_for("the viewer", lambda: api(host, "rtspsessions/list")[1]["items"])
        camera = self.publish(f"rtsp://{other}:18554/door")
        wait_for("the offline video to stop", lambda: not is_recording_offline_video())
        self.assertEqual(log.read_text(), "online\n")
        self.assert_every_frame(self.watch(f"rtsp://{host}:8554/door"))

        camera.kill()
        wait_for("the offline video to return", is_recording_offline_video)

    def test_a_drain_names_a_pinned_source(self):
        (host, _) = self.fleet(paths={"local": {"source": f"udp+mpegts://{self.network}.1:5004"}, "held": {}})
        first = self.machines[0]
        first.mtxfleet("drain", "m2", "--wait")
        self.publish(f"rtsp://{host}:8554/held")
        self.spawn(*FFMPEG, "-re", "-i", self.video, "-c", "copy", "-f", "mpegts", f"udp://{host}:5004?pkt_size=1316")
        viewers = [self.watch(f"rtsp://{host}:8554/{name}") for name in ("held", "local")]
        first.mtxfleet("undrain", "m2")

        def preview():
            return first.mtxfleet("drain", "m1", "--dry-run")

        self.assertIn("camera local is pinned", preview())
        # A stream that opens before its owner is known is first read through a distribution node.
        wait_for("the viewer that moves", lambda: re.search("of held .* would move", preview()))
        wait_for("the viewer that stays", lambda: re.search("of local .* would lose", preview()))
        summary = first.mtxfleet("drain", "m1", "--force", "--wait")
        self.assertIn("local was still on this node", summary)
        self.assertNotIn("timed out", summary)
        self.assert_every_frame(viewers[0])
        first.mtxfleet("undrain", "m1")
        wait_for("the pinned source", lambda: first.owner("local"))


if __name__ == "__main__":
    main()
