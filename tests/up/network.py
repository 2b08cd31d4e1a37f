"""Puts machines into network namespaces on one bridge, so that keepalived can move an address between them."""

import contextlib
import os
import re
import subprocess
import sys
from pathlib import Path

from machine import Case, Machine, wait_for


def isolate():
    """Restarts the script in a new network namespace, which is that of the clients."""
    if os.environ.get("ISOLATED_PROCESS") != str(os.getpid()):
        os.environ["ISOLATED_PROCESS"] = str(os.getpid())
        os.execvp("unshare", ["unshare", "--net", "--mount", sys.executable, "-B", *sys.argv])


def shell(command, prefix=()):
    return subprocess.check_output((*prefix, "sh", "-ec", command), text=True, timeout=30)


def authority(address):
    return f"[{address}]" if ":" in address else address


class Host(Machine):
    def __init__(self, case, number):
        super().__init__(case, number)
        self.host, self.link = f"{case.subnet}{number}", f"v{number}"
        holder = case.spawn("unshare", "--net", "sh", "-c", "echo ready; exec sleep 7200")
        wait_for("the namespace", holder.output)
        self.prefix = ("nsenter", f"--net=/proc/{holder.pid}/ns/net")

        shell(f"ip link add {self.link} up master br0 type veth peer eth0 netns {holder.pid}")
        case.addCleanup(shell, f"ip link delete {self.link}")
        self.shell(f"ip link set lo up; ip link set eth0 up; ip address add {self.host}{case.mask} dev eth0")

    def shell(self, command):
        return shell(command, self.prefix)

    def has(self, address):
        return f" {address}/" in self.shell("ip address")

    def count_active_machines(self):
        return len(re.findall(r"m\d +all +active +v1\.", self.run("status")))

    def log(self, name="balancer"):
        return (self.files / f"logs/{name}.log").read_text()

    def pids(self, word=""):
        """Returns this machine's processes that have `word` among their arguments."""
        found = []
        for file in Path("/proc").glob("[0-9]*/cmdline"):
            with contextlib.suppress(OSError):
                line = file.read_text()
                if str(self.files) in line and word in line.split("\0"):
                    found.append(int(file.parent.name))
        return found


class NetworkCase(Case):
    subnet, mask = "10.77.0.", "/24"

    def start_fleet(self, count):
        shell("ip link set lo up; ip link add br0 up address 02:00:00:00:00:01 type bridge mcast_snooping 0")
        self.addCleanup(shell, "ip link delete br0")
        shell(f"ip address add {self.subnet}254{self.mask} dev br0")

        self.address = f"{self.subnet}100"
        first, *others = self.fleet = [Host(self, number + 1) for number in range(count)]
        first.up("--address", self.address)
        for host in others:
            host.join(first)
        self.logins = first.logins

        # A drain is rejected if the machine does not yet list the others as active.
        wait_for("gossip", lambda: all(host.count_active_machines() == count for host in self.fleet))

    def url(self, user, stream):
        return f"rtsp://{self.logins[user]}@{authority(self.address)}:8554/{stream}"

    def holder(self):
        """Waits until exactly one machine has the address, on any interface."""

        def only():
            holders = [host for host in self.fleet if host.has(self.address)]
            return len(holders) == 1 and holders[0]

        return wait_for("one machine with the address", only)

    def move(self, what="--balancer"):
        """Drains the machine that has the address, returns it to service, and returns the drain's output."""
        old = self.holder()
        output = old.run("drain", old.name, what, "--wait")
        wait_for("the address to move", lambda: self.holder() is not old)
        old.run("undrain", old.name, what)
        return output
