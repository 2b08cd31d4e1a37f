"""Tests which sources packer/provision.sh accepts. Nothing is installed, because a mock `apt-get` aborts the script."""

import hashlib
import os
import shutil
import subprocess
import tarfile
import tempfile
import unittest
from pathlib import Path

PROVISION = Path(__file__).parent.parent.parent / "packer/provision.sh"
APT_GET = '#!/bin/sh\nfor last; do :; done\nls "${last%/*}" >"$TAKEN.all"\ncp "$last" "$TAKEN"\ncp "${last%/*}/mediamtx" "$TAKEN.mediamtx"\nexit 1\n'
PACKAGE = b"a package"


@unittest.skipUnless(shutil.which("curl"), "no curl")
class Sources(unittest.TestCase):
    """A source is either a file or a URL with a checksum."""

    def setUp(self) -> None:
        """Creates the package and the mock `apt-get`."""
        folder = tempfile.TemporaryDirectory()
        self.addCleanup(folder.cleanup)
        self.folder = Path(folder.name)
        self.package, self.taken = self.folder / "mtxfleet.deb", self.folder / "taken"
        self.package.write_bytes(PACKAGE)
        (self.folder / "apt-get").write_text(APT_GET)
        (self.folder / "apt-get").chmod(0o755)

    def provision(self, package: str, mediamtx: str | None = None, *more: str) -> str:
        """Runs the script and returns its standard error."""
        environment = os.environ | {"PATH": f"{self.folder}:{os.environ['PATH']}", "TAKEN": str(self.taken)}
        command = ("sh", str(PROVISION), package, mediamtx or str(self.package), *more)
        done = subprocess.run(command, env=environment, capture_output=True, text=True, timeout=30, check=False)
        self.assertNotEqual(done.returncode, 0)
        return done.stderr

    def test_a_file_and_a_url_with_its_checksum_are_installed(self) -> None:
        checksum = hashlib.sha256(PACKAGE).hexdigest()
        for source in (str(self.package), f"{self.package.as_uri()}#sha256={checksum}"):
            stderr = self.provision(source)
            self.assertTrue(self.taken.exists(), stderr)
            self.assertEqual(self.taken.read_bytes(), PACKAGE)
            self.taken.unlink()

    def test_mediamtx_may_be_a_release_archive(self) -> None:
        release, program = self.folder / "release.tar.gz", self.folder / "program"
        program.write_bytes(b"a program")
        with tarfile.open(release, "w:gz") as archive:
            archive.add(program, "mediamtx")
            archive.add(self.package, "mediamtx.yml")
        checksum = hashlib.sha256(release.read_bytes()).hexdigest()
        stderr = self.provision(str(self.package), f"{release.as_uri()}#sha256={checksum}")
        taken = self.folder / "taken.mediamtx"
        self.assertTrue(taken.exists(), stderr)
        self.assertEqual(taken.read_bytes(), b"a program")

    def test_additional_packages_are_installed_too(self) -> None:
        self.provision(str(self.package), None, str(self.package), str(self.package))
        there = (self.folder / "taken.all").read_text().split()
        packages = [name for name in there if name.endswith(".deb")]
        self.assertEqual(packages, ["more-1.deb", "more-2.deb", "mtxfleet.deb"])
        self.assertEqual(self.taken.read_bytes(), PACKAGE)

    def test_url_with_a_wrong_or_missing_checksum_is_rejected(self) -> None:
        self.provision(f"{self.package.as_uri()}#sha256={'0' * 64}")
        self.assertIn("has no checksum", self.provision(self.package.as_uri()))
        self.assertFalse(self.taken.exists())


if __name__ == "__main__":
    unittest.main()
