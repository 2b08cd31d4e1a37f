"""A machine keeps a month of recordings through a restart of every process, and through an upgrade."""

import contextlib
import os
import re
import signal
import time
from pathlib import Path

from tests.lab import segments
from tests.lab.case import Case, main
from tests.lab.foreground import Foreground
from tests.lab.waiting import wait_for

HOUR = 3600
DAY = 24 * HOUR
RETENTION = '\n[recording]\nretention = "30d"\n[[recording.camera]]\nname = "vault"\nretention = "forever"\n'
CAMERA_CLOCK = "[paths.reset]\nuseAbsoluteTimestamp = true\n"
AGES = {"gate": (HOUR, 23 * HOUR, 25 * HOUR, 7 * DAY, 29 * DAY), "vault": (25 * HOUR, 400 * DAY)}


def children(machine):
    """Returns the process IDs of the agents, the servers and the balancer, by their command lines."""
    found = {}
    for stat in Path("/proc").glob("[0-9]*/stat"):
        with contextlib.suppress(OSError):
            parent = int(stat.read_bytes().rpartition(b")")[2].split()[1])
            command = stat.with_name("cmdline").read_bytes()
            if parent == machine.process.pid and bytes(machine.files) in command:
                found[command] = int(stat.parent.name)
    return found


def server_starts(machine):
    """MediaMTX opens its API after it has started its cleaner."""
    return sum(log.read_text().count("[API] started") for log in machine.files.glob("logs/mediamtx-*.log"))


class Keeping(Case):
    def test_month_survives_restarts_and_an_upgrade(self):
        machine = Foreground(self, 1)
        machine.environment.update(MTX_RECORDDELETEAFTER="1h", RTSP_RECORDDELETEAFTER="1h")
        machine.up()
        settings = self.directory / "settings.toml"
        settings.write_text(machine.mtxfleet("settings", "show") + RETENTION + CAMERA_CLOCK)
        machine.mtxfleet("settings", "edit", "--from", settings)
        wait_for("the retention", lambda: "# retention 30d" in (machine.files / "mediamtx.yml").read_text())
        wait_for("the path", lambda: "useAbsoluteTimestamp: true" in (machine.files / "mediamtx.yml").read_text())

        model = segments.encode()

        def record(stream, age):
            return segments.write(machine.files / "recordings" / stream, model, int(time.time()) - age, range(1))[0]

        files = [record(stream, age) for stream, ages in AGES.items() for age in ages]
        # Its camera's clock is years behind, but the file was written just now.
        files.append(record("reset", 2000 * DAY))
        processes = children(machine)
        self.assertEqual(len(processes), 5, processes)
        starts = server_starts(machine)
        for command, pid in processes.items():
            os.kill(pid, signal.SIGTERM)
            wait_for(f"a restart of {command}", lambda key=command, old=pid: children(machine).get(key, old) != old)
        wait_for("both servers", lambda: server_starts(machine) >= starts + 2)
        # A server that stops waits for its cleaner.
        machine.interrupt()
        wait_for("the processes to exit", lambda: not machine.has_processes())
        self.assertEqual([file for file in files if not file.exists()], [], "deleted by a restart")

        # The file of 0.2.0 had no path defaults.
        node = machine.files / "distribution"
        old, removed = re.subn(r"(?m)^pathDefaults:\n(  .*\n)+", "", (node / "mediamtx.yml").read_text())
        self.assertEqual(removed, 1)
        (node / "mediamtx.yml").write_text(old)
        expired = record("gate", 31 * DAY)
        machine.up()
        self.assertIn("Turned off MediaMTX's recording cleaner", machine.process.output())
        wait_for("the agent to delete the expired file", lambda: not expired.exists(), 90)
        machine.interrupt()
        self.assertEqual([file for file in files if not file.exists()], [], "deleted by an upgrade")


main()
