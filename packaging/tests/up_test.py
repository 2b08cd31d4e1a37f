"""Turns a running MediaMTX into a fleet of three booted machines with `mtxfleet up`, and reboots each of them.

PACKAGE=target/package/mtxfleet_*.deb MEDIAMTX_BIN=... python3 packaging/tests/up_test.py
"""

import contextlib
import itertools
import os
import re
import shlex
import sys
import tempfile
import time
import unittest
from pathlib import Path

sys.path.insert(0, str(Path(__file__).parent))
import machines
import production
from machines import Machine, beside, wait_for
from production import FFMPEG, hashes

FLOATING = "10.77.0.100"
CAMERA = "rtsp://10.77.0.254:8554/camera"
TCP = ("-rtsp_transport", "tcp")
TO_HASHES = ("-fps_mode", "passthrough", "-flush_packets", "1", "-f", "framemd5", "-")
FRAME_RATE = 25
OLD_SERVER = {
    "/etc/mediamtx/mediamtx.yml": f"""
authInternalUsers:
  - {{user: anna, pass: secret, permissions: [{{action: read}}, {{action: publish}}]}}
paths:
  yard: {{source: "{CAMERA}", record: yes, recordPath: /srv/%path/%Y-%m-%d_%H-%M-%S-%f}}
  all_others:
""",
    "/etc/systemd/system/mediamtx.service": "[Service]\nExecStart=mediamtx /etc/mediamtx/mediamtx.yml\n[Install]\nWantedBy=multi-user.target\n",
}


def url(host, stream="yard"):
    return f"rtsp://anna:secret@{host}:8554/{stream}"


class Up(unittest.TestCase):
    def setUp(self):
        if reason := machines.why_not():
            self.skipTest(reason)
        self.stack = self.enterContext(contextlib.ExitStack())
        self.directory = Path(self.stack.enter_context(tempfile.TemporaryDirectory()))
        self.stack.enter_context(machines.network())

        self.video = str(self.directory / "video.mp4")
        machines.run(
            *FFMPEG,
            "-f",
            "lavfi",
            "-i",
            "testsrc2=size=160x90:duration=900",
            "-preset",
            "ultrafast",
            "-g",
            "25",
            self.video,
        )
        self.sent = hashes(machines.run(*FFMPEG, "-i", self.video, *TO_HASHES))
        (self.directory / "camera.yml").write_text("moq: no\npaths:\n  all_others:\n")
        self.start("server", os.environ["MEDIAMTX_BIN"], str(self.directory / "camera.yml"))
        wait_for("the camera", lambda: "[RTSP]" in (self.directory / "server").read_text())
        self.start("camera", *FFMPEG, "-re", "-i", self.video, "-c", "copy", "-f", "rtsp", *TCP, CAMERA)

    def start(self, name, *command):
        return self.stack.enter_context(beside(*command, log=self.directory / name))

    def boot(self, number, files=None):
        machine = Machine(machines.base(Path(os.environ.get("MACHINES", "target/machines")).resolve()), number, files)
        self.stack.callback(machine.end)
        self.stack.callback(self.save_journal, machine)
        machine.put("/usr/local/bin/mediamtx", Path(os.environ["MEDIAMTX_BIN"]))
        machine.put("/etc/cloud/cloud-init.disabled", "")
        machine.boot()
        wait_for("systemd", lambda: machine.tries("systemctl is-active multi-user.target"))
        if files:
            machine.run("systemctl enable --now mediamtx")
        production.install(machine, Path(os.environ["PACKAGE"]))
        return machine

    def save_journal(self, machine):
        if directory := os.environ.get("JOURNALS"):
            journal = machines.run("journalctl", "--merge", "--output=short-precise", f"--root={machine.root}")
            Path(directory, f"{machine.name}.log").write_text(journal)

    def watch(self, name, address):
        """Starts a viewer that reconnects immediately."""
        command = shlex.join((*FFMPEG, *TCP, "-timeout", "20000000", "-i", address, *TO_HASHES))
        self.start(name, "sh", "-c", f"while :; do {command}; sleep 0.1; done")
        viewer = production.Video(self.sent, self.directory / name)
        viewer.wait_for_more(10)
        return viewer

    def gaps(self, viewer):
        """Returns the length of each interruption in seconds."""
        viewer.wait_for_more(2 * FRAME_RATE)
        return [(b - a - 1) / FRAME_RATE for a, b in itertools.pairwise(viewer.frame_numbers()) if b != a + 1]

    def wait_in_service(self, fleet):
        for machine in fleet:
            wait_for(
                "all machines",
                lambda at=machine: len(re.findall(r" all +active", at.tries("mtxfleet status") or "")) == len(fleet),
            )

    def holder(self, fleet):
        (machine,) = (machine for machine in fleet if FLOATING in machine.run("ip address show eth0"))
        return machine

    def test_three_commands_and_three_reboots(self):
        fleet = [self.boot(1, OLD_SERVER), self.boot(2), self.boot(3)]
        viewers = {fleet[0]: self.watch("m1", url(fleet[0].address))}
        first_command = f"mtxfleet up /etc/mediamtx/mediamtx.yml --address {FLOATING} --yes"
        print(fleet[0].run(first_command, within=120))
        (switch,) = self.gaps(viewers[fleet[0]])
        print(f"The switch interrupted the video for {switch} s")
        began = time.time()

        for machine in fleet[1:]:
            machine.run("mtxfleet up --join -", fleet[0].run("mtxfleet invite"), within=120)
            viewers[machine] = self.watch(machine.name, url(machine.address))
        floating = self.watch("floating", url(FLOATING))
        fleet[0].run(first_command, within=120)

        moves = 0
        for machine in fleet:
            self.wait_in_service(fleet)
            moves += machine is self.holder(fleet)
            machine.turn_off()
            machine.boot()
        self.wait_in_service(fleet)
        print(fleet[0].run("mtxfleet status"), "Gaps at the floating address:", self.gaps(floating))
        self.assertEqual([len(self.gaps(viewer)) for viewer in viewers.values()], [2, 1, 1])
        self.assertEqual(len(self.gaps(floating)), moves)
        self.check_recording(fleet[0], began)

        self.holder(fleet).stop()
        floating.wait_for_more(5 * FRAME_RATE)
        self.assertLessEqual(switch, 5)

    def check_recording(self, machine, began):
        seconds = int(time.time() - began) - 5
        start = time.strftime("%Y-%m-%dT%H:%M:%SZ", time.gmtime(began + 1))
        machine.run(f"mtxfleet clip yard --start {start} --duration {seconds}s --output /root/clip.mp4")
        frames = hashes(machines.run(*FFMPEG, "-i", str(machine.root / "root/clip.mp4"), *TO_HASHES))
        first = self.sent.index(frames[0])
        self.assertGreater(len(frames), (seconds - 2) * FRAME_RATE)
        self.assertTrue(frames == self.sent[first : first + len(frames)], "frames are missing or repeated")
        print(f"The recording has all {len(frames)} frames")

    def test_failures_on_one_machine(self):
        machine = self.boot(1, OLD_SERVER)
        viewer = self.watch("viewer", url(machine.address))
        machine.run("systemctl mask mtxfleet-lb")
        self.assertIn(
            "The old server is running again", machine.run("! mtxfleet up /etc/mediamtx/mediamtx.yml --yes 2>&1")
        )
        self.assertEqual(machine.run("systemctl is-enabled mediamtx; ls /etc/mtxfleet"), "enabled\n")
        viewer.wait_for_more(50)

        machine.run("systemctl unmask mtxfleet-lb; mtxfleet up /etc/mediamtx/mediamtx.yml --yes")
        machine.run("sed -i s/--hls-bind/--hsl-bind/ /etc/mtxfleet-lb/balancer.conf; ! systemctl restart mtxfleet-lb")
        self.assertRegex(machine.run("! systemctl status mtxfleet-lb"), "(?s)Active: failed.*--hsl-bind")
        machine.run("sed -i s/--hsl-bind/--hls-bind/ /etc/mtxfleet-lb/balancer.conf; systemctl restart mtxfleet-lb")

        began = time.monotonic()
        machine.turn_off()
        self.assertLess(time.monotonic() - began, 20, "the last machine must not wait for a drain")
        machine.boot()
        self.wait_in_service([machine])

        machine.run("mtxfleet drain --machine --force --within 10s")
        machine.turn_off()
        machine.boot()
        wait_for("the boot", lambda: machine.tries("systemctl show mtxfleet-drain-at-shutdown | grep SubState=exited"))
        wait_for("the operator's drain to last", lambda: machine.tries("mtxfleet status | grep 'all  *offline'"))

        machine.run("dpkg --remove mtxfleet && systemctl enable --now mediamtx-before-mtxfleet", within=180)
        machine.run("sleep 3; systemctl is-active mediamtx-before-mtxfleet")


if __name__ == "__main__":
    unittest.main(verbosity=2)
