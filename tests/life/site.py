"""The real side of a run: the network, the machines, their cameras and viewers, and the operator's terminal."""

import collections
import contextlib
import itertools
import json
import os
import re
import shlex
import time

from tests.lab import segments
from tests.lab.case import Case
from tests.lab.network import MASK, SUBNET, switch
from tests.lab.numbered import RATE, Camera, Viewer, harm
from tests.lab.programs import shell
from tests.lab.waiting import wait_for
from tests.life import bucket
from tests.life.model import DAY, HOUR, SERVING, Model, Recording

FLOATING, ROUTER = f"{SUBNET}100", f"{SUBNET}254"
CLIENT_NETWORKS = {"inside": f"{SUBNET}128/26", "outside": "10.88.0.0/24"}
PULLED, PUBLISHED = "cam", "door"
# A source's frame numbers start at its index times this number, so each frame identifies its source.
SOURCES, FRAMES_PER_SOURCE = (PULLED, PUBLISHED, "a", "b"), 10**6
AGES = (3 * HOUR, 2 * DAY, 20 * DAY)

# Makes an HTTP request on a machine, which has bash but may have no curl.
HTTP_CLIENT = "exec 3<>/dev/tcp/$0/8780 && cat >&3 && cat <&3"


class Violation(Exception):
    def __init__(self, rule, *complaints):
        super().__init__("\n".join(complaints))
        self.rule = rule


def source_url(source):
    return f"rtsp://{ROUTER}:8554/{source}"


class Site(Case):
    subnet, mask = SUBNET, MASK

    def __init__(self, new_machine, release, say):
        super().__init__()
        self.new_machine, self.release, self.say = new_machine, release, say
        self.model, self.machines, self.cameras, self.viewers = Model(), {}, {}, {}
        self.publishing_since = None
        # Each aged recording gets its own time, because a clip shows only one of two that overlap.
        self.aged_times = itertools.count(int(time.time()) - 100, -100)

    def setUp(self):
        super().setUp()
        self.enterContext(switch())
        # With a local route, a probe can use a client's address although no interface has it.
        for network in CLIENT_NETWORKS.values():
            shell(f"ip route replace local {network} dev lo")
        self.addCleanup(shell, "nft flush ruleset")
        self.bucket = bucket.handler(lambda: "archive" in self.model.outages)
        self.segment, self.began = segments.encode(), time.monotonic()
        self.mediamtx(ROUTER, readTimeout="60s")
        for source in set(SOURCES) - {PUBLISHED}:
            self.start_camera(source)

    def provide(self, name):
        """Returns a machine on which mtxfleet is installed but has never run."""
        if name in self.machines:
            self.machines[name].wipe()
        else:
            self.machines[name] = self.new_machine(self, int(name[1:]))
            self.addCleanup(self.machines[name].dismantle)
        return self.machines[name]

    def client_url(self, user, stream, address=FLOATING):
        return f"rtsp://{self.model.login(user)}@{address}:8554/{stream}"

    def start_camera(self, source):
        url = self.client_url("camera", source) if source == PUBLISHED else source_url(source)
        began = self.began - SOURCES.index(source) * FRAMES_PER_SOURCE / RATE
        self.cameras[source] = Camera(self, url, frame_bytes=200, began=began)

    def connect_clients(self):
        """Replaces the clients of the floating address, as their own timeouts would after its machine has failed."""
        for client in filter(None, (*self.viewers.values(), self.cameras.get(PUBLISHED))):
            client.stop()
        if PUBLISHED not in self.model.outages:
            self.start_camera(PUBLISHED)
            self.publishing_since = self.publishing_since or time.monotonic()
        streams = {PULLED, PUBLISHED} - self.model.outages
        self.viewers = {stream: Viewer(self, self.client_url("viewer", stream)) for stream in streams}

    def harm(self):
        return collections.Counter(harm([self.cameras[PUBLISHED]], list(self.viewers.values())))

    def holders(self):
        return [name for name in self.model.reachable() if self.machines[name].link.has(FLOATING)]

    def plant_recordings(self, name, directory):
        """Gives a machine the recordings that it would have after some weeks."""
        machine = self.machines[name]
        for stream in PULLED, PUBLISHED:
            for age in filter(self.model.keeps, AGES):
                start, content = next(self.aged_times) - age, b"aged%08d" % next(self.numbers)
                # The encoder names itself in the first frame.
                video = self.segment.replace(b"x264 - core ", content)
                (file,) = segments.write(machine.outside(directory) / stream, video, start, range(1))
                os.utime(file, (start + segments.SECONDS,) * 2)
                self.model.recordings.append(Recording(stream, start, content, {name}, new_since=time.time()))
        machine.run(f"mkdir -p {directory} && chown -R --from=root --reference={machine.disk} {directory}")

    def write(self, name, file, text):
        """Writes a file on a machine, and returns its path there."""
        machine = self.machines[name]
        machine.outside(machine.disk / file).write_text(text)
        return machine.disk / file

    def ask(self, name, *arguments, stdin=None):
        """Runs mtxfleet without showing it in the transcript."""
        machine = self.machines[name]
        return machine.execute(machine.program, *arguments, stdin=stdin)

    def command(self, name, *arguments, stdin=None):
        """Runs a valid command of the operator. Returns its output if it was acknowledged, and otherwise False."""
        self.show(name, "mtxfleet", *arguments)
        done = self.ask(name, *arguments, stdin=stdin)
        return self.judge(done.returncode == 0, done.stdout + done.stderr) and f"{done.stdout}\n"

    def up(self, name, *arguments):
        self.show(name, "mtxfleet", "up", "--yes", *arguments)
        status, output = self.machines[name].set_up(*arguments)
        if status:
            raise Violation(6, f"`mtxfleet up` failed: {output}")

    def call_api(self, name, method, path, body=None):
        """Writes through the control API, and returns whether that was acknowledged."""
        machine, body = self.machines[name], json.dumps(body) if body else ""
        self.show(name, "curl", "-X", method, f"http://{machine.address}:8780{path}", *("-d", body) * bool(body))
        token = machine.outside(machine.files / "http.token").read_text().split()[0]
        head = f"{method} {path} HTTP/1.0\r\nHost: {machine.address}\r\nAuthorization: Bearer {token}\r\n"
        message = f"{head}Content-Length: {len(body)}\r\n\r\n{body}"
        response = machine.execute("bash", "-c", HTTP_CLIENT, machine.address, stdin=message).stdout
        return self.judge(response.split()[1:2] == ["200"], response.partition("\n\n")[2])

    def judge(self, is_acknowledged, output):
        if not is_acknowledged:
            if not self.model.faults():
                raise Violation(6, f"a sound fleet refused a valid command: {output}")
            self.say(f"refused: {output.strip()}")
        return is_acknowledged

    def show(self, name, *command):
        self.say(f"{name}$ {shlex.join(map(str, command)).replace(f'{self.machines[name].disk}/', '')}")

    def health(self, name):
        """Returns the exit status of the health check, and the problems that make it fail."""
        done = self.ask(name, "status", "--check", "--json")
        failure = {"problem": "no_status", "severity": "critical", "concerns": [done.stderr], "helps": ""}
        problems = json.loads(done.stdout)["problems"] if done.stdout else [failure]
        return done.returncode, [problem for problem in problems if problem["severity"] != "note"]

    def settle(self):
        """Gives the fleet time to notice which machines serve. If it does not, the rules say what is wrong."""

        def agrees(name):
            active = re.findall(r"(?m)^(m\d) +all +active +v1", self.ask(name, "status").stdout)
            return set(self.model.having(SERVING)) <= set(active) <= set(self.model.serving())

        with contextlib.suppress(TimeoutError):
            wait_for("the fleet to settle", lambda: all(map(agrees, self.model.reachable())), 40, every=0.5)
