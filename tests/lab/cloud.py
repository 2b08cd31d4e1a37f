"""A fleet whose two roles scale on `mtxfleet local-cloud`, behind `mtxfleet balancer`.

It is the fleet of the tutorial in docs/operate/local-cloud.md, with the default scaling policies. They know the
short boot time, and have no CPU limit because all nodes share this machine.
"""

import contextlib
import os
import re
import secrets
import signal
import subprocess
from pathlib import Path

from tests.lab.programs import MEDIAMTX
from tests.lab.waiting import wait_for
from tests.lab.web import request

TUTORIAL = Path(__file__).parents[2] / "docs/ref"
CLUSTER, TOKEN, WORKER_TOKEN = "laptop", "a-token-that-is-long-enough", "another-token-for-the-workers"
BOOT_TIME = "10s"
# Each role's initial size, and the last bytes of its addresses.
GROUPS = {"ingestion": (1, range(11, 22)), "distribution": (2, range(31, 52))}


def with_values(text, **values):
    for key, value in values.items():
        text, count = re.subn(rf"^{key} = .*", f"{key} = {value!r}", text, flags=re.MULTILINE)
        assert count, key
    return text


class Cloud:
    def __init__(self, case, node_keys=""):
        """`node_keys` are added to the section [node] of every agent."""
        self.node_keys = node_keys
        self.case, self.address = case, f"{case.network}.1"
        self.agent = f"http://{case.network}.11:8780"
        (case.directory / "key").write_text(secrets.token_hex(32))
        (case.directory / "worker.token").write_text(WORKER_TOKEN)
        head = f'listen = "{self.address}:8770"\ndir = "{case.directory}/cloud"\n'
        (case.directory / "cloud.toml").write_text(head + "".join(map(self.group, GROUPS)))

        case.spawn("redis-server", "--bind", self.address, "--save", "", "--protected-mode", "no")
        self.start("local-cloud", "--config", "cloud.toml")
        wait_for("the first nodes", lambda: all(len(self.loads(role)) >= GROUPS[role][0] for role in GROUPS))
        case.addCleanup(self.stop_proxies)
        ports = {"ingestion": 8554, "distribution": 8554, "hls": 8888, "agents": 8780}
        self.start(
            "balancer",
            *("--agents", self.agent, "--dir", case.directory / "balancer", "--worker-token-file", "worker.token"),
            *(f"--{name}-bind={self.address}:{port}" for name, port in ports.items()),
        )
        wait_for("the balancer", lambda: request(f"http://{self.address}:8888/")[0])

    def group(self, role):
        """Writes the configuration of the role's agents, and returns its part of the cloud's."""
        network, (size, hosts) = self.case.network, GROUPS[role]
        agent = (TUTORIAL / "local-cloud-agent.toml").read_text().partition("[distribution]")[0]
        agent = re.sub(r"^(expected_pollers|rtsp_readers).*", "", agent, flags=re.MULTILINE)
        agent = with_values(agent, key_file=f"{self.case.directory}/key", seeds=[f"{network}.11:7946"])
        agent = agent.replace("127.0.0.1", self.address).replace("[http]", f'[http]\nworker_token = "{WORKER_TOKEN}"')
        agent = agent.replace("[node]", f"[node]\n{self.node_keys}")
        if role == "distribution":
            agent = agent.replace("[mediamtx]", '[mediamtx]\nhls = "{ip}:8888"')
        policies = "".join(f'[{it}]\ncpu_limit = 0\nassumed_lead = "{BOOT_TIME}"\n' for it in GROUPS)
        (self.case.directory / f"{role}.toml").write_text(agent + policies)

        group = re.search(r"(\[\[group]].*?)\[\[group.slot", (TUTORIAL / "local-cloud.toml").read_text(), re.DOTALL)[1]
        group = with_values(group, role=role, node=role + "-{n}", template=f"{role}.toml", launch_delay=BOOT_TIME)
        group = with_values(group, min=size, max=len(hosts) - 1).replace('["mediamtx"', f'["{MEDIAMTX}"')
        return group + "".join(f'[[group.slot]]\nip = "{network}.{host}"\n' for host in hosts)

    def start(self, *arguments, **options):
        """Starts a command that must get the time to stop its own processes."""
        process = self.case.spawn(self.case.program, *arguments, **options)
        self.case.addCleanup(process.wait, 120)
        self.case.addCleanup(process.terminate)

    def stop_proxies(self):
        """They outlive `mtxfleet balancer`."""
        for command_line in Path("/proc").glob("[0-9]*/cmdline"):
            with contextlib.suppress(OSError):
                if bytes(self.case.directory / "balancer") in command_line.read_bytes():
                    os.kill(int(command_line.parent.name), signal.SIGKILL)

    def mtxfleet(self, *arguments):
        environment = os.environ | {"MTXFLEET_AGENT": self.agent, "MTXFLEET_TOKEN": TOKEN}
        return subprocess.check_output((self.case.program, *arguments), env=environment, text=True, timeout=120)

    def get(self, route):
        status, body = request(f"{self.agent}/v1/{route}", headers={"Authorization": f"Bearer {TOKEN}"})
        return body if status == 200 else {}

    def loads(self, role):
        """Returns the load reports of the role's nodes that are in service."""
        reports = [it.get("load") for it in self.get("fleet").get("members", ()) if it["node"].startswith(role)]
        return [report for report in reports if report and report["state"] == "active"]
