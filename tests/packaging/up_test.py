"""Turns a running MediaMTX into a fleet of three booted machines with `mtxfleet up`, and reboots each of them.

PACKAGE=target/package/mtxfleet_*.deb MEDIAMTX_BIN=... python3 -m tests.packaging.up_test
"""

import contextlib
import itertools
import os
import re
import shlex
import tempfile
import time
import unittest
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

from tests.lab import booted, network, segments
from tests.lab.booted import Booted, beside
from tests.lab.programs import FFMPEG, hashes, run
from tests.lab.waiting import wait_for
from tests.packaging import production

FLOATING = "10.77.0.100"
CAMERA = "rtsp://10.77.0.254:8554/camera"
TCP = ("-rtsp_transport", "tcp")
TO_HASHES = ("-fps_mode", "passthrough", "-flush_packets", "1", "-f", "framemd5", "-")
FRAME_RATE = 25
PUBLISHED = ("tcp", "udp", "rtmp")
OLD_SERVER = {
    "/etc/mediamtx/mediamtx.yml": f"""
authInternalUsers:
  - {{user: anna, pass: secret, permissions: [{{action: read}}, {{action: publish}}]}}
paths:
  yard: {{source: "{CAMERA}", record: yes, recordPath: /srv/%path/%Y-%m-%d_%H-%M-%S-%f}}
  all_others: {{record: yes, recordPath: /srv/%path/%Y-%m-%d_%H-%M-%S-%f}}
""",
    "/etc/systemd/system/mediamtx.service": "[Service]\nExecStart=mediamtx /etc/mediamtx/mediamtx.yml\n[Install]\nWantedBy=multi-user.target\n",
}
# gzip calls chown, and the Python line allocates memory as a JIT compiler does.
HOOK = """
echo text >note && gzip note
python3 -c 'import mmap; mmap.mmap(-1, 4096, prot=mmap.PROT_WRITE | mmap.PROT_EXEC)' && touch compiled
touch finished
"""


def url(host, stream="yard"):
    return f"rtsp://anna:secret@{host}:8554/{stream}"


class Up(unittest.TestCase):
    def setUp(self):
        if reason := booted.why_not():
            self.skipTest(reason)
        self.stack = self.enterContext(contextlib.ExitStack())
        self.directory = Path(self.stack.enter_context(tempfile.TemporaryDirectory()))
        self.stack.enter_context(network.switch())

        self.video = str(self.directory / "video.mp4")
        run(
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
        self.sent = hashes(run(*FFMPEG, "-i", self.video, *TO_HASHES))
        (self.directory / "camera.yml").write_text("moq: no\npaths:\n  all_others:\n")
        self.start("server", os.environ["MEDIAMTX_BIN"], str(self.directory / "camera.yml"))
        wait_for("the camera", lambda: "[RTSP]" in (self.directory / "server").read_text())
        self.start("camera", *FFMPEG, "-re", "-i", self.video, "-c", "copy", "-f", "rtsp", *TCP, CAMERA)

    def start(self, name, *command):
        return self.stack.enter_context(beside(*command, log=self.directory / name))

    def boot(self, number, files=None, package=None, release="bookworm"):
        systems = Path(os.environ.get("MACHINES", "target/machines")).resolve()
        machine = Booted(booted.base(systems, release), number, files)
        self.stack.callback(machine.end)
        self.stack.callback(self.save_journal, machine)
        machine.put("/usr/local/bin/mediamtx", Path(os.environ["MEDIAMTX_BIN"]))
        machine.put("/etc/cloud/cloud-init.disabled", "")
        machine.boot()
        wait_for("systemd", lambda: machine.tries("systemctl is-active multi-user.target"))
        if files:
            machine.run("systemctl enable --now mediamtx")
        production.install(machine, Path(package or os.environ["PACKAGE"]))
        return machine

    def save_journal(self, machine):
        if directory := os.environ.get("JOURNALS"):
            journal = run("journalctl", "--merge", "--output=short-precise", f"--root={machine.root}")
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
        (machine,) = (machine for machine in fleet if FLOATING in machine.run("ip address"))
        return machine

    def test_three_commands_and_three_reboots(self):
        fleet = [self.boot(number, files, release="trixie") for number, files in enumerate((OLD_SERVER, None, None), 1)]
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

        clients = self.start_steady_clients(fleet[0])
        published = time.time()

        # Rebooting the holder first makes the address move as often as possible.
        moves, remaining = 0, list(fleet)
        while remaining:
            self.wait_in_service(fleet)
            holder = self.holder(fleet)
            machine = holder if holder in remaining else remaining[0]
            remaining.remove(machine)
            moves += machine is holder
            machine.turn_off()
            machine.boot()
        self.wait_in_service(fleet)
        print(fleet[0].run("mtxfleet status"), f"The address moved {moves} times")
        self.assertEqual([len(self.gaps(viewer)) for viewer in viewers.values()], [2, 1, 1])
        self.assertEqual(self.gaps(floating), [])
        self.assertEqual([name for name, process in clients.items() if process.poll() is not None], [])
        for file in sorted(self.directory.glob("*.h264")):
            # The last frame may be incomplete.
            self.check_frames(file, time.time() - published - 10, slice(-1))
        for stream in PUBLISHED:
            self.check_recording(fleet[0], stream, published)
        self.check_recording(fleet[0], "yard", began)

        self.holder(fleet).stop()
        floating.wait_for_more(5 * FRAME_RATE)
        self.assertLessEqual(switch, 5)

    def test_units_restart_and_address_changes(self):
        first, second = fleet = [self.boot(1, OLD_SERVER), self.boot(2)]
        first.run(f"mtxfleet up /etc/mediamtx/mediamtx.yml --address {FLOATING} --yes", within=120)
        second.run("mtxfleet up --join -", first.run("mtxfleet invite"), within=120)
        self.assertIsNone(second.tries("systemctl is-active haproxy"))
        viewer = self.watch("floating", url(FLOATING))

        first.run("cd /usr/lib/*-linux-gnu && cp libssl.so.3 new && mv new libssl.so.3")
        second.run("cd /usr/sbin && cp -p haproxy new && mv new haproxy")
        for machine, units in (
            (first, "mtxfleet-lb"),
            (second, "mtxfleet-lb"),
            (first, "mediamtx"),
            (second, "mediamtx mediamtx@distribution"),
            (first, "mtxfleet-address"),
            (second, "mtxfleet mtxfleet@distribution mtxfleet-lb mtxfleet-address mtxfleet-socket-mover"),
        ):
            self.wait_in_service(fleet)
            machine.run(f"systemctl restart {units}", within=120)
            self.assertEqual(self.gaps(viewer), [], units)
            outdated = "for pid in $(pidof haproxy); do grep -lE '/usr/.*deleted' /proc/$pid/maps; done; true"
            wait_for("HAProxy to load the new files", lambda at=machine, command=outdated: not at.run(command))

        # On a real machine, systemd-networkd removes the address when it starts. In a container it does not.
        for verbs in ("restart", "stop start", "restart", "restart"):
            self.wait_in_service(fleet)
            holder = self.holder(fleet)
            holder.run("systemctl start systemd-networkd")
            for verb in verbs.split():
                holder.run(f"systemctl {verb} systemd-networkd", within=120)
            self.assertEqual(self.gaps(viewer), [], verbs)
            self.assertIsNot(self.holder(fleet), holder, verbs)

        # Configuration tools may stop it on machines that do not use it.
        holder = self.holder(fleet)
        (standby,) = (machine for machine in fleet if machine is not holder)
        standby.run("systemctl stop systemd-networkd", within=120)
        standby.run("systemctl is-active mtxfleet-drain-before@mtxfleet-address")
        for machine in holder, standby:
            self.wait_in_service(fleet)
            machine.run("systemctl restart mtxfleet-address", within=120)
            self.assertEqual(self.gaps(viewer), [])

        # The first machine has no seeds, and is the only seed of the second.
        first.turn_off()
        network.configure(first.link.namespace, "address flush dev eth0", "address add 10.77.0.51/24 dev eth0")
        first.boot()
        self.wait_in_service(fleet)
        self.assertEqual(self.gaps(viewer), [])

    def test_machine_with_a_new_interface_takes_the_floating_address(self):
        first, second = fleet = [self.boot(1, OLD_SERVER), self.boot(2)]
        first.run(f"mtxfleet up /etc/mediamtx/mediamtx.yml --address {FLOATING} --yes", within=120)
        second.run("mtxfleet up --join -", first.run("mtxfleet invite"), within=120)
        viewer = self.watch("floating", url(FLOATING))

        second.turn_off()
        network.configure(
            second.link.namespace,
            "address flush dev eth0",
            "link add br0 up type bridge",
            "link set eth0 master br0",
            f"address add {second.address}/24 dev br0",
        )
        second.boot()
        wait_for("the new file", lambda: second.tries("grep 'interface br0' /etc/mtxfleet-lb/keepalived.conf"))
        wait_for("the adaptation to end", lambda: second.tries("systemctl is-active mtxfleet-new-address") is None)
        self.wait_in_service(fleet)

        first.run("mtxfleet drain --machine", within=120)
        self.assertIs(self.holder(fleet), second)
        self.assertEqual(self.gaps(viewer), [])

    def test_copy_of_a_running_machine_stays_out_of_the_fleet(self):
        first, copy = self.boot(1, OLD_SERVER), self.boot(2)
        first.run(f"mtxfleet up /etc/mediamtx/mediamtx.yml --address {FLOATING} --yes", within=120)
        viewer = self.watch("floating", url(FLOATING))

        copy.turn_off()
        for directory in "mtxfleet", "mtxfleet-lb", "systemd/system":
            run("cp", "-a", f"{first.root}/etc/{directory}/.", f"{copy.root}/etc/{directory}")
        copy.boot()
        wait_for("the refusal", lambda: "is a copy of" in (copy.tries("journalctl -u mtxfleet-new-address") or ""))
        viewer.wait_for_more(10 * FRAME_RATE)
        self.assertEqual(self.gaps(viewer), [])
        self.assertIs(self.holder([first, copy]), first)

    def test_join_that_timed_out_can_be_repeated(self):
        first, second = self.boot(1, OLD_SERVER), self.boot(2)
        first.run("mtxfleet up /etc/mediamtx/mediamtx.yml --yes", within=120)
        # Protocol 17 is UDP, which carries the gossip.
        second.run("ip rule add ipproto 17 blackhole")
        second.run("! mtxfleet up --join -", first.run("mtxfleet invite"), within=180)
        self.assertIsNone(second.tries("systemctl is-active mediamtx mediamtx@distribution"))

        second.run("ip rule delete ipproto 17 blackhole")
        second.run("mtxfleet up --join -", first.run("mtxfleet invite"), within=120)
        self.wait_in_service([first, second])

    def test_upgrade_keeps_services_whose_files_are_mistyped(self):
        first, second = fleet = [self.boot(1, OLD_SERVER), self.boot(2, release="trixie")]
        first.run(f"mtxfleet up /etc/mediamtx/mediamtx.yml --address {FLOATING} --yes", within=120)
        second.run("mtxfleet up --join -", first.run("mtxfleet invite"), within=120)
        self.wait_in_service(fleet)
        files = "/etc/mtxfleet/agent.toml /etc/mtxfleet-lb/balancer.conf"

        def upgrade(machine, edit):
            """Returns the installation's output, and the units that it restarted."""
            units = "mtxfleet", "mtxfleet-lb", "mtxfleet-socket-mover"
            show = f"systemctl show --value --property MainPID {' '.join(units)}"
            before = machine.run(show).split()
            machine.run(f"tar cPf /root/good.tar {files} && {edit}")
            output = machine.run("dpkg --install /root/upgrade.deb 2>&1", within=120)
            machine.run("tar xPf /root/good.tar")
            return output, [unit for unit, old, new in zip(units, before, machine.run(show).split()) if old != new]

        option = "sed -i '/^OPTIONS/s|$| {}|' /etc/mtxfleet-lb/balancer.conf".format
        for machine in fleet:
            machine.put("/root/upgrade.deb", Path(os.environ["PACKAGE"]))
            output, restarted = upgrade(machine, "echo 'level = debug' >>/etc/mtxfleet/agent.toml")
            self.assertEqual(restarted, ["mtxfleet-lb"], output)
            self.assertIn("systemctl restart mtxfleet.service mtxfleet-socket-mover.service", output)
            for typo in "--thraeds 2", "--threads two":
                output, restarted = upgrade(machine, option(typo))
                self.assertEqual(restarted, ["mtxfleet", "mtxfleet-socket-mover"], output)
                self.assertIn("correct /etc/mtxfleet-lb/balancer.conf", output)
            output, _ = upgrade(machine, option("--certificate /missing.pem"))
            self.assertIn("mtxfleet-lb.service did not start", output)
            machine.run("systemctl restart mtxfleet-lb")

    def test_mistyped_floating_address_is_corrected(self):
        first, second = fleet = [self.boot(1, OLD_SERVER), self.boot(2)]
        typo = "10.77.0.99"
        first.run("mtxfleet up /etc/mediamtx/mediamtx.yml --yes", within=120)
        second.run("mtxfleet up --join -", first.run("mtxfleet invite"), within=120)
        first.run(f"mtxfleet up --address {typo}", within=120)
        self.assertIn(f"m1 uses the floating address {typo}", second.run(f"! mtxfleet up --address {FLOATING} 2>&1"))

        stranded = self.start("stranded", *FFMPEG, *TCP, "-i", url(typo), "-c", "copy", "-f", "null", "-")
        wait_for("the viewer", lambda: first.run(f"ss -Ht state established src {typo}:8554"))
        first.run(f"mtxfleet up --address {FLOATING} --yes", within=120)
        stranded.wait(10)
        self.assertNotIn(typo, first.run("ip address show eth0; cat /etc/mtxfleet/agent.toml"))

        second.run(f"mtxfleet up --address {FLOATING}", within=120)
        viewer = self.watch("floating", url(FLOATING))
        for machine in fleet:
            self.assertIn("systemctl stop mtxfleet-address", machine.run("! mtxfleet up --router-id 77 2>&1"))
        for machine in fleet:
            self.wait_in_service(fleet)
            machine.run("systemctl restart mtxfleet-address", within=120)
        self.assertEqual(self.gaps(viewer), [])

    def test_all_machines_restart_units_at_once(self):
        first, *others = fleet = [self.boot(1, OLD_SERVER), self.boot(2), self.boot(3)]
        first.run(f"mtxfleet up /etc/mediamtx/mediamtx.yml --address {FLOATING} --yes", within=120)
        for machine in others:
            machine.run("mtxfleet up --join -", first.run("mtxfleet invite"), within=120)
        viewer = self.watch("floating", url(FLOATING))

        for units in 3 * ("mediamtx mediamtx@distribution", "mtxfleet-address"):
            self.wait_in_service(fleet)
            with ThreadPoolExecutor() as pool:
                list(pool.map(lambda it, units=units: it.run(f"systemctl restart {units}", within=120), fleet))
            self.assertEqual(self.gaps(viewer), [], units)
        for machine in fleet:
            self.assertNotIn("not drained", machine.run("journalctl --unit mtxfleet-drain-before@mediamtx"))

    def test_drain_after_a_stop_does_not_promise_to_last(self):
        first, second = fleet = [self.boot(1, OLD_SERVER), self.boot(2)]
        first.run(f"mtxfleet up /etc/mediamtx/mediamtx.yml --address {FLOATING} --yes", within=120)
        second.run("mtxfleet up --join -", first.run("mtxfleet invite"), within=120)
        self.wait_in_service(fleet)

        second.run("systemctl stop mediamtx", within=120)
        output = second.run("mtxfleet drain --machine 2>&1", within=120)
        self.assertIn("returns to service when MediaMTX starts", output)
        self.assertNotIn("until you run", output)
        second.run("systemctl start mediamtx", within=120)
        wait_for("a lasting drain", lambda: "until you run" in (second.tries("mtxfleet drain --machine") or ""), 120)

    def test_shutdown_of_the_only_machine_disconnects_its_viewers(self):
        machine = self.boot(1, OLD_SERVER)
        machine.run(f"mtxfleet up /etc/mediamtx/mediamtx.yml --address {FLOATING} --yes", within=120)
        # This viewer has no timeout, and sends nothing while it waits.
        process = self.start("viewer", *FFMPEG, *TCP, "-i", url(FLOATING), *TO_HASHES)
        viewer = production.Video(self.sent, self.directory / "viewer")
        viewer.wait_for_more(10)

        machine.run("systemctl restart mtxfleet-close-at-shutdown")
        self.assertEqual(self.gaps(viewer), [])
        machine.turn_off()
        wait_for("the disconnection", lambda: process.poll() is not None, 10)

    def test_vpn_stops_after_the_drain(self):
        machine = self.boot(1, OLD_SERVER)
        machine.run("mtxfleet up /etc/mediamtx/mediamtx.yml --yes", within=120)
        machine.put("/etc/systemd/system/wg-quick@.service", "[Service]\nExecStart=sleep infinity\n")
        machine.run("systemctl daemon-reload && systemctl start wg-quick@wg0")
        self.assertIn("wg-quick@wg0.service", machine.run("systemctl show --property After mtxfleet-drain-at-shutdown"))

    def test_stalled_vpn_does_not_keep_a_machine_out_of_service(self):
        first, second = fleet = [self.boot(1, OLD_SERVER), self.boot(2)]
        first.run(f"mtxfleet up /etc/mediamtx/mediamtx.yml --address {FLOATING} --yes", within=120)
        second.run("mtxfleet up --join -", first.run("mtxfleet invite"), within=120)
        self.wait_in_service(fleet)
        viewer = self.watch("floating", url(FLOATING))

        stalled = "[Service]\nType=oneshot\nExecStart=sleep infinity\n[Install]\nWantedBy=multi-user.target\n"
        for machine in fleet:
            machine.put("/etc/systemd/system/wg-quick@.service", stalled)
            machine.run("systemctl enable wg-quick@wg0")
        # In the second round, the machines shut down while the drain's unit is still waiting for the VPN.
        for machine in 2 * fleet:
            machine.turn_off()
            machine.boot()
            self.wait_in_service(fleet)
            self.assertIn("mtxfleet-drain-at-shutdown", machine.run("systemctl list-jobs"))
            self.assertEqual(self.gaps(viewer), [])

    def test_presets_keep_the_drain_at_shutdown_enabled(self):
        machine = self.boot(1, OLD_SERVER)
        machine.run("mtxfleet up /etc/mediamtx/mediamtx.yml --yes", within=120)
        machine.run("systemctl preset mtxfleet-drain-at-shutdown")
        self.assertEqual(machine.run("systemctl is-enabled mtxfleet-drain-at-shutdown"), "enabled\n")

    def test_new_binary_and_old_server_are_noticed(self):
        machine = self.boot(1, OLD_SERVER)
        machine.run("mtxfleet up /etc/mediamtx/mediamtx.yml --yes", within=120)
        machine.run("cp /usr/local/bin/mediamtx /root/good")
        for source, report in ("/bin/false", "would not start"), ("/root/good", "a new MediaMTX binary is installed"):
            machine.run(f"install {source} /usr/local/bin/mediamtx && systemctl restart mtxfleet mtxfleet@distribution")
            wait_for(report, lambda report=report: report in (machine.tries("mtxfleet status") or ""))

        machine.run("apt remove --yes mtxfleet && systemctl enable --now mediamtx-before-mtxfleet", within=120)
        production.install(machine, Path(os.environ["PACKAGE"]))
        self.assertIn("the old server is running again", machine.run("! mtxfleet up 2>&1"))

    def test_no_backup_is_written_while_the_agent_cannot_read_its_file(self):
        machine = self.boot(1, OLD_SERVER)
        machine.run("mtxfleet up /etc/mediamtx/mediamtx.yml --yes", within=120)
        machine.run("chown root:root /etc/mtxfleet/agent.toml")
        refusal = machine.run("! mtxfleet backup - 2>&1")
        self.assertIn("no backup was written", refusal)

        machine.run(re.search("run `(chown .*?)`", refusal)[1])
        machine.run("mtxfleet backup /root/backup.json && rm /etc/mtxfleet/machine.json")
        self.assertIn("it was not replaced", machine.run("! mtxfleet backup /root/backup.json 2>&1"))

    def test_restore_with_a_strict_umask_keeps_a_port_private(self):
        file = "/etc/mediamtx/mediamtx.yml"
        machine = self.boot(1, OLD_SERVER | {file: OLD_SERVER[file] + "api: yes\n"})
        machine.run(f"mtxfleet up {file} --yes", within=120)
        certificate = run("sh", "-c", "openssl req -x509 -nodes -newkey rsa:2048 -subj /CN=live.example -keyout -")
        machine.run("install -m 640 /dev/stdin /etc/mtxfleet-lb/live.pem", certificate)
        machine.run("sed -i '/^OPTIONS/s|$| --certificate /etc/mtxfleet-lb/live.pem|' /etc/mtxfleet-lb/balancer.conf")
        machine.run("""sed -i '/^api_listen/s/".*"/"127.0.0.1:9997"/' /etc/mtxfleet/agent.toml""")
        machine.run("mtxfleet backup /root/backup.json && apt purge --yes mtxfleet", within=120)

        production.install(machine, Path(os.environ["PACKAGE"]))
        machine.run("umask 077 && mtxfleet up --restore /root/backup.json", within=120)
        self.assertIn("127.0.0.1:9997", machine.run("ss -Hltn sport 9997"))

    def start_steady_clients(self, machine):
        """Starts cameras and recorders at the floating address that would never reconnect."""
        source = (*FFMPEG, "-re", "-i", self.video, "-c", "copy", "-f")
        gstreamer = f"filesrc location={self.video} ! qtdemux ! h264parse ! rtspclientsink location="
        cameras = {
            "tcp": (*source, "rtsp", *TCP, url(FLOATING, "tcp")),
            "udp": ("gst-launch-1.0", *(gstreamer + url(FLOATING, "udp")).split(), "protocols=udp"),
            "rtmp": (*source, "flv", f"rtmp://{FLOATING}/rtmp?user=anna&pass=secret"),
        }
        clients = {name: self.start(name, *command) for name, command in cameras.items()}
        wait_for("the cameras", lambda: set(PUBLISHED) <= set(machine.run("mtxfleet streams").split()))

        for stream, (first, second) in zip(PUBLISHED, itertools.cycle([("tcp", "udp"), ("udp", "tcp")])):
            address, file = url(FLOATING, stream), self.directory / stream
            ffmpeg = f"-rtsp_transport {first} -i {address} -c copy -bsf dump_extra -flush_packets 1 {file}-ffmpeg.h264"
            pipeline = f"rtspsrc protocols={second} location={address} ! rtph264depay ! h264parse ! "
            pipeline += f"video/x-h264,stream-format=byte-stream ! filesink buffer-mode=2 location={file}-gst.h264"
            clients[f"{stream}-ffmpeg"] = self.start(f"{stream}-ffmpeg", *FFMPEG, *ffmpeg.split())
            clients[f"{stream}-gst"] = self.start(f"{stream}-gst", "gst-launch-1.0", *pipeline.split())
        wait_for("the recorders", lambda: sum(file.stat().st_size > 0 for file in self.directory.glob("*.h264")) == 6)
        return clients

    def check_recording(self, machine, stream, began):
        seconds = int(time.time() - began) - 5
        start = time.strftime("%Y-%m-%dT%H:%M:%SZ", time.gmtime(began + 1))
        machine.run(f"mtxfleet clip {stream} --start {start} --duration {seconds}s --output /root/{stream}.mp4")
        self.check_frames(machine.root / f"root/{stream}.mp4", seconds - 2, slice(None))

    def check_frames(self, file, seconds, part):
        frames = hashes(run(*FFMPEG, "-i", str(file), *TO_HASHES))[part]
        positions = {frame: number for number, frame in enumerate(self.sent)}
        pairs = itertools.pairwise(positions.get(frame, -1) for frame in frames)
        self.assertEqual([pair for pair in pairs if pair[1] != pair[0] + 1], [], file.name)
        self.assertGreater(len(frames), seconds * FRAME_RATE, file.name)
        print(f"{file.name} has all {len(frames)} frames")

    def test_month_of_recordings_survives_an_upgrade(self):
        """The machine starts on PREVIOUS_PACKAGE if that is set."""
        machine = self.boot(1, OLD_SERVER, os.environ.get("PREVIOUS_PACKAGE"))
        machine.run("mtxfleet up /etc/mediamtx/mediamtx.yml --yes", within=120)
        machine.run("""mtxfleet settings show | sed 's/"1d"/"30d"/' | mtxfleet settings edit --from -""")
        wait_for("the retention", lambda: machine.tries("grep '^# retention 30d' /etc/mtxfleet/mediamtx.yml"))
        viewer = self.watch("viewer", url(machine.address))

        directory = "/var/lib/mediamtx/recordings/gate"
        machine.run(f"install -d -o mediamtx -g mediamtx {directory}")
        for day in range(30):
            name = time.strftime("%Y-%m-%d_%H-%M-%S-000000.mp4", time.gmtime(time.time() - day * 86400))
            machine.run(f"touch -d '{day} days ago' {directory}/{name}")
        month = machine.run(f"ls {directory}")

        machine.put("/root/new.deb", Path(os.environ["PACKAGE"]))
        machine.run("dpkg --install /root/new.deb", within=120)
        file = "/etc/mtxfleet/distribution/mediamtx.yml"
        machine.run(f"mtxfleet stop-cleaner --check {file}")
        self.assertIn("No settings are pending", machine.run("mtxfleet apply"))
        self.assertEqual(self.gaps(viewer), [])

        # Without an agent, the package must correct a file of 0.2.0, which had no path defaults.
        make_old = f"sed -i '/^pathDefaults:/,/recordDeleteAfter/d' {file} && ! mtxfleet stop-cleaner --check {file}"
        machine.run(f"systemctl stop mtxfleet@distribution mediamtx@distribution && {make_old}")
        machine.run(f"dpkg --install /root/new.deb && mtxfleet stop-cleaner --check {file}", within=120)

        # A directory in place of the temporary file makes the correction fail.
        machine.run(f"{make_old} && mkdir {file}.new && ! systemctl start mediamtx@distribution")
        machine.run(f"systemctl stop mediamtx@distribution && rmdir {file}.new")
        machine.turn_off()
        machine.boot()
        self.wait_in_service([machine])
        self.assertEqual(machine.run(f"ls {directory}"), month)
        machine.run(f"test -s {directory}/../@retention/ledger.json && ! runuser -u nobody ls {directory}")

        # The agent cannot read a copy that root has saved.
        expired = "2024-01-01_00-00-00-000000.mp4"
        machine.run(f"cd {directory} && touch -d 2024-01-01 {expired} && install -D -m 640 {expired} saved/{expired}")
        wait_for("the expiry", lambda: expired not in machine.run(f"ls {directory}"))
        self.assertIn("the only copy", machine.run("dpkg --remove mtxfleet 2>&1", within=180))

    def test_hooks_can_run_ordinary_programs(self):
        file = "/etc/mediamtx/mediamtx.yml"
        machine = self.boot(1, OLD_SERVER | {file: OLD_SERVER[file] + "pathDefaults: {runOnReady: sh /etc/hook}\n"})
        machine.run("cat >/etc/hook", f"cd /var/lib/mediamtx || exit{HOOK}")
        machine.run(f"mtxfleet up {file} --yes", within=120)
        wait_for("the hook", lambda: machine.tries("ls /var/lib/mediamtx/finished"))
        self.assertEqual({"note", "compiled"} & set(machine.run("ls /var/lib/mediamtx").split()), {"compiled"})

    def test_slow_recording_disk_hides_no_segment(self):
        machine, directory = self.boot(1, OLD_SERVER), "/var/lib/mediamtx/recordings"
        machine.run("mtxfleet up /etc/mediamtx/mediamtx.yml --yes", within=120)
        machine.run("cat >/etc/systemd/system/spin-up.service", "[Service]\nType=oneshot\nExecStart=sleep 30\n")
        machine.run("cat >>/etc/fstab", f"/srv/disk {directory} none bind,nofail,x-systemd.requires=spin-up.service\n")
        machine.run(f"systemctl stop mtxfleet mediamtx && mv {directory} /srv/disk")
        machine.turn_off()
        machine.boot()
        wait_for("the disk", lambda: machine.tries(f"mountpoint {directory}"), 90)
        self.wait_in_service([machine])
        # The host does not see the machine's mounts.
        self.assertEqual(list((machine.root / directory[1:]).rglob("*.mp4")), [])

    def test_recording_directory_that_no_service_can_read_is_reported(self):
        machine = self.boot(1, OLD_SERVER)
        machine.run("mtxfleet up /etc/mediamtx/mediamtx.yml --yes", within=120)
        machine.run("systemctl stop mtxfleet mediamtx && cp -a /var/lib/mediamtx/recordings /home/video")
        machine.run("""sed -i 's|^recording_dir.*|recording_dir = "/home/video"|' /etc/mtxfleet/agent.toml""")
        self.assertIn("cannot keep recordings in /home", machine.run("mtxfleet check-config /etc/mtxfleet/agent.toml"))
        machine.run("systemctl start mediamtx mtxfleet", within=120)
        wait_for("the report", lambda: machine.tries("mtxfleet status | grep 'stream_not_recorded: yard'"), 180)

    def test_recordings_on_a_separate_home_play_after_the_advised_mount(self):
        machine, start = self.boot(1, OLD_SERVER), int(time.time()) - 3600
        segments.write(machine.root / "opt/old/yard", segments.encode(), start, range(1))
        machine.run("mount -t tmpfs home /home && cp -r /opt/old /home")
        arguments = "/etc/mediamtx/mediamtx.yml --yes --recordings"
        output = machine.run(f"mtxfleet up {arguments} /home/old 2>&1", within=120)
        machine.run(f"mount --mkdir --bind /home/old /srv/old && mtxfleet import {arguments} /srv/old")
        export = f"mtxfleet clip yard --start {segments.stamp(start)} --duration 5s --output /root/clip.mp4"
        wait_for("the old recording", lambda: machine.tries(export))
        self.assertIn("Bind-mount", output)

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
        self.assertEqual(machine.run("systemctl is-failed mtxfleet-lb"), "failed\n")
        wait_for("the error in the log", lambda: "--hsl-bind" in machine.run("journalctl --unit mtxfleet-lb"))
        machine.run("sed -i s/--hsl-bind/--hls-bind/ /etc/mtxfleet-lb/balancer.conf; systemctl restart mtxfleet-lb")

        began = time.monotonic()
        machine.turn_off()
        self.assertLess(time.monotonic() - began, 20, "the last machine must not wait for a drain")
        machine.boot()
        self.wait_in_service([machine])

        machine.run("mtxfleet drain --machine --force --within 10s")
        machine.turn_off()
        machine.boot()
        wait_for("the boot", lambda: machine.tries("systemctl show mtxfleet-after-boot | grep SubState=exited"))
        wait_for("the operator's drain to last", lambda: machine.tries("mtxfleet status | grep 'all  *offline'"))

        machine.run("dpkg --remove mtxfleet && systemctl enable --now mediamtx-before-mtxfleet", within=180)
        machine.run("sleep 3; systemctl is-active mediamtx-before-mtxfleet")

        machine.put("/root/new.deb", Path(os.environ["PACKAGE"]))
        machine.run("dpkg --install /root/new.deb", within=180)
        machine.turn_off()
        machine.boot()
        wait_for("systemd", lambda: machine.tries("systemctl is-active multi-user.target"))
        machine.run("systemctl is-active mediamtx-before-mtxfleet")
        machine.run("! systemctl is-active mtxfleet mtxfleet@distribution mediamtx mediamtx@distribution mtxfleet-lb")
        machine.run("mtxfleet up /etc/mediamtx/mediamtx.yml --yes", within=180)
        self.assertEqual(machine.run("systemctl is-enabled mtxfleet mediamtx mtxfleet-lb"), "enabled\n" * 3)


if __name__ == "__main__":
    unittest.main(verbosity=2)
