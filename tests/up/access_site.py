"""A machine with two subnets and its clients, all in one network namespace, and a survey of who can do what there."""

import base64
import hashlib
import http.server
import ipaddress
import itertools
import json
from concurrent.futures import ThreadPoolExecutor

from tests.lab.case import Case
from tests.lab.foreground import Foreground
from tests.lab.probes import Probe, listening
from tests.lab.programs import FFMPEG, shell
from tests.lab.waiting import wait_for

LOOPBACK, FRONT, BACK = "127.0.0.1", "10.77.0.1", "10.99.0.1"
# Each client's network, and the machine's addresses to which it has a route.
CLIENTS = {
    "local": ("127.0.0.0/8", (LOOPBACK, FRONT, BACK)),
    "front": ("10.77.0.128/25", (FRONT,)),
    "back": ("10.99.0.128/25", (BACK,)),
    "outside": ("10.88.0.0/25", (FRONT,)),
}
USERS = ("any", "anna", "bert")


def login_of(user):
    return "" if user == "any" else f"{user}:{user}-password"


def account(user, actions, ips=()):
    digest = base64.b64encode(hashlib.sha256(f"{user}-password".encode()).digest()).decode()
    permissions = [{"action": action} for action in actions]
    return {"user": user, "pass": "" if user == "any" else f"sha256:{digest}", "ips": ips, "permissions": permissions}


def authentication_server(accounts):
    """Returns a request handler that decides as MediaMTX would with these accounts."""

    class Handler(http.server.BaseHTTPRequestHandler):
        def do_POST(self):
            call = json.loads(self.rfile.read(int(self.headers["Content-Length"])))
            is_allowed = any(
                entry["user"] in ("any", call["user"])
                and {"action": call["action"]} in entry["permissions"]
                and ipaddress.ip_address(call["ip"]) in ipaddress.ip_network(network)
                for entry in accounts
                for network in entry["ips"] or ["0.0.0.0/0"]
            )
            self.send_response(200 if is_allowed else 401)
            self.end_headers()

        def log_message(self, *_):
            pass

    return Handler


def survey(offers):
    """Returns the ports at which each client, user and action is admitted."""
    sockets, numbers, attempts = listening(), itertools.count(), []
    with ThreadPoolExecutor(150) as pool:
        for client, user, (ports, action, probe, *arguments) in itertools.product(CLIENTS, USERS, offers):
            network, hosts = CLIENTS[client]
            for port in ports:
                if host := next((host for host in hosts if {(host, port), ("", port)} & sockets), None):
                    # Different addresses avoid the delays after refused passwords.
                    source = ipaddress.ip_network(network)[1 if user == "any" else 2 + next(numbers) % 120]
                    result = pool.submit(probe, Probe(str(source), host, port, login_of(user)), *arguments)
                    attempts.append(((client, user, action), port, result))

    admitted = {}
    for key, port, result in attempts:
        if result.result():
            admitted.setdefault(key, set()).add(port)
    return admitted


class Site(Case):
    def setUp(self):
        super().setUp()
        shell("mount -t sysfs sysfs /sys; ip link set lo up; ip link add eth0 up type bridge")
        self.addCleanup(shell, "ip link delete eth0; umount /sys")
        shell(f"ip address add {FRONT}/24 dev eth0; ip address add {BACK}/24 dev eth0")
        # With a local route, a probe can use a client's address although no interface has it.
        for network, (host,) in (CLIENTS[client] for client in ("front", "back", "outside")):
            shell(f"ip route replace local {network} dev lo src {host}")
        self.machine = Foreground(self, 1)
        self.machine.address = FRONT

    def paths(self):
        """Starts a camera, and returns the paths of a server that records it."""
        address = f"{self.network}.200:5540"
        server = self.mediamtx("camera", rtspAddress=address)
        camera = ("-re", "-f", "lavfi", "-i", "testsrc2=size=160x90:rate=5", "-c:v", "libx264", "-preset", "ultrafast")
        url = f"rtsp://{address}/camera"
        self.spawn(*FFMPEG, *camera, "-g", "5", "-f", "rtsp", "-rtsp_transport", "tcp", url)
        wait_for("the camera", lambda: "is publishing" in server.output())
        return {"cam": {"source": url, "rtspTransport": "tcp", "record": True}, "all_others": {}}

    def migrate(self, file, *options):
        self.machine.up(file, *options)
        wait_for("the camera in the fleet", lambda: self.machine.owner("cam"))
        return self.machine.process.output()

    def write(self, **settings):
        file = self.directory / "mediamtx.yml"
        file.write_text(json.dumps({"moq": False, **settings}, indent=1))
        return file
