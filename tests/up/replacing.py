"""`mtxfleet up` replaces a running MediaMTX, or leaves it running, and installs MediaMTX if it is missing."""

import contextlib
import functools
import hashlib
import http.server
import os
import platform
import signal
import socket
import tarfile
from pathlib import Path

from tests.lab.case import Case, main
from tests.lab.foreground import Foreground
from tests.lab.programs import MEDIAMTX, plays
from tests.lab.waiting import wait_for
from tests.lab.web import request

ANNA = {"user": "anna", "pass": "annas-password", "permissions": [{"action": "read"}, {"action": "playback"}]}


class Replacing(Case):
    def test_old_urls_work_on_every_machine(self):
        first = Foreground(self, 1)
        office = {"user": "any", "ips": [f"{self.network}.77"], "permissions": [{"action": "read"}]}
        old = self.mediamtx(
            first.address,
            rtspAddress=f"{first.address}:8555",
            hls=True,
            hlsAddress=f"{first.address}:8080",
            authInternalUsers=[ANNA, office],
            paths={"yard": {"source": self.camera(), "rtspTransport": "tcp", "record": True}},
        )
        first.logins["anna"] = "anna:annas-password"
        wait_for("a recording", lambda: list(self.directory.glob("recordings/yard/*")))

        first.up(old.file)
        self.assertIsNotNone(old.poll())
        self.assertIn("Linked 1 old recording", first.process.output())
        for machine in first, Foreground(self, 2).join(first):
            self.assertTrue(plays(machine.url("anna", "yard", port=8555)))
            self.assertEqual(
                request(f"http://{machine.address}:8080/yard/index.m3u8", login=first.logins["anna"])[0], 200
            )
            self.assertEqual([self.describe(machine, source) for source in (77, 78)], [200, 401])

    def describe(self, machine, source):
        with socket.create_connection((machine.address, 8555), 30, (f"{self.network}.{source}", 0)) as connection:
            connection.sendall(f"DESCRIBE rtsp://{machine.address}:8555/yard RTSP/1.0\r\nCSeq: 1\r\n\r\n".encode())
            return int(connection.recv(100).split()[1])

    def test_failure_leaves_the_old_server_running(self):
        machine = Foreground(self, 1)
        old = self.mediamtx(machine.address, paths={"yard": {"source": self.camera(), "rtspTransport": "tcp"}})
        self.addCleanup(self.stop_servers_with, old.file)
        self.assertIn("TCP port 8554 is in use", machine.try_up("--yes"))
        self.assertIn("pass --yes", machine.try_up(old.file))
        with socket.create_server((machine.address, 9780)):
            self.assertIn("TCP port 9780 is in use", machine.try_up("--yes", old.file))
        self.assertIsNone(old.poll())

        # This MediaMTX passes every check, and fails only as a node.
        program = machine.home / "bin/mediamtx"
        program.unlink()
        program.write_text(f'#!/bin/sh\ncase "$1" in */fleet/mediamtx.yml) exit 1;; esac\nexec {MEDIAMTX} "$@"\n')
        program.chmod(0o755)
        self.assertIn("The old server is running again", machine.try_up("--yes", old.file))
        wait_for("the old server", lambda: plays(f"rtsp://{machine.address}:8554/yard"))
        self.assertFalse((machine.files / "agent.toml").exists())

        program.unlink()
        program.symlink_to(MEDIAMTX)
        machine.up(old.file)
        self.assertTrue(plays(f"rtsp://{machine.address}:8554/yard"))

    def stop_servers_with(self, file):
        for process in Path("/proc").glob("[0-9]*"):
            with contextlib.suppress(OSError):
                if (process / "cmdline").read_bytes().split(b"\0")[1:2] == [bytes(file)]:
                    os.kill(int(process.name), signal.SIGKILL)

    def test_download_is_verified(self):
        machine = Foreground(self, 1)
        (machine.home / "bin/mediamtx").unlink()
        release = self.directory / "v1.20.1"
        release.mkdir()
        archive = release / f"mediamtx_v1.20.1_linux_{'arm64' if platform.machine() == 'aarch64' else 'amd64'}.tar.gz"
        with tarfile.open(archive, "w:gz", compresslevel=0, dereference=True) as files:
            files.add(MEDIAMTX, "mediamtx")
        mirror = (
            "--mediamtx-releases",
            self.serve(functools.partial(http.server.SimpleHTTPRequestHandler, directory=self.directory)),
        )

        self.assertIn("pass --yes", machine.try_up(*mirror))
        self.assertIn("404", machine.try_up("--yes", *mirror))
        (release / "checksums.sha256").write_text(f"{'0' * 64} *{archive.name}\n")
        self.assertIn("so it was not installed", machine.try_up("--yes", *mirror))
        self.assertEqual(list((machine.files / "bin").iterdir()), [])

        (release / "checksums.sha256").write_text(
            f"{hashlib.sha256(archive.read_bytes()).hexdigest()} *{archive.name}\n"
        )
        machine.up(*mirror).interrupt()


main()
