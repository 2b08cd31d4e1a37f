"""`mtxfleet up` replaces a running MediaMTX, or leaves it running, and installs MediaMTX if it is missing."""

import contextlib
import functools
import hashlib
import http.server
import json
import os
import platform
import re
import shutil
import signal
import socket
import tarfile
from pathlib import Path

from tests import ROOT
from tests.lab.case import Case, main
from tests.lab.foreground import Foreground
from tests.lab.programs import MEDIAMTX, plays
from tests.lab.waiting import wait_for
from tests.lab.web import request

ANNA = {"user": "anna", "pass": "annas-password", "permissions": [{"action": "read"}, {"action": "playback"}]}
ANONYMOUS_API = {"user": "any", "permissions": [{"action": "api"}]}


def servers_with(file):
    for process in Path("/proc").glob("[0-9]*"):
        with contextlib.suppress(OSError):
            if (process / "cmdline").read_bytes().split(b"\0")[1:2] == [bytes(file)]:
                yield int(process.name)


def identity(pid):
    process = Path(f"/proc/{pid}")
    account = re.findall(r"^(?:Uid|Gid|Groups|Umask):.*", (process / "status").read_text(), re.MULTILINE)
    return account, (process / "fd/1").readlink(), b"A-B=it's" in (process / "environ").read_bytes()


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
        self.assertIn("The fleet will run MediaMTX 1.", first.process.output())
        self.assertRegex(first.mtxfleet("import", old.file, "--dry-run"), r"^There is nothing to change.\s+Notes")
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
        # The hook keeps the process alive after it has closed its ports.
        (busy := self.directory / "busy").mkdir()
        self.addCleanup(busy.rmdir)
        hook = f"timeout 300 sh -c 'trap : INT; while test -d {busy}; do sleep 1; done'"
        old = self.mediamtx(
            machine.address,
            env={"MTX_PATHS_YARD_SOURCE": self.camera(), "A-B": "it's"},
            groups=[44, 60001] if os.geteuid() == 0 else None,
            paths={"yard": {"rtspTransport": "tcp", "runOnNotReady": hook}},
        )
        before = identity(old.pid)
        wait_for("the old server", lambda: plays(f"rtsp://{machine.address}:8554/yard"))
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
        self.assertEqual([identity(pid) for pid in servers_with(old.file)], [before] * 2)

        program.unlink()
        program.symlink_to(MEDIAMTX)
        machine.up(old.file)
        self.assertTrue(plays(f"rtsp://{machine.address}:8554/yard"))

    def test_second_migration_links_newer_recordings_and_notices_edits(self):
        # Under `nohup`, the command would inherit an ignored SIGHUP.
        self.addCleanup(signal.signal, signal.SIGHUP, signal.signal(signal.SIGHUP, signal.SIG_DFL))
        machine = Foreground(self, 1)
        settings = {"paths": {"yard": {"record": True}}}
        machine.up(self.mediamtx(machine.address, **settings).file)
        machine.process.send_signal(signal.SIGHUP)
        self.assertEqual(machine.process.wait(150), 0)

        old = self.mediamtx(machine.address, **settings)
        self.publish(f"rtsp://{machine.address}:8554/yard")
        wait_for("a recording", lambda: list(self.directory.glob("recordings/yard/*.mp4")))
        self.assertIn("has changed since it was migrated", machine.try_up("--yes", old.file))
        old.send_signal(signal.SIGINT)
        old.wait(30)
        self.assertIn("Linked 1 old recording", machine.try_up("--yes", old.file))

        machine.interrupt()
        next(machine.files.glob("recordings/yard/*.mp4")).unlink()
        self.assertNotIn("Linked", machine.up(old.file).process.output())

    def stop_servers_with(self, file):
        for pid in servers_with(file):
            with contextlib.suppress(OSError):
                os.kill(pid, signal.SIGKILL)

    def test_container_follows_its_file_its_variables_and_its_address(self):
        machine = Foreground(self, 1)
        file = self.directory / "rtsp-simple-server.yml"
        file.write_text("api: yes\nauthInternalUser: []")
        self.assertIn("change it to authInternalUsers", machine.try_up("--container"))
        office = {"user": "any", "ips": [f"{self.network}.77"], "permissions": [{"action": "read"}]}
        paths = {"yard": {"source": self.camera(), "rtspTransport": "tcp"}}
        settings = {"rtspAddress": ":8555", "api": True, "playback": True, "paths": paths}
        file.write_text(json.dumps({**settings, "authInternalUsers": [ANNA, office, ANONYMOUS_API]}))
        machine.logins["anna"] = "anna:annas-password"
        machine.up("--container", file)
        wait_for("the camera", lambda: plays(machine.url("anna", "yard", port=8555)))
        pages = f"http://{machine.address}:8888/mtxfleet/cameras/list"
        self.assertNotIn("yard", str(request(pages, login=machine.logins["anna"])))
        self.assertEqual(request(f"http://{machine.address}:9997/v3/rtsp/sessions/list")[0], 200)
        machine.mtxfleet("user", "add", "by-command", "--watch", "*")
        machine.interrupt()

        file.write_text(json.dumps({**settings, "authInternalUsers": [office], "hls": False}))
        machine.environment["MTX_AUTHINTERNALUSERS_0_IPS"] = f"{self.network}.78"
        machine.address = f"{self.network}.2"
        machine.up("--container", file)
        wait_for("the camera", lambda: self.describe(machine, 78) == 200)
        self.assertEqual(self.describe(machine, 77), 401)
        self.assertFalse(plays(machine.url("anna", "yard", port=8555)))
        self.assertEqual(request(f"http://{machine.address}:9997/v3/paths/list")[0], 401)
        for port in 8888, 18888:
            self.assertRaises(ConnectionRefusedError, socket.create_connection, (machine.address, port), 5)
        self.assertIn("by-command", machine.mtxfleet("user", "list"))

        # This record of an earlier start has the user anna, whom the file lacks.
        machine.mtxfleet("user", "add", "anna", "--watch", "*")
        machine.interrupt()
        shutil.copytree(ROOT / "tests/data/released/up/imported", machine.files / "imported", dirs_exist_ok=True)
        self.assertNotIn("anna", machine.up("--container", file).mtxfleet("user", "list"))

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
