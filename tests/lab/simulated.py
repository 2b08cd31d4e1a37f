"""Simulated machines for running the guides, with the host names, addresses and paths that the manual uses.

Each machine is a set of Linux namespaces on a private bridge that has no route to any other network.
"""

import contextlib
import ctypes
import os
import shutil
import signal
import subprocess
import sys
import time

from tests import ROOT
from tests.lab.machine import Machine

ADDRESSES = {
    "m1": "10.0.0.5",
    "m2": "10.0.0.6",
    "m3": "10.0.0.7",
    "lb-1": "10.0.0.3",
    "lb-2": "10.0.0.4",
    "laptop": "10.0.0.100",
    "camera": "10.1.1.20",
}
HOSTS = "127.0.0.1 localhost\n10.0.0.3 live.example\n"
# Stopping the first process of a PID namespace stops all the others, so nothing outlives the run.
ISOLATE = ["unshare", "--map-root-user", "--net", "--mount", "--pid", "--fork", "--kill-child", "--mount-proc"]
SKIPPED = 77
PR_SET_PDEATHSIG = 1


def isolate():
    """Restarts this program in new namespaces, and creates the bridge there."""
    if os.getpid() != 1 or not os.environ.get("GUIDES_ISOLATED"):
        if subprocess.call([*ISOLATE, "ip", "link", "add", "br0", "type", "bridge"]):
            print("cannot create network namespaces on this machine", file=sys.stderr)
            sys.exit(SKIPPED)
        ctypes.CDLL(None).prctl(PR_SET_PDEATHSIG, signal.SIGKILL)
        os.execvpe("unshare", [*ISOLATE, sys.executable, *sys.orig_argv[1:]], {**os.environ, "GUIDES_ISOLATED": "1"})
    subprocess.run("ip link add br0 type bridge && ip link set br0 up", shell=True, check=True)


def install_programs(directory, mtxfleet, mediamtx):
    """Fills the directory that every machine sees as /usr/local/bin."""
    directory.mkdir()
    shutil.copy(mtxfleet, directory / "mtxfleet")
    shutil.copy(mediamtx, directory / "mediamtx")
    # `mtxfleet init` would take a process named mediamtx on the camera for a server to migrate.
    (directory / "camera-server").symlink_to("mediamtx")
    for helper in (ROOT / "tests/guides/bin").iterdir():
        shutil.copy(helper, directory)


class Simulated(Machine):
    """A machine on which the Debian package appears to be installed."""

    def __init__(self, name, work):
        super().__init__(name, ADDRESSES[name])
        self.directory = work / name
        self.home = self.directory / "home"
        for path in "home", "lib/mediamtx", "lib/mtxfleet", "doc", "run/systemd/system":
            (self.directory / path).mkdir(parents=True)
        etc = self.directory / "etc"
        # Files that only the real root can read are left out.
        subprocess.call(["cp", "-R", "/etc", etc], stderr=subprocess.DEVNULL)
        for path in "mtxfleet", "mtxfleet-lb", "mediamtx", "systemd/system":
            shutil.rmtree(etc / path, ignore_errors=True)
            (etc / path).mkdir(parents=True)
        for file, text in ("hosts", HOSTS), ("resolv.conf", ""):
            (etc / file).unlink(missing_ok=True)
            (etc / file).write_text(text)
        shutil.copytree(ROOT / "docs/ref", self.directory / "doc/mtxfleet")
        shutil.copytree(ROOT / "packaging/systemd", self.directory / "systemd/system")
        mounts = {
            etc: "/etc",
            self.directory / "lib": "/var/lib",
            self.directory / "run": "/run",
            self.directory / "doc": "/usr/share/doc",
            self.directory / "systemd": "/usr/lib/systemd",
            work / "bin": "/usr/local/bin",
        }
        setup = "".join(f"mount --bind {source} {target}; " for source, target in mounts.items())
        command = ["unshare", "--net", "--mount", "--uts", "sh", "-ec", f"{setup}hostname {name}; echo; exec sleep inf"]
        self.init = subprocess.Popen(command, stdout=subprocess.PIPE)
        if not self.init.stdout.readline():
            sys.exit(f"cannot create the machine {name}")
        (work / f"{ADDRESSES[name]}.pid").write_text(str(self.init.pid))
        self.environment |= {
            "HOME": str(self.home),
            "USER": "root",
            "LANG": "C.UTF-8",
            "MACHINES": str(work),
            "EDITOR": "true",
            "SDL_VIDEODRIVER": "dummy",
            "SDL_AUDIODRIVER": "dummy",
            "AWS_EC2_METADATA_DISABLED": "true",
            "MTXFLEET_ASKS_THIS_MACHINE_ONLY": "true",
        }
        link = f"ip link add name v-{name} type veth peer name eth0 netns {self.init.pid}"
        subprocess.run(f"{link} && ip link set dev v-{name} master br0 up", shell=True, check=True)
        self.run(f"ip link set lo up; ip address add {ADDRESSES[name]}/8 dev eth0; ip link set eth0 up")

    def enter(self):
        return ("nsenter", "--target", str(self.init.pid), "--net", "--mount", "--uts", "--preserve-credentials")

    def start(self, script, log):
        """Starts a shell script in the home directory. Password prompts read "secret"."""
        prologue = f"cd {self.home}; [ ! -e .env ] || . ./.env; set -eo pipefail\n"
        with open(log, "w") as output:
            process = subprocess.Popen(
                [*self.enter(), "bash", "-c", prologue + script],
                env=self.environment,
                stdin=subprocess.PIPE,
                stdout=output,
                stderr=output,
                start_new_session=True,
            )
        process.stdin.write(b"secret\n")
        # A short script may have exited already.
        with contextlib.suppress(BrokenPipeError):
            process.stdin.close()
        return process

    def run(self, script, *, within=300):
        """Runs a shell script and returns its output. Raises an error if the script fails."""
        log = self.directory / f"command-{time.monotonic_ns()}.log"
        # A variable that one script exports is still set in the next, as in a terminal.
        status = self.start(f"trap 'export -p >$HOME/.env' EXIT\n{script}", log).wait(within)
        output = log.read_text(errors="replace")
        if status:
            raise RuntimeError(f"exit code {status} on {self.name}:\n{script}\n{output}")
        return output
