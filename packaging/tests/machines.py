"""Debian test machines that run under systemd-nspawn, in an isolated network.

Each machine is an overlay on one base system, which mmdebstrap creates once. Their addresses start at 10.77.0.1, on a bridge in
a network namespace without outside access.
"""

import contextlib
import functools
import os
import platform
import shutil
import signal
import subprocess
import tempfile
import time
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import TypeVar

KERNEL = "linux-image-cloud-arm64" if platform.machine() == "aarch64" else "linux-image-cloud-amd64"
"""The kernel for fully emulated machines. Containers use the host's kernel."""
PACKAGES = f"systemd,systemd-sysv,dbus,iproute2,ca-certificates,cloud-init,openssh-server,sudo,haproxy,keepalived,tini,{KERNEL}"
"""These include the packages of the Containerfile, because the test builds that image without a network."""
TIMEOUT = 60.0
SWITCH = f"mtxfleet-{os.getpid()}"
DIE_WITH_PARENT = ("setpriv", "--pdeathsig", "KILL", "unshare", "--fork", "--pid", "--mount-proc", "--kill-child")
"""A command prefix that kills the command and all of its children when this process exits."""
T = TypeVar("T")


def why_not() -> str | None:
    """Returns the reason why test machines cannot run here, or None."""
    if os.geteuid() != 0:
        return "starting containers requires root"
    missing = [name for name in ("systemd-nspawn", "mmdebstrap", "ip", "nsenter", "setpriv") if not shutil.which(name)]
    return f"missing: {', '.join(missing)}" if missing else None


def run(*command: str, stdin: str | None = None, within: float = TIMEOUT) -> str:
    """Runs a command and returns its standard output. On failure, the exception includes all of its output."""
    done = subprocess.run(command, input=stdin, capture_output=True, text=True, timeout=within, check=False)
    if done.returncode != 0:
        raise AssertionError(f"{' '.join(command)}: exited with {done.returncode}\n{done.stdout}{done.stderr}")
    return done.stdout


def wait_for(what: str, poll: Callable[[], T | None], within: float = TIMEOUT) -> T:
    """Polls until the result is neither None nor False, and returns that result."""
    deadline = time.monotonic() + within
    while True:
        found = poll()
        if found is not None and found is not False:
            return found
        if time.monotonic() > deadline:
            raise AssertionError(f"timed out after {within} s waiting for {what}")
        time.sleep(0.05)


def base(folder: Path) -> Path:
    """Returns a plain Debian system without mtxfleet. It is rebuilt when the package list changes."""
    root, made_of = folder / "base", folder / "base.packages"
    if not root.exists() or not made_of.exists() or made_of.read_text() != PACKAGES:
        begun = folder / "base.begun"
        shutil.rmtree(begun, ignore_errors=True)
        run("mmdebstrap", "--variant=minbase", f"--include={PACKAGES}", "bookworm", str(begun), within=900)
        shutil.rmtree(root, ignore_errors=True)
        begun.rename(root)
        made_of.write_text(PACKAGES)
    return root


def from_pypi(venv: Path, program: str, package: str) -> Path:
    """Installs a program from PyPI on first use, and returns its path."""
    if not (found := venv / "bin" / program).exists():
        run("python3", "-m", "venv", "--clear", str(venv))
        run(str(venv / "bin/pip"), "install", "--quiet", "--disable-pip-version-check", package, within=600)
    return found


@contextlib.contextmanager
def network() -> Iterator[None]:
    """Creates the network namespace and bridge for the machines."""
    run("ip", "netns", "add", SWITCH)
    try:
        for command in ("link set lo up", "link add name bridge type bridge", "addr add 10.77.0.254/24 dev bridge"):
            run("ip", "-n", SWITCH, *command.split())
        run("ip", "-n", SWITCH, "link", "set", "bridge", "up")
        yield
    finally:
        run("ip", "netns", "del", SWITCH)


@contextlib.contextmanager
def beside(*command: str, log: Path, environment: dict[str, str] | None = None) -> Iterator[subprocess.Popen[bytes]]:
    """Runs a program in the machines' network, but on none of the machines, until the context ends."""
    there = ("ip", "netns", "exec", SWITCH, *DIE_WITH_PARENT)
    with log.open("wb") as output:
        program = subprocess.Popen(
            [*there, *command], stdin=subprocess.DEVNULL, stdout=output, stderr=subprocess.STDOUT, env=environment
        )
    try:
        yield program
    finally:
        program.kill()
        program.wait(TIMEOUT)


def removed(group: Path) -> bool:
    """Removes a cgroup and its children. Returns False while a process is still running in it."""
    with contextlib.suppress(OSError):
        for inner in (*sorted((path for path in group.rglob("*") if path.is_dir()), reverse=True), group):
            inner.rmdir()
    return not group.exists()


class Machine:
    """One test machine. Call `end` to remove it."""

    def __init__(self, below: Path, number: int, files: dict[str, str] | None = None) -> None:
        self.name = f"m{number}"
        self.address = f"10.77.0.{number}"
        self._netns = f"{SWITCH}-{self.name}"
        self._folder = Path(tempfile.mkdtemp(prefix=f"mtxfleet-{self.name}-"))
        self.root = self._folder / "root"
        self._nspawn: subprocess.Popen[bytes] | None = None
        self._groups: list[Path] = []
        for part in ("upper", "work", "root"):
            (self._folder / part).mkdir(mode=0o755)
        layers = f"lowerdir={below},upperdir={self._folder / 'upper'},workdir={self._folder / 'work'}"
        run("mount", "-t", "overlay", "overlay", "-o", layers, str(self.root))
        (self.root / "etc/hostname").write_text(f"{self.name}\n")
        # The link is configured from outside, so systemd-networkd would wait for it until its timeout.
        wait_online = "/etc/systemd/system/systemd-networkd-wait-online.service.d/test.conf"
        self.put(wait_online, "[Unit]\nConditionVirtualization=!container\n")
        for path, content in (files or {}).items():
            self.put(path, content)
        run("ip", "netns", "add", self._netns)
        run(
            "ip",
            "-n",
            SWITCH,
            "link",
            "add",
            "name",
            self.name,
            "type",
            "veth",
            "peer",
            "name",
            "eth0",
            "netns",
            self._netns,
        )
        run("ip", "-n", SWITCH, "link", "set", self.name, "master", "bridge", "up")
        run("ip", "-n", self._netns, "addr", "add", f"{self.address}/24", "dev", "eth0")
        for link in ("lo", "eth0"):
            run("ip", "-n", self._netns, "link", "set", link, "up")

    def end(self) -> None:
        """Stops the machine and removes all of its resources."""
        self.stop()
        self._leave_groups()
        run("ip", "netns", "del", self._netns)
        run("umount", str(self.root))
        shutil.rmtree(self._folder)

    def put(self, path: str, content: str | Path) -> None:
        """Writes a file on the machine. A `Path` is copied with its permissions."""
        target = self.root / path.lstrip("/")
        target.parent.mkdir(parents=True, exist_ok=True)
        if isinstance(content, Path):
            shutil.copy(content, target)
        else:
            target.write_text(content)

    def boot(self) -> float:
        """Boots the machine and returns the start time. The machine is killed if this process is."""
        # Without the prefix, killing nspawn would leave its container running.
        command = (
            *DIE_WITH_PARENT,
            *f"systemd-nspawn --quiet --register=no --keep-unit --capability=CAP_NET_ADMIN --machine={self.name} --boot".split(),
        )
        begun = time.monotonic()
        with (self._folder / "console").open("ab") as log:
            self._nspawn = subprocess.Popen(
                ["sh", "-c", f'{self._cgroups()} exec "$@"', "sh", *command]
                + [f"--network-namespace-path=/run/netns/{self._netns}", f"--directory={self.root}"],
                stdin=subprocess.DEVNULL,
                stdout=log,
                stderr=log,
            )
        return begun

    def _cgroups(self) -> str:
        """Returns shell commands that enter a new cgroup. Each machine needs its own, because systemd takes over its cgroup."""
        groups = [Path("/sys/fs/cgroup/unified"), Path("/sys/fs/cgroup/systemd")]
        if not groups[0].exists():
            groups = [Path("/sys/fs/cgroup")]
        self._groups = [group / self._netns for group in groups]
        for group in self._groups:
            group.mkdir(exist_ok=True)
        return " ".join(f"echo $$ >{group}/cgroup.procs;" for group in self._groups)

    def _leave_groups(self) -> None:
        for group in self._groups:
            wait_for(f"the last process of {self.name}", functools.partial(removed, group))

    def console(self) -> str:
        """Returns the machine's console output."""
        return (self._folder / "console").read_text(errors="replace")

    def _first_process(self) -> int | None:
        assert self._nspawn is not None
        if self._nspawn.poll() is not None:
            raise AssertionError(f"{self.name} has exited:\n{self.console()[-3000:]}")
        below = [self._nspawn.pid]
        while below:
            process = below.pop()
            with contextlib.suppress(OSError):
                if Path(f"/proc/{process}/comm").read_text().strip() == "systemd":
                    return process
                below += map(int, Path(f"/proc/{process}/task/{process}/children").read_text().split())
        return None

    def run(self, command: str, stdin: str | None = None, within: float = TIMEOUT) -> str:
        """Runs a shell command as root on the machine, as SSH would."""
        first = wait_for(f"{self.name} to start", self._first_process)
        enter = ["nsenter", f"--target={first}", "--mount", "--uts", "--ipc", "--net", "--pid", "--root"]
        clean = ["env", "-i", "PATH=/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin", "HOME=/root"]
        # Change to the machine's root directory, because the inherited working directory does not exist there.
        return run(*enter, *clean, "sh", "-c", f"cd /\n{command}", stdin=stdin, within=within)

    def tries(self, command: str) -> str | None:
        """Like `run`, but returns None if the command fails."""
        try:
            return self.run(command)
        except AssertionError:
            return None

    def turn_off(self) -> None:
        """Shuts the machine down cleanly. It can be booted again."""
        self.run("systemctl --no-block poweroff")
        assert self._nspawn is not None
        self._nspawn.wait(TIMEOUT)
        self._nspawn = None
        self._leave_groups()

    def stop(self) -> None:
        """Kills the machine, like a power loss."""
        if self._nspawn is not None:
            self._nspawn.send_signal(signal.SIGKILL)
            self._nspawn.wait(TIMEOUT)
            self._nspawn = None
