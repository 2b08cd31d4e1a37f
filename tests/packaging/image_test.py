"""Tests the image and the Debian package on booted machines: first boot, manual setup, upgrade, restart and removal.

PACKAGE=target/package/mtxfleet_*.deb MEDIAMTX_BIN=... LAB_WORKER=... python3 -m tests.packaging.image_test
"""

import contextlib
import functools
import json
import os
import re
import shutil
import subprocess
import tempfile
import time
import unittest
from pathlib import Path
from typing import Any, Protocol

from tests.lab import booted, network, programs
from tests.lab.booted import Booted, beside
from tests.lab.waiting import wait_for
from tests.packaging import containers, packer_build, production

PACKER = Path(__file__).parent.parent.parent / "packer"
KEY = "0f" * 32

# Machine-specific files that exist before the image is built and must not end up in it.
MACHINE_SPECIFIC_FILES = {
    "/etc/mtxfleet/agent.toml": "node.role = 'ingestion'",
    "/etc/mtxfleet/distribution/cluster.key": KEY,
    "/var/lib/mtxfleet/drain.json": "{}",
    "/var/lib/private/mtxfleet-logs/cursor": "s=1;i=1",
    "/var/lib/mediamtx/recordings/cam1/a.mp4": "frames",
    "/etc/ssh/ssh_host_ed25519_key": "a key",
    "/root/.ssh/authorized_keys": "a key",
    "/var/log/mtxfleet.log": "a log",
    "/root/.bash_history": "a secret",
}

image: Path
"""The root file system from which every machine boots."""
bare: Path
"""The base system before provisioning."""

CAMERA = """ffmpeg -hide_banner -loglevel warning -nostdin -f lavfi -i
    testsrc2=size=320x180:rate=25,noise=alls=6:allf=t,realtime -pix_fmt yuv420p -c:v libx264 -preset ultrafast -tune zerolatency
    -g 50 -keyint_min 50 -f rtsp -rtsp_transport tcp"""
"""A test camera. The noise makes every frame unique."""


def note(*arguments: str) -> None:
    subprocess.run([PACKER.parent / "tests/setup/notes.sh", *arguments], check=True)


def skip(what: str, why: str) -> None:
    note("skipped", what, why)
    raise unittest.SkipTest(why)


# Holds the package manager's locks, as an unattended upgrade would.
INSTALLS_MEANWHILE = """
import fcntl, pathlib, time
locks = "/var/lib/dpkg/lock-frontend", "/var/lib/dpkg/lock", "/var/lib/apt/lists/lock", "/var/cache/apt/archives/lock"
files = [open(lock, "w") for lock in locks]
for file in files:
    fcntl.lockf(file, fcntl.LOCK_EX)
pathlib.Path("/root/given/begun").touch()
time.sleep(3)
"""


class Node(Protocol):
    """Any machine that runs an agent."""

    address: str


def given() -> dict[str, str]:
    """Returns the inputs for building an image."""
    return {"package": os.environ["PACKAGE"], "mediamtx": os.environ["MEDIAMTX_BIN"]}


def setUpModule() -> None:
    """Builds the image with Packer's provisioning script: offline, twice, and while another process holds the apt locks."""
    global image, bare
    if reason := booted.why_not():
        skip("image and package on machines of systemd-nspawn", reason)
    folder = Path(os.environ.get("MACHINES", "target/machines")).resolve()
    folder.mkdir(parents=True, exist_ok=True)
    bare, image = booted.base(folder), folder / "image"
    shutil.rmtree(image, ignore_errors=True)
    programs.run("cp", "-a", str(bare), str(image), within=300)
    for _ in range(2):
        # Avoid /tmp, because the container mounts its own.
        work = image / "root/given"
        work.mkdir()
        for name, source in given().items():
            shutil.copy(source, work / name)
        for script in ("provision.sh", "clean.sh"):
            shutil.copy(PACKER / script, work)
        for path, text in MACHINE_SPECIFIC_FILES.items():
            (image / path.lstrip("/")).parent.mkdir(parents=True, exist_ok=True)
            (image / path.lstrip("/")).write_text(text)
        (work / "meanwhile.py").write_text(INSTALLS_MEANWHILE)
        meanwhile = "python3 meanwhile.py & until test -e begun; do sleep 0.1; done"
        programs.run(
            *("systemd-nspawn", "--quiet", "--register=no", "--keep-unit", "--private-network", f"--directory={image}"),
            *("sh", "-c", f"cd /root/given && {{ {meanwhile}; sh provision.sh package mediamtx; }}"),
        )
        shutil.rmtree(work)
    # Restrict cloud-init to the data source on the machine's own disk.
    (image / "etc/cloud/cloud.cfg.d/99-test.cfg").write_text("datasource_list: [NoCloud]\n")


class OnMachines(unittest.TestCase):
    """A base class that gives each test its own network and machines."""

    def setUp(self) -> None:
        """Creates the network and the cleanup stack."""
        self.ends = contextlib.ExitStack()
        self.addCleanup(self.ends.close)
        self.folder = Path(self.ends.enter_context(tempfile.TemporaryDirectory(prefix="mtxfleet-")))
        self.ends.enter_context(network.switch())
        self.logins: dict[str, str] = {}

    def began(self, init_output: str) -> None:
        """Stores the camera and viewer credentials that the first `mtxfleet init` printed."""
        self.logins = dict(re.findall(r"rtsp://(\w+):(\S+)@", init_output))

    def url(self, user: str, machine: Node, port: int = 8554) -> str:
        """Returns the URL of a machine's RTSP server, with the credentials of `user`."""
        return f"rtsp://{user}:{self.logins[user]}@{machine.address}:{port}"

    def machine(
        self,
        number: int,
        files: dict[str, str] | None = None,
        *,
        below: Path | None = None,
        with_cloud_init: bool = False,
    ) -> Booted:
        """Creates a machine without booting it."""
        machine = Booted(below or image, number, files)
        self.ends.callback(machine.end)
        if not with_cloud_init:
            machine.put("/etc/cloud/cloud-init.disabled", "")
        return machine

    def ask(self, machine: Node, path: str) -> str | None:
        """Requests `path` from a machine's agent over the network. Returns None unless it succeeds."""
        url = f"http://{machine.address}:8780{path}"
        asked = ["ip", "netns", "exec", network.SWITCH, "curl", "--silent", "--fail", "--max-time", "2", url]
        done = subprocess.run(asked, check=False, capture_output=True, text=True)
        return done.stdout if done.returncode == 0 else None

    def wait_ready(self, machine: Booted) -> None:
        """Waits until the node accepts new sessions."""
        try:
            wait_for(f"{machine.name} to be ready", lambda: self.ask(machine, "/readyz") is not None)
        except AssertionError as error:
            raise AssertionError(f"{error}\n{machine.run('journalctl -n 60 --no-pager')}") from error

    def wait_up(self, machine: Booted) -> None:
        """Waits until the machine has booted."""
        wait_for(f"{machine.name} to be up", lambda: machine.tries("systemctl is-active multi-user.target"))

    def states(self, machine: Booted) -> dict[str, Any]:
        """Returns the state of every node that this machine's agent knows."""
        fleet = json.loads(self.ask(machine, "/v1/fleet") or '{"members": []}')
        return {member["node"]: (member["load"] or {}).get("state") for member in fleet["members"]}

    def camera(self, machine: Node) -> None:
        """Publishes `cam1` to this node until the test ends."""
        command = (*CAMERA.split(), f"{self.url('camera', machine)}/cam1")
        self.ends.enter_context(beside(*command, log=self.folder / "camera"))
        wait_for("the camera to be seen", lambda: '"flowing":true' in (self.ask(machine, "/v1/streams") or ""))

    def watch(self, machine: Node) -> None:
        """Waits until `cam1` can be read from this machine."""
        probe = f"ffprobe -loglevel error -rtsp_transport tcp {self.url('viewer', machine)}/cam1"
        watch = ["ip", "netns", "exec", network.SWITCH, "timeout", "10", *probe.split()]
        wait_for("cam1 to be readable", lambda: subprocess.run(watch, check=False, capture_output=True).returncode == 0)

    def worker(self, name: str, machine: Booted, token: str) -> "Worker":
        """Starts a worker that reads `cam1` from this machine's second node."""
        worker = Worker(self.folder / name)
        url, agent = self.url("viewer", machine, 9554), f"http://{machine.address}:9780"
        named = (url, "fleet", "cam1", name, token, str(self.folder / f"{name}.journal"), "-", agent)
        self.ends.enter_context(beside(os.environ["LAB_WORKER"], *named, log=worker.log))
        worker.wait_for_more(50)
        return worker

    def started(self, more: str = "") -> Booted:
        """Starts a single ingestion node."""
        machine = self.machine(1)
        machine.boot()
        self.wait_up(machine)
        init = f"mtxfleet init --role ingestion --advertise {machine.address} --set cluster.min_ingestion=0"
        self.began(machine.run(f"{init} {more}"))
        machine.run("systemctl start mediamtx mtxfleet")
        self.wait_ready(machine)
        return machine


class Worker:
    """The log of a worker that runs in the machines' network."""

    def __init__(self, log: Path) -> None:
        self.log = log

    def frames(self) -> list[str]:
        """Returns the hashes of the received frames, in order."""
        lines = self.log.read_text().splitlines()
        if wrong := [line for line in lines if line[:2] in ("G ", "E ")]:
            raise AssertionError(f"{self.log.name} reports gaps or errors: {wrong}")
        return [line.split()[1] for line in lines if line.startswith("F ") and len(line.split()) == 4]

    def wait_for_more(self, count: int) -> None:
        """Waits until the worker has received `count` more frames."""
        wanted = len(self.frames()) + count if self.log.exists() else count
        wait_for(f"{wanted} frames at {self.log.name}", lambda: len(self.frames()) >= wanted)


def between(one: list[str], other: list[str]) -> list[str]:
    """Returns the slice of `one` from the first to the last frame that also occurs in `other`."""
    shared = set(other)
    at = [index for index, frame in enumerate(one) if frame in shared]
    return one[at[0] : at[-1] + 1] if at else []


def newer(package: Path, folder: Path) -> Path:
    """Repackages `package` with a higher version number."""
    content, later = folder / "package", folder / "later.deb"
    programs.run("dpkg-deb", "--raw-extract", str(package), str(content))
    control = content / "DEBIAN/control"
    control.write_text(re.sub(r"^Version: .+", r"\g<0>+later", control.read_text(), flags=re.MULTILINE))
    programs.run("dpkg-deb", "--root-owner-group", "-Zgzip", "-z1", "--build", str(content), str(later))
    return later


def process(machine: Booted, unit: str) -> str:
    """Returns the ID of a unit's main process."""
    return machine.run(f"systemctl show --property=MainPID --value {unit}").strip()


class Image(OnMachines):
    """Tests of the machine image, which serves every role."""

    def test_image_has_no_machine_specific_files(self) -> None:
        left = [
            path for path in MACHINE_SPECIFIC_FILES if (file := image / path.lstrip("/")).exists() and file.read_text()
        ]
        self.assertEqual(left, [])
        machine_id = image / "etc/machine-id"
        self.assertIn(machine_id.read_text().strip() if machine_id.exists() else "", ("", "uninitialized"))

    def test_a_machine_is_ready_within_5_s_of_its_first_boot(self) -> None:
        wanted = f'role = "distribution"\n[cluster]\nkey = "{KEY}"\n'
        machine = self.machine(1, {"/etc/mtxfleet/init.toml": wanted})
        # A distribution node becomes ready only once it has contact with an ingestion node.
        other = self.machine(
            2, {"/etc/mtxfleet/init.toml": f'role = "ingestion"\njoin = "10.77.0.1"\n[cluster]\nkey = "{KEY}"\n'}
        )
        other.boot()
        self.wait_ready(other)
        begun = machine.boot()
        self.wait_ready(machine)
        took = time.monotonic() - begun
        note("ran", f"first boot of an image to a ready node: {took:.1f} s")
        self.assertLess(took, 5)

    def test_cloud_init_sets_up_the_node_at_first_boot(self) -> None:
        data = f"""#cloud-config
write_files:
  - path: /etc/mtxfleet/init.toml
    permissions: "0600"
    content: |
      role = "ingestion"
      [cluster]
      name = "berlin"
      key = "{KEY}"
"""
        seed = "/var/lib/cloud/seed/nocloud"
        files = {f"{seed}/user-data": data, f"{seed}/meta-data": "instance-id: i-1\nlocal-hostname: ingest-7\n"}
        machine = self.machine(1, files, with_cloud_init=True)
        begun = machine.boot()
        self.wait_ready(machine)
        note("ran", f"first boot with cloud-init: {time.monotonic() - begun:.1f} s")
        self.assertEqual(self.states(machine), {"ingest-7": "active"})

        machine.put(recording := "/var/lib/mediamtx/recordings/cam1/a.mp4", "frames")
        machine.run(f"cloud-init clean && test -s {recording} && test -s /etc/mtxfleet/agent.toml")

    def test_invalid_init_file_is_reported_and_no_service_starts(self) -> None:
        machine = self.machine(1, {"/etc/mtxfleet/init.toml": f'role = "distributoin"\n[cluster]\nkey = "{KEY}"\n'})
        machine.boot()
        wait_for("the error on the console", lambda: 'node.role: "distributoin" is not valid' in machine.console())
        self.wait_up(machine)
        for unit in ("mediamtx", "mtxfleet"):
            self.assertEqual(process(machine, unit), "0")
        machine.run("systemctl is-failed mtxfleet-init")
        machine.put("/etc/mtxfleet/init.toml", f'role = "ingestion"\n[cluster]\nkey = "{KEY}"\n')
        machine.run("systemctl restart mtxfleet-init mediamtx mtxfleet")
        self.wait_ready(machine)

    def test_missing_init_file_is_reported(self) -> None:
        machine = self.machine(1)
        machine.boot()
        wait_for("the notice on the console", lambda: "it has no /etc/mtxfleet/init.toml" in machine.console())

    def test_first_boot_leaves_disabled_units_disabled(self) -> None:
        machine = self.machine(1)
        machine.boot()
        self.wait_up(machine)
        off = ("haproxy", "mtxfleet-drain-at-shutdown")
        self.assertEqual(machine.run(f"systemctl is-enabled {' '.join(off)}; true").split(), ["disabled"] * len(off))

    def test_machine_with_balancer_options_runs_a_load_balancer(self) -> None:
        node = self.started()
        self.camera(node)
        options = f"OPTIONS=--agents http://{node.address}:8780 --ingestion-bind 0.0.0.0:8554\n"
        balancer = self.machine(2, {"/etc/mtxfleet-lb/balancer.conf": options})
        balancer.boot()
        self.watch(balancer)
        self.assertEqual(set(balancer.run("ps -o user:20= -C haproxy,mtxfleet").split()), {"mtxfleet-lb"})
        self.assertIsNone(balancer.tries("runuser -u mtxfleet-lb -- ls /etc/mtxfleet"))

    def test_balancer_upgrade_keeps_cameras_connected_and_stops_the_old_process(self) -> None:
        """Uses an older release's layout without TLS, because TLS connections would keep the old process running."""
        node = self.started("--set cluster.starts_strict=false")
        options = f"OPTIONS=--agents http://{node.address}:8780 --ingestion-bind 0.0.0.0:8554\n"
        balancer = self.machine(2, {"/etc/mtxfleet/balancer.conf": options})
        balancer.boot()
        wait_for("the balancer to listen", lambda: balancer.tries("ss -Hltn sport 8554 | grep ."))
        command = (*CAMERA.split(), f"{self.url('camera', balancer)}/cam1")
        self.ends.enter_context(beside(*command, log=self.folder / "camera"))
        self.watch(node)

        def holders() -> set[str]:
            return set(re.findall(r"pid=(\d+)", balancer.run("ss -Htnp state established sport 8554")))

        (before,) = holders()
        balancer.put("/root/mtxfleet.deb", newer(Path(os.environ["PACKAGE"]), self.folder))
        balancer.run("dpkg --install /root/mtxfleet.deb")
        wait_for("the old process to end", lambda: balancer.tries(f"test ! -e /proc/{before}") is not None)
        self.assertEqual(len(holders()), 1)
        self.watch(node)

    def test_packer_builds_the_image(self) -> None:
        if reason := packer_build.why_not():
            skip("packer build against moto", reason)
        machine = self.machine(1, below=bare)
        packer_build.admit_packer(machine)
        machine.boot()
        self.wait_up(machine)
        begun = time.monotonic()
        log = packer_build.build(machine, PACKER, given(), self.folder, image.parent.parent)
        self.assertIn("AMIs were created", log)
        machine.run("mtxfleet --version && mediamtx --version")
        left = machine.run("cat /home/admin/.ssh/authorized_keys; find /etc/mtxfleet /etc/ssh -type f -name '*_key*'")
        self.assertEqual(left.strip(), "")
        note("ran", f"packer build against moto, on a machine of this test: {time.monotonic() - begun:.0f} s")

    def test_a_disk_that_packer_builds_boots_as_a_node(self) -> None:
        if reason := packer_build.why_no_disk():
            skip("packer build with QEMU, and a boot of what it makes", reason)
        begun = time.monotonic()
        machine = packer_build.Emulated(self.machine(1, below=bare), PACKER, given(), self.folder)
        built = time.monotonic()
        machine.put("/etc/mtxfleet/init.toml", f'role = "ingestion"\n[cluster]\nkey = "{KEY}"\n')
        with machine.boot():
            try:
                wait_for("its node", lambda: self.ask(machine, "/readyz") is not None, packer_build.EMULATED_WITHIN)
            except AssertionError as error:
                raise AssertionError(f"{error}\n{machine.console()}") from error
        took = f"{built - begun:.0f} s, and its first boot to a ready node {time.monotonic() - built:.0f} s"
        note("ran", f"packer build with QEMU, emulated: {took}")


class Containers(OnMachines):
    """The image of packaging/container."""

    def test_containers_are_a_node_that_drains(self) -> None:
        if reason := containers.why_not():
            skip("container image and compose file", reason)
        host = self.ends.enter_context(containers.host(self.folder, image.parent.parent))
        host.build(bare, Path(os.environ["PACKAGE"]), Path(os.environ["MEDIAMTX_BIN"]))
        restart = 'mediamtx.restart_command=["touch","/var/lib/mediamtx/restart"]'
        init = ("mtxfleet", "init", "--role", "ingestion", "--advertise", host.address, "--set", restart)
        self.began(host.compose("run", "-T", "--rm", "agent", *init, "--set", "cluster.min_ingestion=0"))
        host.compose("up", "--detach")
        is_ready = functools.partial(self.ask, host, "/readyz")
        wait_for("the node to be ready", lambda: is_ready() is not None)

        host.compose("exec", "-T", "mediamtx", "sh", "-c", "kill -STOP $(pidof mediamtx)")
        wait_for("the agent to notice that MediaMTX hangs", lambda: is_ready() is None)
        wait_for("MediaMTX to be restarted", lambda: is_ready() is not None, within=150)

        self.camera(host)
        self.watch(host)
        in_container = functools.partial(host.compose, "exec", "-T")
        in_container("agent", "sh", "-c", "cat /var/lib/mediamtx/recordings/cam1/* >/dev/null")
        in_container("mediamtx", "sh", "-c", "! cat /etc/mtxfleet/cluster.key")
        self.assertIn("[cluster]", in_container("agent", "mtxfleet", "invite"))
        in_container("agent", "mtxfleet", "reload")
        self.assertIn("is out of service", in_container("agent", "mtxfleet", "drain", "--within", "10s", "--wait"))
        host.compose("down")
        self.check_relay_container(host, init)
        note("ran", "container image, and a Compose node of each role")

    def test_one_container_is_a_whole_machine(self) -> None:
        if reason := containers.why_not():
            skip("container image and compose file", reason)
        host = self.ends.enter_context(containers.host(self.folder, image.parent.parent))
        host.build(bare, Path(os.environ["PACKAGE"]), Path(os.environ["MEDIAMTX_BIN"]))
        options = "--detach --name up --network host --user mtxfleet --env HOME=/var/lib/mtxfleet --volume up:/var/lib/mtxfleet"
        host.run("podman", "run", *options.split(), "localhost/mtxfleet", "tini", "--", "mtxfleet", "up")
        wait_for("the machine to be up", lambda: "Ctrl-C" in host.run("podman", "logs", "up"))

        self.began(host.run("podman", "logs", "up"))
        self.camera(host)
        self.watch(host)
        self.assertIn("1 machine", host.run("podman", "exec", "up", "mtxfleet", "status"))
        host.run("podman", "stop", "--time=150", "up")
        self.assertEqual(host.run("podman", "wait", "up").strip(), "0")

    def check_relay_container(self, host: containers.Host, init: tuple[str, ...]) -> None:
        """Checks that a viewer of a distribution node stays connected while the agent's container restarts."""
        host.compose("down", "--volumes")
        owner = self.started()
        self.camera(owner)
        join = (*(word.replace("ingestion", "distribution") for word in init), "--from", "-")
        host.compose("run", "-T", "--rm", "agent", *join, stdin=owner.run("mtxfleet invite"))
        host.compose("up", "--detach")
        self.watch(host)

        log, url = self.folder / "viewer", f"{self.url('viewer', host)}/cam1"
        command = f"ffmpeg -nostdin -loglevel error -rtsp_transport tcp -i {url} -c copy -flush_packets 1 -f framecrc -"
        self.ends.enter_context(beside(*command.split(), log=log))

        def wait_for_frames() -> None:
            wanted = log.read_text().count("\n") + 100
            wait_for("100 more frames", lambda: log.read_text().count("\n") >= wanted)

        wait_for_frames()
        host.run("podman", "restart", "--time=0", "mtxfleet_agent_1")
        wait_for_frames()


class Package(OnMachines):
    """Tests of the Debian package and its systemd units."""

    def test_three_empty_machines_are_a_fleet_that_drains_after_ten_commands(self) -> None:
        first, *others = all_three = [self.machine(number) for number in (1, 2, 3)]
        for machine in all_three:
            machine.boot()
            self.wait_up(machine)
        begun, commands = time.monotonic(), 0

        def run(machine: Booted, command: str, stdin: str | None = None) -> str:
            nonlocal commands
            commands += 1
            return machine.run(command, stdin)

        start = "systemctl enable --now mediamtx mtxfleet mediamtx@distribution mtxfleet@distribution"
        self.began(run(first, f"mtxfleet init --role ingestion --advertise {first.address}"))
        run(first, "mtxfleet init --role distribution --beside")
        run(first, start)
        for machine in others:
            # Counts as one command: ssh root@10.77.0.1 mtxfleet invite | mtxfleet init --from - --role ingestion
            run(machine, "mtxfleet init --from - --role ingestion", first.run("mtxfleet invite"))
            run(machine, "mtxfleet init --role distribution --beside")
            run(machine, start)
        wait_for("six nodes in service", lambda: list(self.states(first).values()) == ["active"] * 6)
        ready = time.monotonic() - begun
        self.camera(first)
        token = first.run("cat /etc/mtxfleet/worker.token").strip()
        moves, stays = (self.worker(f"worker-{machine.name}", machine, token) for machine in others)
        drained = run(first, "mtxfleet drain m2-distribution --wait")
        self.assertIn("m2-distribution is out of service", drained)
        self.assertIn("1 worker moved", drained)
        self.assertEqual(commands, 10)
        moves.wait_for_more(50)
        stays.wait_for_more(50)
        frames, all_frames = moves.frames(), stays.frames()
        frames, all_frames = between(frames, all_frames), between(all_frames, frames)
        self.assertGreater(len(frames), 100)
        self.assertEqual(frames, all_frames, "no frame may be lost, repeated or reordered")
        note(
            "ran",
            f"three empty machines to six nodes: {ready:.0f} s; a drain of one, {len(frames)} frames read, none lost",
        )

    def test_production_guide_and_an_upgrade_lose_no_frame(self) -> None:
        """The fleet starts on PREVIOUS_PACKAGE if that is set. Neither the camera nor the viewer ever reconnects."""
        fleet = {name: self.machine(number, {"/etc/hostname": name}) for name, number in production.MACHINES.items()}
        package, previous = Path(os.environ["PACKAGE"]), os.environ.get("PREVIOUS_PACKAGE")
        upgrade = package if previous else newer(package, self.folder)
        for machine in fleet.values():
            machine.boot()
            self.wait_up(machine)
            if previous:
                production.install(machine, Path(previous))

        *set_up, drain_every_node = production.steps()
        self.began("".join(production.run(step, fleet) for step in set_up))
        camera, viewer = self.url("camera", fleet["lb-1"]), self.url("viewer", fleet["lb-1"])
        video = self.ends.enter_context(production.video(f"{camera}/cam1", f"{viewer}/cam1", self.folder))

        for machine in fleet.values():
            production.install(machine, upgrade)
            wait_for("six nodes in service", lambda: list(self.states(fleet["m1"]).values()) == ["active"] * 6)
            video.wait_for_more(100)
        drained = production.run(drain_every_node, fleet)
        self.assertEqual(drained.count("is out of service"), 6, drained)
        self.assertIn("1 camera and 1 viewer moved", drained)
        video.wait_for_more(100)

        frames = video.frame_numbers()
        self.assertEqual(frames, list(range(frames[0], frames[0] + len(frames))))
        note("ran", f"the production guide, an upgrade and six drains on booted machines: {len(frames)} frames, 0 lost")

    def test_upgrade_restarts_only_the_agent_and_does_not_drain(self) -> None:
        machine = self.started()
        server, agent = process(machine, "mediamtx"), process(machine, "mtxfleet")
        machine.put("/root/mtxfleet.deb", newer(Path(os.environ["PACKAGE"]), self.folder))
        good = machine.run("cat /etc/mtxfleet/agent.toml")
        machine.run("cat >/etc/mtxfleet/agent.toml", good + '[drain]\nnotice = "7 parsecs"\n')
        machine.run("dpkg --install /root/mtxfleet.deb")
        self.assertEqual(process(machine, "mtxfleet"), agent, "an agent with an invalid file must not be restarted")
        machine.run("cat >/etc/mtxfleet/agent.toml", good)
        hook_of_old_images = "/etc/cloud/clean.d/50-mtxfleet"
        machine.put(hook_of_old_images, (PACKER / "clean.sh").read_text())
        machine.run(f"dpkg --install /root/mtxfleet.deb && test ! -e {hook_of_old_images}")
        self.assertIn("+later", machine.run("dpkg-query --show mtxfleet"))
        self.wait_ready(machine)
        self.assertEqual(process(machine, "mediamtx"), server)
        self.assertNotEqual(process(machine, "mtxfleet"), agent)
        self.assertEqual((self.states(machine), self.ask(machine, "/v1/drain")), ({"m1": "active"}, None))

        edited_copy = "/etc/systemd/system/mediamtx.service"
        machine.run(f"systemctl cat mediamtx >/root/unit && mv /root/unit {edited_copy} && systemctl daemon-reload")
        machine.run("dpkg --remove mtxfleet")
        self.assertIsNone(self.ask(machine, "/livez"))
        self.assertEqual(process(machine, "mediamtx"), "0")
        machine.run(f"test -e /etc/mtxfleet/agent.toml && rm {edited_copy}")
        machine.run("dpkg --install /root/mtxfleet.deb")
        self.assertEqual(machine.run("systemctl is-enabled mediamtx mtxfleet"), "enabled\nenabled\n")
        machine.run("systemctl start mediamtx mtxfleet")
        self.wait_ready(machine)
        machine.run("mkdir -p /var/lib/mediamtx/recordings/cam1 && dpkg --purge mtxfleet")
        machine.run(
            "test ! -e /etc/mtxfleet && test ! -e /var/lib/mtxfleet && test -e /var/lib/mediamtx/recordings/cam1"
        )
        self.assertEqual(machine.run("find /etc/systemd /usr/lib/systemd -name '*mtxfleet*' -o -name 'mediamtx*'"), "")

    def test_the_journal_is_sent_through_an_upgrade_and_until_the_package_is_removed(self) -> None:
        machine = self.machine(1, {"/root/cloudwatch.py": (Path(__file__).parent / "cloudwatch.py").read_text()})
        machine.boot()
        self.wait_up(machine)
        self.assertEqual(machine.run("systemctl is-enabled mtxfleet-logs"), "enabled\n")
        self.assertEqual(process(machine, "mtxfleet-logs"), "0", "the unit must not start without a log group")
        machine.run("systemd-run python3 /root/cloudwatch.py /root/url /root/sent")
        url = wait_for("the mock server to listen", lambda: machine.tries("grep . /root/url")).strip()
        where = f"MTXFLEET_ASKS_THIS_MACHINE_ONLY=true AWS_EC2_METADATA_SERVICE_ENDPOINT={url} AWS_ENDPOINT_URL={url}"
        drop_in = "/run/systemd/system/mtxfleet-logs.service.d"
        # In a container, the unit's private /proc shows the host's boot ID, which has no entries in this journal.
        # The container's own ID is a deleted file, over which the unit's privileged command could not mount.
        boot_id = "/proc/sys/kernel/random/boot_id"
        machine.run(f"cat {boot_id} >/run/boot_id && umount {boot_id} && mount --bind /run/boot_id {boot_id}")
        boot = f"BindReadOnlyPaths=/run/boot_id:{boot_id}"
        machine.run(f"mkdir -p {drop_in} && cat >{drop_in}/test.conf", f"[Service]\nEnvironment={where}\n{boot}\n")
        machine.run("echo GROUP=berlin >/etc/mtxfleet/logs.conf && systemctl daemon-reload")
        machine.run("systemctl start mtxfleet-logs")

        def is_sent(line: str) -> None:
            machine.run(f"echo {line} | systemd-cat")
            wait_for(f"{line} to be sent", lambda: machine.tries(f"grep {line} /root/sent"))

        is_sent("before-the-upgrade")
        self.assertEqual(machine.run("find /etc -name logs.conf"), "/etc/mtxfleet-logs/logs.conf\n")
        wait_for(
            "the journal cursor", lambda: machine.tries("test -s /var/lib/private/mtxfleet-logs/cursor") is not None
        )
        before = process(machine, "mtxfleet-logs")
        machine.put("/root/mtxfleet.deb", newer(Path(os.environ["PACKAGE"]), self.folder))
        machine.run("systemctl mask mtxfleet-lb && dpkg --install /root/mtxfleet.deb")
        self.assertNotIn(process(machine, "mtxfleet-logs"), ("0", before))
        is_sent("after-the-upgrade")

        machine.run("dpkg --remove mtxfleet")
        self.assertEqual(process(machine, "mtxfleet-logs"), "0")
        machine.put("/var/lib/mtxfleet/settings.json", "{}")
        machine.put(recording := "/var/lib/mtxfleet/recordings/cam1/2026-01-31_14-30-00-000000.mp4", "video")
        machine.run("dpkg --purge mtxfleet")
        self.assertEqual(machine.run("find /var/lib /etc/systemd -name 'mtxfleet-logs*'"), "")
        self.assertEqual(machine.run("find /var/lib/mtxfleet -type f").split(), [recording])

    def test_node_drains_at_shutdown_and_returns_to_service_after_boot(self) -> None:
        machine = self.started()
        machine.run("systemctl enable --now mtxfleet-drain-at-shutdown")
        self.assertIsNone(
            machine.tries("systemctl restart mtxfleet-drain-at-shutdown"), "only a shutdown may stop this unit"
        )
        machine.run("systemctl restart mediamtx mtxfleet")
        self.wait_ready(machine)
        machine.turn_off()
        self.assertIn('"offline"', (machine.root / "var/lib/mtxfleet/drain.json").read_text())
        machine.boot()
        self.wait_ready(machine)

    def test_documented_commands_work_on_a_node(self) -> None:
        """Keep these commands verbatim, because tests/tests/documented.rs searches this file for them."""
        machine = self.started()
        server = process(machine, "mediamtx")
        for command in (
            "systemctl status mtxfleet mediamtx",
            "journalctl -u mtxfleet --since -15min",
            "mtxfleet check-config /etc/mtxfleet/agent.toml && systemctl restart mtxfleet",
            "systemctl restart mtxfleet mtxfleet@distribution",
            "systemctl restart mtxfleet-doorman && systemctl restart mtxfleet",
            "systemctl restart mtxfleet-doorman@distribution && systemctl restart mtxfleet@distribution",
            "systemctl reload mtxfleet",
        ):
            machine.run(command)
            self.wait_ready(machine)
        self.assertEqual(process(machine, "mediamtx"), server)
        machine.put("/mediamtx", Path(os.environ["MEDIAMTX_BIN"]))
        machine.run("mtxfleet drain m1 --wait --keep")
        machine.run("install -m 755 mediamtx /usr/local/bin/mediamtx")
        machine.run("systemctl restart mediamtx")
        machine.run("mtxfleet undrain m1")
        self.wait_ready(machine)
        self.assertNotEqual(process(machine, "mediamtx"), server)
        machine.run("systemctl revert mediamtx && systemctl restart mediamtx mtxfleet")
        self.wait_ready(machine)

    def test_agent_user_cannot_trick_root_into_using_a_file_or_program(self) -> None:
        machine = self.started()
        secret = "ff" * 32
        machine.run(f"echo {secret} >/root/secret; chmod 600 /root/secret; systemctl stop mtxfleet mediamtx")

        def agent_does(command: str) -> None:
            machine.run("cd /etc/mtxfleet && runuser -u mtxfleet -- sh -e", command)

        agent_does("printf '#!/bin/sh\\ntouch /tmp/ran\\n' >run; chmod +x run; ln -s /root/secret out.yml")
        agent_does("""sed -i '/^file = /c program = "/etc/mtxfleet/run"' agent.toml""")
        machine.run("mtxfleet render mediamtx --output /root/rendered.yml && test ! -e /tmp/ran")
        machine.tries("mtxfleet render mediamtx --output /etc/mtxfleet/out.yml")
        agent_does("ln -s /root distribution")
        self.assertIsNone(machine.tries("mtxfleet init --role distribution --beside"))
        agent_does("ln -sf /root/secret cluster.key")
        self.assertIsNone(machine.tries("mtxfleet invite"))
        agent_does("rm agent.toml; ln -s /root/secret init.toml")
        self.assertIsNone(machine.tries("systemctl restart mtxfleet-init"))
        self.assertNotIn(secret, machine.run("journalctl --no-pager"))
        self.assertEqual(machine.run("stat -c %U /root/secret; cat /root/secret").split(), ["root", secret])
        machine.run("test ! -e /root/agent.toml")

    def test_reload_applies_valid_changes_and_rejects_invalid_ones(self) -> None:
        machine = self.started()
        agent, good = process(machine, "mtxfleet"), machine.run("cat /etc/mtxfleet/agent.toml")

        def reload(more: str, is_good: bool = True) -> None:
            machine.run("cat >/etc/mtxfleet/agent.toml", good + more)
            machine.run("systemctl reload mtxfleet" if is_good else "! systemctl reload mtxfleet")

        def health() -> str:
            return self.ask(machine, "/v1/health") or "no response, so config_refused is unknown"

        reload('[drain]\nnotice = "7s"\n')
        wait_for(
            "the change to be applied", lambda: "drain.notice" in machine.run("journalctl --unit=mtxfleet --output=cat")
        )
        self.assertNotIn("config_refused", health())
        reload('[drain]\nnotice = "7 parsecs"\n', is_good=False)
        wait_for("the change to be rejected", lambda: "config_refused" in health())
        reload('[drain]\nnotice = "8s"\n')
        wait_for("the corrected file to be applied", lambda: "config_refused" not in health())
        self.assertEqual(process(machine, "mtxfleet"), agent)

    def test_hung_agent_and_hung_mediamtx_are_restarted(self) -> None:
        machine = self.started()
        server, agent = process(machine, "mediamtx"), process(machine, "mtxfleet")
        machine.run(f"kill -STOP {agent}")
        wait_for("the watchdog", lambda: process(machine, "mtxfleet") not in ("0", agent))
        self.wait_ready(machine)
        self.assertEqual(process(machine, "mediamtx"), server)
        machine.run(f"kill -STOP {server}")
        wait_for("the agent to restart MediaMTX", lambda: process(machine, "mediamtx") not in ("0", server), within=150)
        self.wait_ready(machine)


if __name__ == "__main__":
    unittest.main(verbosity=2)
