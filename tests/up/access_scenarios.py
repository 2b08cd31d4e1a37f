"""Access in a fleet from `mtxfleet up`, in the situations that the generated files of access.py do not cover."""

import re
from concurrent.futures import ThreadPoolExecutor

from tests.lab.case import main
from tests.lab.network import isolate
from tests.lab.probes import CAMERA_PAGES, OFFERS, Probe
from tests.lab.programs import MEDIAMTX, plays
from tests.lab.waiting import wait_for
from tests.lab.web import request
from tests.up.access_site import (
    FRONT,
    LOOPBACK,
    Site,
    account,
    authentication_server,
    login_of,
    survey,
)

API = f"http://{FRONT}:9997/v3"
NEIGHBOUR, OUTSIDER = "10.77.0.200", "10.88.0.1"


class Scenarios(Site):
    def test_container_keeps_its_ports_private(self):
        anyone = account("any", ("publish", "read", "playback", "api"))
        file = self.write(api=True, playback=True, authInternalUsers=[anyone], paths=self.paths())
        old = self.spawn("unshare", "--net", MEDIAMTX, file)
        wait_for("the old server", lambda: "[API]" in old.output())
        self.migrate(file, "--open-port", "8888")
        self.machine.mtxfleet("import", file, "--recordings", self.machine.home / "bin", "--allow-anonymous", "--yes")

        admitted = survey([*OFFERS, CAMERA_PAGES])
        self.assertEqual({action for client, _, action in admitted if client != "local"}, {"read"})
        self.assertIn(9996, admitted["local", "any", "playback"])
        # This client could be a reverse proxy for HLS.
        self.assertFalse(Probe(LOOPBACK, LOOPBACK, 8888).get("/mtxfleet/cameras/recordings/cam"))

    def test_authentication_server_sees_the_address_of_an_srt_client(self):
        server = self.serve(authentication_server([account("any", ("publish", "read"), ["10.77.0.0/24"])]))
        self.migrate(self.write(authMethod="http", authHTTPAddress=server, paths=self.paths()))
        for action in "publish", "read":
            self.assertEqual(
                [Probe(source, FRONT, 8890).srt(action) for source in (NEIGHBOUR, OUTSIDER)], [True, False]
            )
        self.assertTrue(plays(f"srt://{FRONT}:8890?streamid=read:cam"))

    def test_open_fleet_lists_every_viewer_and_warns(self):
        anyone = account("any", ("read", "playback", "api"))
        self.migrate(self.write(api=True, playback=True, authInternalUsers=[anyone], paths=self.paths()))
        ports = {"warm=m1": 8554, "worker=m1-1~balancer.cam": 8554, "pull=m1": 18554, "warm=1": 19554}
        for query, port in ports.items():
            self.watch(f"rtsp://{FRONT}:{port}/cam?{query}")

        def listed():
            lists = (request(f"{API}/{name}/list")[1] for name in ("rtspsessions", "rtspssessions"))
            return sorted(item["query"] for page in lists for item in page["items"])

        wait_for("exactly these viewers", lambda: listed() == sorted(ports))
        self.assertEqual(request(f"{API}/config/paths/add/large", "POST", b"{%s}" % (b" " * 65536))[0], 413)
        health = str(request(f"http://{FRONT}:8780/v1/health")[1])
        self.assertEqual(set(re.findall(r"'(\w+_open)'", health)), {"api_open", "recordings_open"})

    def test_backup_from_another_address_admits_no_outsider(self):
        self.migrate(self.write(authInternalUsers=[account("any", ("read",), ["10.77.0.0/24"])], paths=self.paths()))
        backup = self.directory / "backup.json"
        self.machine.mtxfleet("backup", backup)
        self.assertIn(f"{FRONT}/32", backup.read_text())
        backup.write_text(backup.read_text().replace(f"{FRONT}/32", "10.77.0.2"))
        self.machine.mtxfleet("restore", backup, "--yes")
        self.assertIn(f"{FRONT}/32", self.machine.mtxfleet("settings", "show"))
        self.assertFalse(Probe(OUTSIDER, FRONT, 8890).srt("read"))

    def test_new_password_that_replaces_two_is_announced(self):
        users = [account("site", ("read",)), {**account("site", ("publish",)), "pass": "other"}]
        users.append({**account("anna", ("read", "api")), "pass": "plain"})
        self.migrate(self.write(api=True, authInternalUsers=users, paths=self.paths()))
        self.assertIn("replaces 2 passwords", self.machine.mtxfleet("user", "password", "site"))
        self.assertNotIn("replaces", self.machine.mtxfleet("user", "password", "site"))
        output = self.machine.mtxfleet("user", "password", "anna")
        self.assertIn("control API", output)
        self.assertNotIn("replaces", output)

    def test_users(self):
        users = [account("anna", ("read", "api")), account("bert", ("read",))]
        self.migrate(self.write(api=True, authInternalUsers=users, paths=self.paths()))
        self.assertRegex(self.machine.mtxfleet("user", "list"), r"anna +\* +yes")
        self.assertEqual(request(f"{API}/info", login=login_of("anna"))[0], 200)
        self.machine.mtxfleet("user", "remove", "anna")
        self.assertEqual(request(f"{API}/info", login=login_of("anna"))[0], 401)

        with ThreadPoolExecutor(40) as pool:
            guesses = [pool.submit(Probe(OUTSIDER, FRONT, 8888, "bert:wrong").status, "/") for _ in range(40)]
            wait_for("the first refusals", lambda: sum(guess.done() for guess in guesses) > 8)
            self.assertEqual(Probe(NEIGHBOUR, FRONT, 8888, login_of("bert")).status("/"), 200)
            self.assertGreater(sum(not guess.done() for guess in guesses), 8, "the viewer waited for the guesses")


isolate()
main()
