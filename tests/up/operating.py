"""Two machines serve every stream, and are drained, upgraded and restarted without losing a frame."""

import re
import shutil
import time

from tests.lab.case import Case, main
from tests.lab.foreground import Foreground
from tests.lab.numbered import Camera, Viewer, harm, wait_for_frames
from tests.lab.programs import MEDIAMTX, plays
from tests.lab.waiting import wait_for


class Operating(Case):
    def test_two_machines(self):
        first = Foreground(self, 1).up()
        self.assertIn("already running", first.mtxfleet("up", "--directory", first.files))
        self.assertIn("cannot drain m1", first.mtxfleet("drain", "--machine", status=3))
        self.assertIn(f"rtsp://{first.address}:8554/yard", first.mtxfleet("camera", "add", "yard", self.camera()))
        wait_for("the camera", lambda: first.owner("yard"))
        live_since = time.monotonic()
        self.assertTrue(
            plays(re.search(r"rtsp://\S+:8554/yard", first.mtxfleet("user", "add", "anna", "--watch", "*"))[0])
        )
        self.assertIn("slash", first.mtxfleet("user", "add", "typo", "--watch", "/yard", status=2))

        second = Foreground(self, 2).join(first)
        self.publish(second.url("camera", "door"))
        self.publish(self.rtmp(second, "camera", "encoder"))
        viewers = [self.watch(second.url("viewer", stream)) for stream in ("yard", "door", "encoder")]
        for machine in first, second:
            for url in self.rtmp(machine, "viewer", "door"), machine.url("viewer", "yard/index.m3u8", "http", 8888):
                self.assertTrue(plays(url), url)
        self.assertFalse(plays(self.rtmp(first, "camera", "door")))
        self.assertTrue(plays(first.url("viewer", "door"), "http"))
        self.assertEqual(len(first.mtxfleet("streams").partition("\n\n")[0].splitlines()), 4)

        output = second.mtxfleet("drain", "--machine", "m1", "--within", "40s")
        self.assertEqual(
            re.findall(r"(?m)^(.*) is out of service after", output), ["m1", "m1-distribution", "balancer m1"]
        )
        wait_for("the status", lambda: re.search(r"m1 +all +offline", second.mtxfleet("status")))
        self.restart_while_drained(first)
        self.assertIn("partly drained (node m1-distribution and its balancer)", first.mtxfleet("undrain"))
        self.assertIn("partly drained (node m1-distribution)", first.mtxfleet("undrain", "m1", "--balancer"))
        first.mtxfleet("undrain", "--machine")
        uptime = re.search(r"(?m)^yard .* (\d+)([sm])$", second.mtxfleet("streams"))
        self.assertGreaterEqual(
            int(uptime[1]) * {"s": 1, "m": 60}[uptime[2]], min(60, time.monotonic() - live_since - 3)
        )

        self.upgrade_mediamtx(second)
        first.interrupt()
        # On a slow machine, the agent asks for a restart before MediaMTX has started.
        (first.files / "mediamtx.restart").touch()
        starts = first.log("mediamtx-ingestion").count("MediaMTX v")
        first.up()
        wait_for("both machines", lambda: len(re.findall(r"m\d +all +active +v1\.", second.mtxfleet("status"))) == 2)
        for viewer in viewers:
            self.assert_every_frame(viewer)
        self.assertEqual(first.log("mediamtx-ingestion").count("MediaMTX v"), starts + 1)

        first.process.kill()
        wait_for("the processes to end", lambda: not plays(first.url("viewer", "door")))
        second.interrupt()
        self.assertIn("no other ingestion node can take its clients", second.process.output())

    def test_drain_waits_for_the_backlog_of_a_stalled_camera(self):
        first = Foreground(self, 1).up()
        Foreground(self, 2).join(first)
        camera, viewer = Camera(self, first.url("camera", "lte")), Viewer(self, first.url("viewer", "lte"))
        wait_for_frames([viewer])
        owner = wait_for("the owner", lambda: first.owner("lte"))

        camera.stall(15)
        time.sleep(3)
        summary = first.mtxfleet("drain", owner, "--wait")
        wait_for("live video", lambda: camera.current_number() - viewer.number < camera.rate)
        self.assertEqual({name: count for name, count in harm([camera], [viewer]).items() if count}, {})
        # If the node misses a health check, the viewer leaves it before the drain, which then measures nothing.
        self.assertNotRegex(summary, "had to|disconnected|Readers lost")

        warning = first.mtxfleet("camera", "add", "lte", self.camera())
        first.mtxfleet(*re.search(r"a client is publishing lte.*`mtxfleet (settings .*)`", warning)[1].split())
        self.assertNotIn("lte", first.mtxfleet("camera", "list"))

    def test_backup_restores_into_a_new_fleet(self):
        lost = Foreground(self, 1).up()
        lost.mtxfleet("camera", "add", "yard", self.camera())
        lost.mtxfleet("backup", backup := self.directory / "backup.json")
        lost.interrupt()

        new = Foreground(self, 2).up()
        new.mtxfleet("restore", backup, "--yes")
        new.logins = lost.logins
        wait_for("the camera with the old password", lambda: plays(new.url("viewer", "yard")))

        # No other node can take the camera, so the drain must not wait for one.
        self.upgrade_mediamtx(new, "--force")
        wait_for("the camera after the upgrade", lambda: plays(new.url("viewer", "yard")))

    def restart_while_drained(self, machine):
        """Its file lists `yard`, because a user was added while the machine pulled that camera."""
        self.assertIn("mtxfleet camera ", (machine.files / "mediamtx.yml").read_text())
        machine.interrupt()
        before = machine.log("mediamtx-ingestion")
        machine.up()
        self.assertNotIn("[path yard]", machine.log("mediamtx-ingestion").removeprefix(before))
        self.assertIn("Its ingestion node is drained", machine.process.output())

    def upgrade_mediamtx(self, machine, *options):
        program = machine.home / "bin/mediamtx"
        program.unlink()
        program.symlink_to("/bin/false")
        self.assertRegex(machine.mtxfleet("apply"), "(?s)(?=.*No settings are pending).*would not start")
        self.change_users(machine)
        program.unlink()
        program.write_text("#!/bin/sh\necho ERR: an old version lacks this setting\n")
        program.chmod(0o755)
        self.change_users(machine)
        program.unlink()
        program.write_text("")
        wait_for("the report of the mode", lambda: "not executable" in machine.mtxfleet("status"))

        shutil.copy(MEDIAMTX, machine.home / "new")
        (machine.home / "new").rename(program)
        self.assertEqual(machine.mtxfleet("apply", *options).count("is back in service"), 2)
        for role in "ingestion", "distribution":
            self.assertEqual((machine.files / f"logs/mediamtx-{role}.log").read_text().count("INF MediaMTX v"), 2)

    def change_users(self, machine):
        """The running server must get new users even if the installed binary cannot validate them."""
        machine.mtxfleet("user", "add", "visitor", "--watch", "*")
        wait_for("the new user", lambda: "visitor" in (machine.files / "mediamtx.yml").read_text())
        machine.mtxfleet("user", "remove", "visitor")
        wait_for("the removal", lambda: "visitor" not in (machine.files / "mediamtx.yml").read_text())

    def rtmp(self, machine, user, stream):
        return f"rtmp://{machine.address}/{stream}?user={machine.logins[user].replace(':', '&pass=')}"


main()
