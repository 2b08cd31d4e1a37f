"""A virtual Ethernet switch without a route to any other network, and the links of machines to it. This needs root."""

import contextlib
import ctypes
import os
import secrets
import sys
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

from tests.lab.programs import run, shell

SWITCH = f"mtxfleet-{secrets.token_hex(4)}"
"""The name of the network namespace that has the bridge and the clients."""
SUBNET, MASK = "10.77.0.", "/24"
ISOLATED = "MTXFLEET_TEST_IS_ISOLATED"


def isolate():
    """Restarts this program in the switch's namespace. No process or mount that it creates there can outlive it."""
    if ISOLATED not in os.environ:
        os.environ[ISOLATED] = "true"
        namespaces = ("--net", "--pid", "--fork", "--kill-child", "--mount-proc")
        # The shell stays as the first process, which collects orphans.
        setup = 'mkdir -p /run/netns && mount -t tmpfs netns /run/netns && "$@"; exit $?'
        os.execvp("unshare", ["unshare", *namespaces, "sh", "-c", setup, "sh", sys.executable, *sys.orig_argv[1:]])


def authority(address):
    return f"[{address}]" if ":" in address else address


@contextlib.contextmanager
def switch(subnet=SUBNET, mask=MASK):
    shell(f"ip netns attach {SWITCH} {os.getpid()}" if ISOLATED in os.environ else f"ip netns add {SWITCH}")
    try:
        configure(
            SWITCH,
            "link set lo up",
            "link add br0 up address 02:00:00:00:00:fe type bridge mcast_snooping 0",
            f"address add {subnet}254{mask} dev br0",
        )
        yield
    finally:
        shell(f"ip -n {SWITCH} link delete br0; ip netns delete {SWITCH}")


def configure(namespace, *commands):
    run("ip", "-n", namespace, "-batch", "-", stdin="\n".join(commands))


class Link:
    """A machine's network namespace, whose `eth0` is connected to `port` on the switch."""

    def __init__(self, number, address):
        self.namespace, self.port = f"{SWITCH}-m{number}", f"v{number}"
        self.address, self.mac = address, f"02:00:00:00:00:{number:02x}"
        self.create()

    def create(self):
        run("ip", "netns", "add", self.namespace)
        self._add_interface()

    def recreate_interface(self):
        """Deletes `eth0` and creates it again, as `ifdown` and `ifup` do with a bridge, a bond or a VLAN."""
        configure(SWITCH, f"link delete {self.port}")
        self._add_interface()

    def _add_interface(self):
        peer = f"eth0 address {self.mac} netns {self.namespace}"
        configure(SWITCH, f"link add {self.port} up master br0 type veth peer {peer}")
        configure(self.namespace, "link set lo up", "link set eth0 up", f"address add {self.address} dev eth0")

    def remove(self):
        shell(f"ip -n {SWITCH} link delete {self.port}; ip netns delete {self.namespace}")

    def unplug(self):
        """Stops all traffic. The machine still has a carrier, as when a switch further away fails."""
        configure(SWITCH, f"link set {self.port} nomaster")

    def plug(self):
        configure(SWITCH, f"link set {self.port} master br0")

    def call_inside(self, function):
        """Calls a function in a thread that has entered the namespace. The sockets that it opens stay there."""

        def enter():
            with open(f"/run/netns/{self.namespace}") as namespace:
                assert ctypes.CDLL(None).setns(namespace.fileno(), 0) == 0, f"cannot enter {self.namespace}"
            return function()

        with ThreadPoolExecutor(1) as thread:
            return thread.submit(enter).result()

    def has(self, address):
        return f" {address}/" in run("ip", "-n", self.namespace, "address")

    def pids(self, *words):
        """Returns the machine's processes that have all `words` among their arguments."""
        found = []
        for pid in run("ip", "netns", "pids", self.namespace).split():
            with contextlib.suppress(OSError):
                # The units of the first node have an empty instance name in their paths.
                arguments = Path(f"/proc/{pid}/cmdline").read_text().replace("//", "/")
                if set(words) <= set(arguments.split("\0")):
                    found.append(int(pid))
        return found
