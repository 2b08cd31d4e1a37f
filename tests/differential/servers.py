"""Starts the servers under test: one plain MediaMTX, and a fleet with two nodes of each role and a balancer."""

import asyncio
import contextlib
import json
import os
import random
import signal
import socket
import subprocess
import tempfile
import time
import urllib.request
from collections.abc import Callable, Iterator
from pathlib import Path

from tests.lab import rtsp

ROLES = ("ingestion", "distribution")
NODES = tuple(f"{role}-{number}" for number in (1, 2) for role in ROLES)
START_TIMEOUT = 60
COMMAND_TIMEOUT = 120
RTSPS_OFFSET = 232
# The plain server's queue holds a 2 MB keyframe, so that it never drops packets. The other limits match a node's.
PLAIN_SETTINGS = {
    "api": True,
    "rtspTransports": ["tcp"],
    "readTimeout": "25s",
    "writeQueueSize": 8192,
    "udpMaxPayloadSize": 1452,
    **dict.fromkeys(("rtmp", "hls", "webrtc", "srt", "moq"), False),
    "paths": {"all_others": {}},
}


class ServerError(Exception):
    """A server did not start, or a command failed."""


def call_api(url: str, body: dict | None = None, method: str = "GET") -> dict:
    request = urllib.request.Request(url, json.dumps(body).encode() if body else None, method=method)
    with urllib.request.build_opener(urllib.request.ProxyHandler({})).open(request, timeout=10) as response:
        return json.loads(response.read() or "{}")


class Servers:
    """`programs` has the mtxfleet executable for each of `NODES` and for "balancer". `settings` has
    additional KEY=VALUE settings for every node.
    """

    def __init__(
        self,
        directory: Path,
        mediamtx: str,
        programs: dict[str, Path],
        settings: list[str],
        nodes: tuple[str, ...] = NODES,
    ) -> None:
        self.directory, self.mediamtx, self.programs, self.settings = directory, mediamtx, programs, settings
        self.processes: dict[str, subprocess.Popen] = {}
        # Outgoing connections use 127.0.0.1, so they cannot take a port that was chosen on this random address.
        self.host = f"127.{random.randint(128, 254)}.{random.randint(0, 255)}.{random.randint(1, 254)}"
        self.ports: set[int] = set()
        self.ports_of: dict[str, set[int]] = {}
        self.environment = {
            **{name: value for name, value in os.environ.items() if not name.startswith(("MTXFLEET_", "MTX_"))},
            "MTXFLEET_ASKS_THIS_MACHINE_ONLY": "true",
            "AWS_EC2_METADATA_DISABLED": "true",
            "TZ": "UTC",
        }
        self.plain, self.plain_api = self.free_address(), self.free_address()
        self.fleet_input, self.fleet_output = self.free_address(), self.free_address()
        self.inventory = directory / "cameras.toml"
        self.agents = {node: self.free_address() for node in nodes}
        self.agent_url = f"http://{self.agents[NODES[0]]}"
        # One node of each role is in service between drains, so each drain moves every camera or viewer.
        self.active = {role: f"{role}-1" for role in ROLES}
        self.spare = {role: f"{role}-2" for role in ROLES}

    def free_address(self) -> str:
        while True:
            with socket.create_server((self.host, 0)) as probe:
                port = probe.getsockname()[1]
            if port not in self.ports:
                # A node derives its TLS port from its RTSP port.
                self.ports |= {port, port - RTSPS_OFFSET, port + RTSPS_OFFSET}
                return f"{self.host}:{port}"

    def spawn(self, name: str, *command: str | Path) -> None:
        with (self.directory / f"{name}.log").open("wb") as log:
            self.processes[name] = subprocess.Popen(
                command,
                stdin=subprocess.DEVNULL,
                stdout=log,
                stderr=log,
                cwd=self.directory,
                env=self.environment,
                process_group=0,
            )

    def pids(self) -> Iterator[int]:
        """Yields the spawned processes and their children, which inherit the directory that `spawn` chose."""
        for pid in (int(name) for name in os.listdir("/proc") if name.isdigit()):
            with contextlib.suppress(OSError):
                if self.directory.samefile(f"/proc/{pid}/cwd") and os.getsid(pid) == os.getsid(0):
                    yield pid

    def stop(self) -> None:
        for process in self.processes.values():
            process.kill()
        # The balancer's and the agents' children outlive their parents.
        for pid in self.pids():
            with contextlib.suppress(OSError):
                os.kill(pid, signal.SIGKILL)
        for process in self.processes.values():
            process.wait(COMMAND_TIMEOUT)

    def kill(self, name: str) -> None:
        """Kills a process and its children."""
        process = self.processes.pop(name)
        lists = Path(f"/proc/{process.pid}/task").glob("*/children")
        children = [int(pid) for path in lists for pid in path.read_text().split()]
        for pid in process.pid, *children:
            with contextlib.suppress(ProcessLookupError):
                os.kill(pid, signal.SIGKILL)
        process.wait(COMMAND_TIMEOUT)

    def check_running(self) -> None:
        for name, process in self.processes.items():
            if process.poll() is not None:
                raise ServerError(f"{name} exited with status {process.returncode}")

    async def run(self, node: str, *arguments: str | Path) -> str:
        """Runs a command with a node's executable and returns its output."""
        command = [str(part) for part in (self.programs[node], *arguments)]
        options = {"stdin": subprocess.DEVNULL, "capture_output": True, "text": True, "env": self.environment}
        try:
            result = await asyncio.to_thread(subprocess.run, command, timeout=COMMAND_TIMEOUT, **options)
        except subprocess.TimeoutExpired as error:
            raise ServerError(str(error)) from None
        if result.returncode != 0:
            raise ServerError(f"{' '.join(command)} failed: {result.stdout}{result.stderr}")
        return result.stdout

    async def operate(self, *arguments: str) -> str:
        return await self.run(NODES[0], *arguments, "--agent", self.agent_url)

    async def require(self, what: str, condition: Callable[[], object]) -> None:
        """Polls a blocking condition in a thread, so that the cameras keep streaming."""
        deadline = time.monotonic() + START_TIMEOUT
        while time.monotonic() < deadline:
            self.check_running()
            with contextlib.suppress(OSError):
                if await asyncio.to_thread(condition):
                    return
            await asyncio.sleep(0.2)
        raise ServerError(f"timed out after {START_TIMEOUT} s while waiting for {what}")

    async def start(self, plain_access: dict | None = None) -> None:
        """`plain_access` has the plain server's authentication settings. Without it, both sides are open."""
        settings = {**PLAIN_SETTINGS, **(plain_access or {}), "rtspAddress": self.plain, "apiAddress": self.plain_api}
        (self.directory / "plain.yml").write_text(json.dumps(settings))
        self.spawn("plain", self.mediamtx, "plain.yml")
        self.pull_into_fleet({})
        first = self.directory / NODES[0]
        await self.start_node(NODES[0], *([] if plain_access else ["--open"]))
        invitation = self.directory / "invitation.toml"
        invitation.write_text(await self.run(NODES[0], "invite", "--config", first / "agent.toml"))
        for node in list(self.agents)[1:]:
            await self.start_node(node, "--from", invitation)
        await self.require("the API token", lambda: (first / "http.token").read_text())
        self.environment["MTXFLEET_TOKEN"] = (first / "http.token").read_text().strip()
        await self.wait_in_service(*self.agents)
        self.spawn(
            "balancer",
            *(self.programs["balancer"], "balancer", "--name", "balancer", "--dir", self.directory / "balancer"),
            *("--agents", self.agent_url, "--worker-token-file", first / "worker.token"),
            *("--ingestion-bind", self.fleet_input, "--distribution-bind", self.fleet_output),
        )
        for address in self.plain, self.fleet_input, self.fleet_output:
            await self.require(f"RTSP at {address}", lambda address=address: self.answers(address))
        await asyncio.gather(*(self.drain(node) for node in self.spare.values() if node in self.agents))

    async def start_node(self, node: str, *arguments: str | Path) -> None:
        role, directory = node.partition("-")[0], self.directory / node
        taken = set(self.ports)
        rtsp_address = self.free_address()
        keys = {
            "node.id": node,
            "node.state_dir": directory / "state",
            "http.listen": self.agents[node],
            "gossip.listen": self.free_address(),
            "resolver.listen": self.free_address(),
            "balancer.haproxy.agent_check": self.free_address(),
            "mediamtx.program": self.mediamtx,
            "mediamtx.rtsp": rtsp_address,
            "mediamtx.rtsp_listen": rtsp_address,
            "mediamtx.min_disk_free": "1MiB",
            **{f"mediamtx.{server}": f"http://{self.free_address()}" for server in ("api", "metrics", "playback")},
        }
        (directory / "state").mkdir(parents=True)
        if any(setting.startswith(("access.jwks=", "access.http=")) for setting in self.settings):
            keys["access.auth_listen"] = self.free_address()
        if role == "ingestion":
            keys["mediamtx.recording_dir"] = directory / "recordings"
            keys["cameras.file"] = self.inventory
            (directory / "recordings").mkdir()
        self.ports_of[node] = self.ports - taken | {int(self.agents[node].partition(":")[2])}
        flags = [f"--set={key}={value}" for key, value in keys.items()] + [f"--set={text}" for text in self.settings]
        await self.run(
            node, "init", "--role", role, "--advertise", self.host, "--directory", directory, *flags, *arguments
        )
        self.spawn_node(node)

    def spawn_node(self, node: str) -> None:
        directory = self.directory / node
        self.spawn(f"{node}-mediamtx", self.mediamtx, directory / "mediamtx.yml")
        self.spawn(f"{node}-agent", self.programs[node], "agent", "--config", directory / "agent.toml")

    def answers(self, address: str) -> bool:
        with socket.create_connection((self.host, int(address.partition(":")[2])), timeout=5) as connection:
            connection.sendall(rtsp.encode(f"OPTIONS rtsp://{address}/probe RTSP/1.0", {"CSeq": "1"}))
            return connection.recv(1024).startswith(b"RTSP/1.0 200")

    async def wait_in_service(self, *nodes: str) -> None:
        def in_service(agent: str) -> bool:
            members = call_api(f"http://{agent}/v1/fleet")["members"]
            alive = (member for member in members if member["liveness"] == "alive")
            # A joining node is active before its MediaMTX has the fleet's users.
            ready = (member for member in alive if not (member.get("settings") or {}).get("waits"))
            states = {member["node"]: (member["load"] or {}).get("state") for member in ready}
            return all(states.get(node) == "active" for node in nodes)

        await self.require(f"{', '.join(nodes)} to be in service", lambda: all(map(in_service, self.agents.values())))

    async def drain(self, node: str) -> str:
        return await self.operate("drain", node, "--force", "--keep", "--wait")

    async def enable_spare(self, role: str) -> None:
        await self.operate("undrain", self.spare[role])
        await self.wait_in_service(self.spare[role])

    async def drain_active(self, role: str) -> str:
        """Drains the node that has all connections of a role, and makes it the spare. Returns a line for the log."""
        began = time.monotonic()
        await self.drain(self.active[role])
        self.active[role], self.spare[role] = self.spare[role], self.active[role]
        return f"Drained {self.spare[role]} in {time.monotonic() - began:.0f} s"

    def pull_into_fleet(self, urls: dict[str, str]) -> None:
        """Replaces the fleet's camera inventory. `urls` has the camera's URL for each path."""
        entries = "".join(f'[[camera]]\nname = "{path}"\nurl = "{url}"\n' for path, url in urls.items())
        staged = self.inventory.with_suffix(".new")
        # The agents reject an empty file.
        staged.write_text(f"# Generated cameras\n{entries}")
        staged.replace(self.inventory)

    async def pull_into_plain(self, path: str, url: str) -> None:
        settings = {"source": url, "rtspTransport": "tcp"}
        await asyncio.to_thread(call_api, f"http://{self.plain_api}/v3/config/paths/add/{path}", settings, "POST")

    async def stop_pulling_into_plain(self, path: str) -> None:
        await asyncio.to_thread(call_api, f"http://{self.plain_api}/v3/config/paths/delete/{path}", None, "DELETE")


@contextlib.contextmanager
def temporary(binaries: Path, settings: list[str], nodes: tuple[str, ...] = NODES) -> Iterator[Servers]:
    """Yields servers that have not been started, and removes their processes and files afterwards."""
    programs = dict.fromkeys((*NODES, "balancer"), binaries.resolve() / "mtxfleet")
    with tempfile.TemporaryDirectory() as directory:
        servers = Servers(Path(directory), os.environ.get("MEDIAMTX_BIN", "mediamtx"), programs, settings, nodes)
        try:
            yield servers
        finally:
            servers.stop()


def cpu_seconds(pid: int) -> float:
    fields = Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()
    return (int(fields[11]) + int(fields[12])) / os.sysconf("SC_CLK_TCK")
