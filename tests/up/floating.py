"""The base class of tests whose machines share a floating address."""

import re

from tests.lab.case import Case
from tests.lab.foreground import Namespaced
from tests.lab.network import MASK, SUBNET, authority, switch
from tests.lab.waiting import wait_for


def add_rule(host, rule):
    host.run(f"nft 'table inet test {{ chain in {{ type filter hook input priority 0; {rule}; }}; }}'")


def count_active_machines(machine):
    return len(re.findall(r"m\d +all +active +v1\.", machine.mtxfleet("status")))


class NetworkCase(Case):
    subnet, mask = SUBNET, MASK

    def start_fleet(self, count):
        self.enterContext(switch(self.subnet, self.mask))
        first, *others = self.fleet = [Namespaced(self, number + 1) for number in range(count)]
        self.address = self.prepare_address()
        first.up("--address", self.address)
        for host in others:
            host.join(first)
        self.logins = first.logins

        # A drain is rejected if the machine does not yet list the others as active.
        wait_for("gossip", lambda: all(count_active_machines(host) == count for host in self.fleet))

    def prepare_address(self):
        """Returns the floating address. The machines exist, but are not set up yet."""
        return f"{self.subnet}100"

    def url(self, user, stream):
        return f"rtsp://{self.logins[user]}@{authority(self.address)}:8554/{stream}"

    def holder(self):
        """Waits until exactly one machine has the address, on any interface."""

        def only():
            holders = [host for host in self.fleet if host.link.has(self.address)]
            return len(holders) == 1 and holders[0]

        return wait_for("one machine with the address", only)

    def move(self, what="--balancer"):
        """Drains the machine that has the address, returns it to service, and returns the drain's output."""
        old = self.holder()
        output = old.mtxfleet("drain", old.name, what, "--wait")
        wait_for("the address to move", lambda: self.holder() is not old)
        old.mtxfleet("undrain", old.name, what)
        return output
