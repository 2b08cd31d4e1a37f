"""Tests the script that moves logs.conf out of the directory that the agent's account owns."""

import os
import subprocess
import tempfile
import unittest
from pathlib import Path

from tests import ROOT

SCRIPT = ROOT / "packaging/migrate-logs-conf.sh"
CONTENT = "GROUP=berlin\nAWS_ENDPOINT_URL=https://logs.example\n"


class MigrationTest(unittest.TestCase):
    def setUp(self):
        directory = tempfile.TemporaryDirectory()
        self.addCleanup(directory.cleanup)
        self.etc = Path(directory.name)
        self.old, self.new = self.etc / "mtxfleet/logs.conf", self.etc / "mtxfleet-logs/logs.conf"
        self.old.parent.mkdir()

    def write_old(self, text, mode):
        self.old.write_text(text)
        self.old.chmod(mode)

    def migrate(self, *options):
        """Returns the configuration that the unit would start with, or None if it would not start."""
        status = subprocess.run([SCRIPT, *options, self.etc], capture_output=True, check=False, timeout=30).returncode
        self.assertFalse(os.path.lexists(self.old))
        self.assertEqual(status, 0 if self.new.exists() else 1)
        return self.new.read_text() if status == 0 else None

    def test_file_from_an_older_stack_is_moved(self):
        self.assertIsNone(self.migrate())
        self.write_old(CONTENT, 0o644)
        self.assertEqual(self.migrate(), CONTENT)
        self.assertEqual(self.migrate(), CONTENT)

    def test_file_that_another_account_could_write_does_not_replace_the_configuration(self):
        self.write_old(CONTENT, 0o644)
        self.migrate()
        self.write_old("GROUP=other\n", 0o666)
        self.assertEqual(self.migrate(), CONTENT)
        (self.etc / "target").write_text("GROUP=other\n")
        self.old.symlink_to(self.etc / "target")
        self.assertEqual(self.migrate("--any-owner"), CONTENT)
        if os.geteuid() == 0:
            self.write_old("GROUP=other\n", 0o644)
            os.chown(self.old, 65534, 65534)
            self.assertEqual(self.migrate(), CONTENT)

    def test_upgrade_keeps_only_the_group_of_an_untrusted_file(self):
        self.write_old(CONTENT, 0o666)
        self.assertEqual(self.migrate("--any-owner"), "GROUP=berlin\n")


if __name__ == "__main__":
    unittest.main()
