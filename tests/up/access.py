"""The differential test for access in a migration: no client can do anything that the old server refused.

Each seed generates a mediamtx.yml with bind addresses, client addresses and either users or an authentication server.
Every client then tries every action at every port, before and after `mtxfleet up`. This needs root.
Example for 200 seeds from seed 1 on: python3 -m tests.up.access target/debug 1 200
"""

import random
import re
import sys
import unittest

from tests.lab.network import isolate
from tests.lab.probes import CAMERA_PAGES, OFFERS, listening
from tests.lab.programs import MEDIAMTX
from tests.lab.waiting import wait_for
from tests.up.access_site import (
    BACK,
    CLIENTS,
    FRONT,
    LOOPBACK,
    USERS,
    Site,
    account,
    authentication_server,
    survey,
)

PORTS = {"rtsp": 8554, "hls": 8888, "webrtc": 8889, "srt": 8890, "playback": 9996, "api": 9997, "metrics": 9998}
ACTIONS = ("publish", "read", "playback", "api", "metrics")
# The second network contains the balancer's own address.
NETWORKS = (CLIENTS["local"][0], "10.77.0.0/24", "10.99.0.0/24", CLIENTS["outside"][0])


class Migration(Site):
    def __init__(self, seed):
        super().__init__()
        self.seed = seed

    def __str__(self):
        return f"seed {self.seed}"

    def generate(self):
        rng = random.Random(self.seed)
        # With all four kinds of address in every file, some port would nearly always be public.
        hosts = rng.sample(("", LOOPBACK, FRONT, BACK), rng.randint(1, 3))
        settings = {"paths": self.paths()}
        for service, port in PORTS.items():
            settings |= {service: rng.random() < 0.75, f"{service}Address": f"{rng.choice(hosts)}:{port}"}
        # There is no probe for RTMP publishers, so RTMP must not be the only way to publish.
        settings["rtmp"] = settings["rtsp"] and rng.random() < 0.5
        settings["rtmpAddress"] = settings["rtspAddress"].replace("8554", "1935")
        if rng.random() < 0.3:
            settings["paths"]["cam"]["runOnReady"] = "true"

        accounts = [
            account(user, rng.sample(ACTIONS, rng.randint(1, 4)), rng.sample(NETWORKS, rng.choice((0, 0, 1, 2))))
            for user in (*USERS, rng.choice(USERS))
        ]
        method = rng.choice(("default", "users", "users", "server", "server"))
        if method == "users":
            settings["authInternalUsers"] = accounts
        elif method == "server":
            settings |= {"authMethod": "http", "authHTTPAddress": self.serve(authentication_server(accounts))}
            settings["authHTTPExclude"] = [{"action": action} for action in rng.sample(ACTIONS, rng.randint(0, 2))]
        return self.write(**settings)

    def runTest(self):
        file = self.generate()
        old = self.spawn(MEDIAMTX, file)
        wait_for("the old server to record", lambda: list(self.directory.glob("recordings/cam/*")))
        before = survey(OFFERS)
        old.kill()
        old.wait(30)

        preview = self.migrate(file)
        sockets = listening()
        after = survey([*OFFERS, CAMERA_PAGES])
        context = f"\n{file.read_text()}\n{preview}"
        print(f"{self}: {len(before)} permissions before, {len(after)} after", flush=True)

        # The metrics are a part of what the control API shows.
        implied = {(client, user, "metrics") for client, user, action in before if action == "api"}
        gained = {key: ports for key, ports in after.items() if key not in before and key not in implied}
        self.assertFalse(gained, context)
        self.assertFalse(
            [key for key in before if key not in after and not is_announced(key, before[key], preview)], context
        )

        listed = set(map(int, re.findall(r"\d+", preview.partition("WITHOUT CREDENTIALS")[2].partition("\n\n")[0])))
        self.assertFalse({port for host, port in sockets if not host.startswith("127.")} - listed, context)


def is_announced(lost, old_ports, preview):
    """Whether the preview explains the loss of a permission."""
    client, _, action = lost
    return (
        (client == "outside" and re.search("(are|is) limited (to the|for)", preview))
        or (action == "metrics" and re.search("metrics permission|read the metrics", preview))
        or (old_ports == {8890} and "cannot use SRT" in preview)
    )


isolate()
first, count = map(int, sys.argv[2:])
suite = unittest.TestSuite(map(Migration, range(first, first + count)))
sys.exit(not unittest.TextTestRunner().run(suite).wasSuccessful())
