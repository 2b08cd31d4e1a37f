"""Checks where and how often the clients of a balancer are authenticated, and who confirms a revocation."""

import asyncio
import base64
import hashlib
import http.server
import itertools
import json
import struct
import sys
import threading
from pathlib import Path

from tests.differential.access_cases import Case, Login
from tests.differential.access_clients import SAMPLES_PER_PACKET, Client, Refused
from tests.differential.servers import NODES, ROLES, call_api, temporary
from tests.lab import rtsp


class Provider(http.server.BaseHTTPRequestHandler):
    """Admits each token that starts with "once" a single time."""

    def do_POST(self):
        token = json.loads(self.rfile.read(int(self.headers["Content-Length"])))["token"]
        self.server.tokens.append(token)
        self.send_response(200 if token.startswith("once") and self.server.tokens.count(token) == 1 else 401)
        self.end_headers()

    def log_message(self, *_):
        pass


class Numbered(Client):
    def __init__(self, address, user, secret, stream, publishes=False):
        super().__init__(address, Case(Login("", user, secret), stream, publishes=publishes))
        self.numbers = []

    def note_packet(self, channel, packet):
        if channel == 0:
            self.numbers.append(int(packet[12:]))
            self.has_packet.set()

    async def send_packets(self):
        for number in itertools.count():
            header = struct.pack("!BBHII", 0x80, 0, number, number * SAMPLES_PER_PACKET, 1)
            self.write(rtsp.interleaved(0, header + str(number).encode().ljust(SAMPLES_PER_PACKET)))
            await asyncio.sleep(SAMPLES_PER_PACKET / 8000)


def hashed(password):
    return "sha256:" + base64.b64encode(hashlib.sha256(password.encode()).digest()).decode()


def streams(agent):
    return call_api(f"http://{agent}/v1/streams")


def is_announced(servers, stream):
    return all(any(view["name"] == stream for view in streams(agent)) for agent in servers.agents.values())


def source_nodes(servers):
    return [view["node"] for view in streams(servers.agents[NODES[0]]) if view.get("legs")]


async def is_refused(client):
    try:
        await client.start()
    except Refused as refusal:
        return refusal.status == 401
    return False


async def clients_are_authenticated_once(servers, tokens):
    await servers.start({"authMethod": "internal"})
    viewers, senders = [], []
    for stream, user in ("password", "guest"), ("query", None):
        camera = Numbered(servers.fleet_input, user, f"once-{stream}-camera", stream, publishes=True)
        await camera.start()
        senders.append(asyncio.create_task(camera.send_packets()))
        await servers.require("an owner", lambda stream=stream: is_announced(servers, stream))
        viewers.append(Numbered(servers.fleet_output, user, f"once-{stream}-viewer", stream))
        await viewers[-1].start()

    for role in ROLES:
        owners = [servers.active["ingestion"]] * len(viewers)
        await servers.require("the balancer to read from the owner", lambda at=owners: source_nodes(servers) == at)
        await servers.enable_spare(role)
        print(await servers.drain_active(role), flush=True)
    for viewer in viewers:
        wanted = len(viewer.numbers) + 20
        await servers.require("more packets", lambda viewer=viewer, wanted=wanted: len(viewer.numbers) > wanted)
        assert all(after == before + 1 for before, after in itertools.pairwise(viewer.numbers)), viewer.numbers
    assert len(tokens) == 4, tokens

    assert await is_refused(Numbered(servers.fleet_output, None, "once-query-viewer", "query"))
    assert len(tokens) == 5, tokens


async def silent_balancer_is_named(servers):
    await servers.start({"authMethod": "internal"})
    for name in "first", "second":
        await servers.operate("user", "add", name, "--watch", "*")
    assert "No confirmation" not in (output := await servers.operate("user", "remove", "first")), output
    servers.kill("balancer")
    assert "No confirmation from balancer" in (output := await servers.operate("user", "remove", "second")), output


async def open_owner_admits_no_viewer(servers):
    """Only the distribution node requires a password, in its own agent.toml."""
    await servers.start()
    with (servers.directory / NODES[1] / "agent.toml").open("a") as config:
        config.write(f'\n[[access.user]]\nname = "anna"\npassword = "{hashed("a-long-password")}"\nwatch = ["*"]\n')
    await servers.run(NODES[1], "reload", "--agent", f"http://{servers.agents[NODES[1]]}")
    camera = Numbered(servers.fleet_input, None, "", "cam1", publishes=True)
    await camera.start()
    sender = asyncio.create_task(camera.send_packets())
    await servers.require("an owner", lambda: is_announced(servers, "cam1"))
    await Numbered(servers.fleet_output, "anna", "a-long-password", "cam1").start()
    # The new rules take a moment to reach MediaMTX and the balancer.
    for _ in range(30):
        if await is_refused(Numbered(servers.fleet_output, None, "", "cam1")):
            return sender.cancel()
        await asyncio.sleep(1)
    raise AssertionError("an anonymous viewer was admitted")


async def main(binaries):
    provider = http.server.ThreadingHTTPServer(("127.0.0.1", 0), Provider)
    provider.tokens = []
    threading.Thread(target=provider.serve_forever, daemon=True).start()
    with temporary(binaries, [f"access.http=http://127.0.0.1:{provider.server_port}/"]) as servers:
        await clients_are_authenticated_once(servers, provider.tokens)
    with temporary(binaries, [], NODES[:2]) as servers:
        await silent_balancer_is_named(servers)
    with temporary(binaries, [], NODES[:2]) as servers:
        await open_owner_admits_no_viewer(servers)
    print("4 clients were authenticated once each, and moved without loss")


asyncio.run(main(Path(sys.argv[1])))
