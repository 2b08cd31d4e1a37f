"""Follows docs/start/migrate-compose.md with Podman. It takes the same variables as `image_test`."""

import contextlib
import json
import os
import re
import tempfile
import unittest
from pathlib import Path

from tests import ROOT
from tests.lab import booted, network, programs
from tests.lab.waiting import wait_for
from tests.packaging import containers
from tests.packaging.image_test import CAMERA, note, skip

GUIDE = (ROOT / "docs/start/migrate-compose.md").read_text()
APP = "services:\n  app:\n    image: localhost/system\n    command: tini -- sleep infinity\n"
AFTER = re.search(r"```yaml\nservices:\n(.*?)```", GUIDE, re.DOTALL)[1]
BEFORE = re.sub(r".*# new.*\n", "", AFTER).replace("localhost/mtxfleet", "localhost/mediamtx\n    command: /mediamtx")
ON_HOST = re.sub(r"ports:\n(      - .*\n)*", "network_mode: host\n", AFTER)
ANYONE = {"user": "any", "permissions": [{"action": action} for action in ("publish", "playback", "api")]}
GUARD = {"user": "guard", "pass": "secret", "permissions": [{"action": "read"}]}
FETCH = "import sys, urllib.request; print(urllib.request.urlopen(sys.argv[1], timeout=9).read().decode())"


class Compose(unittest.TestCase):
    def setUp(self):
        if reason := booted.why_not() or containers.why_not():
            skip("migration of a Compose project", reason)
        self.folder = Path(self.enterContext(tempfile.TemporaryDirectory(prefix="mtxfleet-")))
        self.enterContext(network.switch())
        network.configure(network.SWITCH, f"route add default via {network.SUBNET}1")
        self.client = network.Link(1, f"{network.SUBNET}1{network.MASK}")
        self.addCleanup(self.client.remove)
        machines = Path(os.environ.get("MACHINES", "target/machines")).resolve()
        self.host = self.enterContext(containers.host(self.folder, machines.parent))
        self.host.build(booted.base(machines), Path(os.environ["PACKAGE"]), Path(os.environ["MEDIAMTX_BIN"]))
        self.file = self.folder / "site/compose.yaml"
        (self.folder / "site/recordings").mkdir(parents=True)

    def start(self, service, users, app=""):
        if self.file.exists():
            self.host.project(self.file, "down")
        paths = {"all_others": {"record": True}}
        settings = {"api": True, "playback": True, "authInternalUsers": users, "paths": paths}
        self.file.with_name("mediamtx.yml").write_text(json.dumps(settings))
        self.file.write_text(APP + app + service)
        self.host.project(self.file, "up", "--detach")
        wait_for("the service", lambda: re.search(r"is up|\[API\]", self.host.run("podman", "logs", "site_mediamtx_1")))

    def ask(self, port, route):
        """Sends a request from the application, by the name of the service."""
        with contextlib.suppress(AssertionError):
            url = f"http://mediamtx:{port}/{route}"
            return json.loads(self.host.run("podman", "exec", "site_app_1", "python3", "-c", FETCH, url))
        return None

    def outside(self, *command):
        return programs.execute("ip", "netns", "exec", self.client.namespace, *command)

    def stream(self, name):
        """Records a stream, and returns whether the guard can watch it from another machine."""
        url = f"{self.host.address}:8554/{name}"
        with booted.beside(*CAMERA.split(), f"rtsp://{url}", log=self.folder / "camera"):
            wait_for("a recording", lambda: self.ask(9996, f"list?path={name}"))
            self.assertTrue(self.ask(9997, f"v3/paths/get/{name}")["ready"])
            return self.outside("ffprobe", f"rtsp://guard:secret@{url}").returncode == 0

    def test_project_keeps_working_from_the_migration_to_the_way_back(self):
        self.start(BEFORE, [ANYONE, GUARD])
        self.assertTrue(self.stream("old"))

        self.start(AFTER, [ANYONE, GUARD])
        self.assertTrue(self.stream("new"))
        wait_for("the old recording", lambda: self.ask(9996, "list?path=old"))
        for private in "8888/mtxfleet/cameras/recordings/new", "9996/list?path=new", "8780/v1/streams":
            self.assertNotEqual(self.outside("curl", "-fsL", f"http://{self.host.address}:{private}").returncode, 0)

        self.start(ON_HOST, [ANYONE], app=f'    extra_hosts: ["mediamtx:{self.host.address}"]\n')
        self.assertFalse(self.stream("later"))
        invitation = self.folder / "invitation"
        invitation.write_text(self.host.run("podman", "exec", "site_mediamtx_1", "mtxfleet", "invite"))
        options = f"--name=m2 --network=ns:/run/netns/{self.client.namespace} --volume={invitation}:/invitation"
        command = "localhost/mtxfleet tini -- mtxfleet up --container --join /invitation"
        self.host.run("podman", "run", "--detach", *options.split(), *command.split())
        wait_for("the second machine", lambda: "2 machines" in self.host.run("podman", "logs", "m2"))

        self.start(BEFORE, [ANYONE])
        programs.shell(f"cd {self.file.parent} && {re.search('cd recordings/.*', GUIDE)[0]}")
        self.assertEqual([len(self.ask(9996, f"list?path={name}")) for name in ("old", "new", "later")], [1] * 3)
        note("ran", "migration of a Compose project")


if __name__ == "__main__":
    unittest.main()
