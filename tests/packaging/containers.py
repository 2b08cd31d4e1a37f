"""Runs the container image and its compose file with Podman, which needs no daemon.

Everything runs in separate namespaces, so the host's containers are not affected and nothing outlives the test.
"""

import contextlib
import resource
import shutil
import subprocess
from collections.abc import Iterator
from pathlib import Path

from tests import ROOT
from tests.lab import booted, network
from tests.lab.programs import run
from tests.lab.waiting import wait_for

FILES = ROOT / "packaging/container"
# Disable cgroups, because a test would leave some behind.
ENGINE = """[containers]
cgroups = "disabled"
log_driver = "k8s-file"
default_ulimits = ["nofile={files}", "nproc={processes}"]
[engine]
cgroup_manager = "cgroupfs"
events_logger = "file"
runtime = "crun"
tmp_dir = "{folder}/tmp"
[network]
network_backend = "netavark"
network_config_dir = "{folder}/networks"
"""
STORAGE = """[storage]
driver = "overlay"
graphroot = "{folder}/graph"
runroot = "{folder}/run"
"""
# Overrides the compose file's limits, which may exceed what the host allows.
LIMITS = "services: {{agent: &limits {{ulimits: {{nofile: {files}, nproc: {processes}}}}}, relay: *limits}}"
MAX_LIMIT = 65536


def why_not() -> str | None:
    """Returns the reason why these tests cannot run here, or None."""
    missing = [name for name in ("podman", "crun") if not shutil.which(name)]
    return f"missing: {', '.join(missing)}" if missing else None


class Host:
    """A Podman host. It is this machine, but attached to the test machines' bridge."""

    address = "10.77.0.254"

    def __init__(self, folder: Path, compose: Path, first: int) -> None:
        self._folder, self._compose, self._first = folder, compose, first

    def run(self, *command: str, stdin: str | None = None, within: float = booted.TIMEOUT) -> str:
        """Runs a command on the host and returns its output."""
        enter = ("nsenter", f"--target={self._first}", "--mount", "--net", "--pid")
        settings = {"CONTAINERS_CONF": "engine.conf", "CONTAINERS_STORAGE_CONF": "storage.conf"}
        environment = (f"{name}={self._folder / file}" for name, file in settings.items())
        return run(*enter, "env", *environment, *command, stdin=stdin, within=within)

    def build(self, system: Path, package: Path, mediamtx: Path) -> None:
        """Builds the image from a local base system and MediaMTX binary, without using a registry."""
        for name, folder, content in (("system", system, "."), ("mediamtx", mediamtx.parent, mediamtx.name)):
            archive = self._folder / f"{name}.tar"
            run("tar", "--create", f"--file={archive}", f"--directory={folder}", content)
            self.run("podman", "import", "--quiet", str(archive), f"localhost/{name}", within=300)
            archive.unlink()
        bases = ("--build-arg=BASE=localhost/system", "--build-arg=MEDIAMTX=localhost/mediamtx")
        named = ("--tag=localhost/mtxfleet", f"--file={FILES / 'Containerfile'}")
        # Without chroot isolation, Podman would create its own network.
        self.run("podman", "build", "--isolation=chroot", *bases, *named, str(package.parent), within=300)

    def project(self, file: Path, *command: str) -> str:
        """Runs a compose command for another project than the packaged one."""
        return self.run(str(self._compose), "--file", str(file), *command, within=300)

    def compose(self, *command: str, stdin: str | None = None, within: float = booted.TIMEOUT) -> str:
        """Runs a compose command."""
        files = ("--file", str(FILES / "compose.yaml"), "--file", str(self._folder / "limits.yaml"))
        return self.run(str(self._compose), *files, *command, stdin=stdin, within=within)


@contextlib.contextmanager
def host(folder: Path, programs: Path) -> Iterator[Host]:
    """Creates an empty host, and discards its images and containers afterwards."""
    # Debian 12's podman-compose does not support `network_mode: host`.
    compose = booted.from_pypi(programs / "podman-compose", "podman-compose", "podman-compose>=1.1,<2")
    folder = folder / "containers"
    folder.mkdir()
    # Stay within this process's hard limits, because even root may be unable to raise them.
    allowed = (resource.getrlimit(limit)[1] for limit in (resource.RLIMIT_NOFILE, resource.RLIMIT_NPROC))
    files, processes = (MAX_LIMIT if hard == resource.RLIM_INFINITY else min(MAX_LIMIT, hard) for hard in allowed)
    (folder / "engine.conf").write_text(ENGINE.format(folder=folder, files=files, processes=processes))
    (folder / "limits.yaml").write_text(LIMITS.format(files=files, processes=processes))
    (folder / "storage.conf").write_text(STORAGE.format(folder=folder))
    # This init process reaps orphans. It unmounts cgroup v2 on hybrid systems, because crun supports only one version
    # at a time.
    first = ("sh", "-c", "umount /sys/fs/cgroup/unified 2>/dev/null; trap '' CHLD; exec sleep infinity")
    within = ("nsenter", f"--net=/run/netns/{network.SWITCH}", *booted.DIE_WITH_PARENT, *first)
    with subprocess.Popen(within, stdin=subprocess.DEVNULL) as program:
        try:
            children = Path(f"/proc/{program.pid}/task/{program.pid}/children")
            yield Host(folder, compose, wait_for("its first process", lambda: int(children.read_text() or 0) or None))
        finally:
            program.kill()
