"""Machines that run `mtxfleet up` in the foreground, at a loopback address or in a network namespace."""

import contextlib
import re
import signal
from pathlib import Path

from tests.lab.machine import Machine
from tests.lab.network import Link
from tests.lab.programs import MEDIAMTX
from tests.lab.waiting import wait_for
from tests.lab.web import request


class Foreground(Machine):
    """A machine with a random loopback address, on which its ports are free."""

    def __init__(self, case, number):
        super().__init__(f"m{number}", f"{case.network}.{number}", MTXFLEET_ASKS_THIS_MACHINE_ONLY="true")
        self.case, self.program = case, case.program
        self.home = case.directory / self.name
        self.files = self.home / "fleet"
        (self.home / "bin").mkdir(parents=True)
        (self.home / "bin/mediamtx").symlink_to(MEDIAMTX)
        self.environment.update(HOME=str(self.home), PATH=f"{self.home}/bin:/usr/sbin:/usr/bin:/sbin:/bin")
        self.process, self.logins = None, {}
        # The balancer needs the sockets in its directory to stop its processes.
        case.addCleanup(wait_for, f"the processes of {self.name} to exit", lambda: not self.has_processes())

    def has_processes(self):
        for command_line in Path("/proc").glob("[0-9]*/cmdline"):
            with contextlib.suppress(OSError):
                if bytes(self.files) in command_line.read_bytes():
                    return True
        return False

    def try_up(self, *arguments, until="Ctrl-C"):
        """Returns the output once it contains `until`, as it does when the machine is up, or the command has failed."""
        options = ("--directory", self.files, "--advertise", self.address, "--name", self.name)
        process = self.case.spawn(*self.enter(), self.program, "up", *options, *arguments, env=self.environment)
        wait_for(f"{self.name} to start", lambda: until in process.output() or process.poll() is not None, 240)
        self.process = process
        return process.output()

    def up(self, *arguments):
        output = self.try_up("--yes", *arguments)
        self.case.assertIsNone(self.process.poll(), output)
        self.logins.update((name, f"{name}:{password}") for name, password in re.findall(r"//(\w+):(\w+)@", output))
        return self

    def join(self, other):
        (self.home / "invitation").write_text(other.mtxfleet("invite"))
        self.logins = other.logins
        return self.up("--join", self.home / "invitation")

    def interrupt(self):
        self.process.send_signal(signal.SIGINT)
        self.case.assertEqual(self.process.wait(150), 0, self.process.output())

    def log(self, name="balancer"):
        return (self.files / f"logs/{name}.log").read_text()

    def url(self, user, stream, scheme="rtsp", port=8554):
        return f"{scheme}://{self.logins[user]}@{self.address}:{port}/{stream}"

    def owner(self, stream):
        views = request(f"http://{self.address}:8780/v1/streams")[1]
        return next(
            (view["node"] for view in views if view["name"] == stream and view["owned"] and view["flowing"]), None
        )


class Namespaced(Foreground):
    """A machine on the switch, where keepalived can move an address."""

    def __init__(self, case, number):
        super().__init__(case, number)
        self.address = f"{case.subnet}{number}"
        self.link = Link(number, self.address + case.mask)
        case.addCleanup(self.link.remove)

    def enter(self):
        # This command also mounts a /sys that shows the namespace's own interfaces.
        return ("ip", "netns", "exec", self.link.namespace)
