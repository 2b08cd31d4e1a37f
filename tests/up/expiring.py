"""A shorter retention waits for the operator, its history stays with the disk, and a lost disk is reported."""

import os
import re
import shutil
import time

from tests.lab import segments
from tests.lab.case import Case, main
from tests.lab.foreground import Foreground
from tests.lab.waiting import wait_for

DAY = 86400
VAULT = '[[recording.camera]]\nname = "vault"\nretention = "forever"\n'


def health(machine):
    return " ".join(machine.execute(machine.program, "status", "--check").stdout.split())


class Expiring(Case):
    def set_retention(self, machine, retention, cameras=""):
        others = machine.mtxfleet("settings", "show").partition("[recording]")[0]
        (file := self.directory / "settings.toml").write_text(
            f'{others}[recording]\nretention = "{retention}"\n{cameras}'
        )
        return machine.mtxfleet("settings", "edit", "--from", file)

    def rebuild(self, machine, inviter, kept=()):
        machine.process.kill()
        wait_for("the processes to exit", lambda: not machine.has_processes())
        for path in machine.files.iterdir():
            if path.name not in kept:
                shutil.rmtree(path) if path.is_dir() else path.unlink()
        wait_for(
            "the report", lambda: re.search(r"m2 \(the node is down: recordings of gate, vault from", health(inviter))
        )
        machine.join(inviter)

    def expire_at_a_terminal(self, machine, meanwhile):
        keyboard, terminal = os.openpty()
        self.addCleanup(os.close, keyboard)
        self.addCleanup(os.close, terminal)
        command = self.spawn(machine.program, "expire", stdin=terminal, env=machine.environment)
        wait_for("the question", lambda: "[y/N]" in command.output())
        meanwhile()
        os.write(keyboard, b"y\n")
        command.wait(60)
        return command.output()

    def test_from_a_typo_to_the_loss_of_the_disk(self):
        first, second = Foreground(self, 1).up(), Foreground(self, 2)
        second.files.mkdir(mode=0o755)
        second.join(first)
        self.assertEqual([(second.files / name).stat().st_mode & 0o007 for name in ("logs", "recordings")], [0, 0])
        self.set_retention(first, "30d", VAULT)

        model, now = segments.encode(), int(time.time())
        files = [
            segments.write(second.files / "recordings" / stream, model, now - days * DAY, range(1))[0]
            for stream, days in (("gate", 31), ("gate", 20), ("gate", 2), ("vault", 400))
        ]
        self.assertRegex(
            self.set_retention(first, "30m"), r"On m2, about .* will be deleted at .* recordings of gate from"
        )
        wait_for("the expiry by the earlier retention", lambda: not files[0].exists())
        self.assertIn("m2 has the only copy", first.mtxfleet("drain", "--machine", "m2", "--dry-run"))

        self.rebuild(second, first, kept=["recordings"])
        wait_for("the warning alone", lambda: "retention_shortened" in (text := health(first)) and "_lost" not in text)
        output = self.expire_at_a_terminal(first, meanwhile=lambda: self.set_retention(first, "1h"))
        self.assertIn("nothing was deleted", output)
        self.assertIn("in 1 file will", self.set_retention(first, "7d"))
        self.assertIn("pass --yes", first.mtxfleet("expire", status=3))
        self.assertEqual([file.exists() for file in files[1:]], [True] * 3)

        first.mtxfleet("expire", "--yes")
        wait_for("the deletion", lambda: not files[1].exists())
        wait_for("the warning to end", lambda: "Healthy" in health(first))
        self.assertEqual([file.exists() for file in files[2:]], [True] * 2)

        self.rebuild(second, first)
        wait_for("the report", lambda: "its disk was replaced or emptied: recordings of gate, vault" in health(second))
        clip = ("clip", "gate", "--start", "3d ago", "--duration", "2d", "--output", self.directory / "gate.mp4")
        self.assertIn("Recordings on m2 may be missing: its disk", second.mtxfleet(*clip, status=6))
        second.mtxfleet("forget", "m2")
        wait_for("the acknowledgement", lambda: "Healthy" in health(first))

    def test_rollback_keeps_the_retention_and_a_new_machine_inherits_its_grace_period(self):
        first, second = Foreground(self, 1).up(), Foreground(self, 2)
        first.mtxfleet("backup", backup := self.directory / "backup.json")
        self.set_retention(first, "30d", VAULT)
        for rollback in (("settings", "restore", "1"), ("restore", backup, "--yes")):
            first.mtxfleet(*rollback)
            self.assertEqual(re.findall(r'retention = "(.*)"', first.mtxfleet("settings", "show")), ["30d", "forever"])

        self.set_retention(first, "1m")
        second.join(first)
        # This makes the node start its ledger. Files that it finds before that all get a grace period.
        first.mtxfleet("expire", "--dry-run")
        model, now = segments.encode(), int(time.time())
        old, recent = (
            segments.write(second.files / "recordings/gate", model, now - age, range(1))[0] for age in (31 * DAY, 600)
        )
        wait_for("the expiry by the earlier retention", lambda: not old.exists())
        self.assertIn("On m2, about", first.mtxfleet("expire", "--dry-run"))
        self.assertTrue(recent.exists())
        first.mtxfleet("expire", "--yes")
        wait_for("the deletion", lambda: not recent.exists())

    def test_unconfirmed_settings_delete_nothing_through_expire_or_delete_oldest(self):
        first = Foreground(self, 1).up()
        second = Foreground(self, 2).join(first)
        self.set_retention(first, "7d", "[storage]\ndelete_oldest = true\n")
        time.sleep(5)
        second.interrupt()
        self.set_retention(first, "forever")
        first.interrupt()
        recorded = int(time.time()) - 8 * DAY
        file = segments.write(second.files / "recordings/gate", segments.encode(), recorded, range(1))[0]
        # The free space is between 1.5 and 2 times this limit.
        limit = f'min_disk_free = "{int(shutil.disk_usage(file).free / 1.75) >> 20}MiB"'
        config = second.files / "agent.toml"
        config.write_text(config.read_text().replace("[mediamtx]\n", f"[mediamtx]\n{limit}\n", 1))
        self.assertIn(limit, config.read_text())

        second.up()
        second.execute(second.program, "expire", "--yes")
        time.sleep(10)
        self.assertTrue(file.exists())

    def test_reload_announces_a_retention_from_the_overrides(self):
        machine = Foreground(self, 1)
        old = self.mediamtx(
            machine.address, logLevel="debug", pathDefaults={"record": True, "recordDeleteAfter": "30d"}
        )
        machine.up(old.file)
        segments.write(machine.files / "recordings/gate", segments.encode(), int(time.time()) - 9 * DAY, range(1))
        self.assertNotIn("will be deleted", machine.mtxfleet("reload"))

        (machine.files / "overrides.yml").write_text("pathDefaults: {recordDeleteAfter: 2d}\n")
        self.assertIn("in 1 file will be deleted", machine.mtxfleet("reload"))


main()
