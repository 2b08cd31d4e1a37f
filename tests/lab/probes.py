"""Tries one action at one port, from a chosen address. Each probe returns whether the client was admitted."""

import base64
import contextlib
import http.client
import itertools
import socket
import ssl
import struct
from dataclasses import dataclass
from urllib.parse import urljoin

from tests.lab.programs import shell
from tests.lab.rtsp import encode
from tests.lab.waiting import wait_for

TIMEOUT = 30
NUMBERS = itertools.count(1)
SDP = "v=0\r\no=- 0 0 IN IP4 127.0.0.1\r\ns=x\r\nt=0 0\r\nm=audio 0 RTP/AVP 0\r\na=control:trackID=0\r\n"


@dataclass(frozen=True)
class Probe:
    source: str
    host: str
    port: int
    login: str = ""
    https: bool = False

    def connect(self, tls=False):
        link = socket.create_connection((self.host, self.port), TIMEOUT, (self.source, 0))
        if not tls:
            return link
        context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
        context.check_hostname, context.verify_mode = False, ssl.CERT_NONE
        return context.wrap_socket(link)

    def headers(self):
        return {"Authorization": f"Basic {base64.b64encode(self.login.encode()).decode()}"} if self.login else {}

    def status(self, path, method="GET", body=None):
        # A server must not believe the address that a client claims.
        headers = {**self.headers(), "Content-Type": "application/sdp", "X-Forwarded-For": "127.0.0.1"}
        with contextlib.closing(http.client.HTTPConnection(self.host, self.port)) as link:
            link.sock = self.connect(self.https)
            link.request(method, path, body, headers)
            response = link.getresponse()
        return self.status(urljoin(path, response.headers["Location"])) if response.status == 302 else response.status

    def decide(self, status):
        """Calls `status` until the server decides. A busy fleet answers 503, which is not a refusal."""
        (found,) = wait_for(f"a decision on {self}", lambda: {status()} - {503})
        assert found in (200, 204, 400, 401, 403, 404), f"{self} got status {found}"
        # A server authenticates a client before it looks for the stream or recording.
        # A distribution node answers 400 to a publisher, because its paths have a source.
        return found not in (400, 401, 403)

    def get(self, path):
        return self.decide(lambda: self.status(path))

    def webrtc(self, action):
        """Asking for the ICE servers needs the same permission as a session."""
        path = f"/{stream_for(action)}/{'whip' if action == 'publish' else 'whep'}"
        return self.decide(lambda: self.status(path, "OPTIONS"))

    def rtsp(self, action, scheme="rtsp"):
        return self.decide(lambda: self.rtsp_status(action, scheme))

    def rtsp_status(self, action, scheme):
        method, body = ("ANNOUNCE", SDP) if action == "publish" else ("DESCRIBE", "")
        headers = {"CSeq": 1, "Content-Type": "application/sdp", **self.headers()}
        line = f"{method} {scheme}://{self.host}:{self.port}/{stream_for(action)} RTSP/1.0"
        with self.connect(scheme == "rtsps") as link:
            link.sendall(encode(line, headers, body.encode()))
            if not (start := link.recv(12)):
                raise ConnectionError(f"{self} got no RTSP response")
            return int(start.split()[1])

    def rtmp(self):
        """Plays the camera."""
        query = "?user={}&pass={}".format(*self.login.split(":")) if self.login else ""
        commands = [
            (0, ["connect", 1, {"app": "", "tcUrl": f"rtmp://{self.host}:{self.port}/"}]),
            (0, ["createStream", 2, None]),
            (1, ["play", 3, None, f"cam{query}"]),
        ]
        with self.connect() as link, link.makefile("rb") as reader, contextlib.suppress(ConnectionError):
            link.sendall(b"\3" + bytes(1536))
            link.sendall(reader.read(3073)[1:1537])
            for stream, values in commands:
                body = b"".join(map(amf, values))
                link.sendall(b"\3\0\0\0" + len(body).to_bytes(3, "big") + struct.pack("<BI", 20, stream) + body)
                # Like a player, wait for the result of each command that has one.
                response = b""
                while not stream and b"_result" not in response and (more := reader.read1()):
                    response += more
            # The responses to the commands are shorter than this.
            return len(reader.read(3000)) == 3000
        return False

    def srt(self, action):
        text = f"{action}:{stream_for(action)}:{self.login}".encode()
        words = [text[at : at + 4].ljust(4, b"\0")[::-1] for at in range(0, len(text), 4)]
        options = struct.pack("!HHIIHH", 1, 3, 0x10405, 0x3F, 120, 120) + struct.pack("!HH", 5, len(words))
        caller = next(NUMBERS)

        def exchange(version, flags, kind, cookie=bytes(4), extensions=b""):
            fields = struct.pack("!IIIIIiI4s16x", version, flags, 7, 1500, 25600, kind, caller, cookie)
            for _ in range(TIMEOUT):
                link.send(b"\x80" + bytes(15) + fields + extensions)
                with contextlib.suppress(TimeoutError):
                    reply = link.recv(1500)
                    if reply.startswith(b"\x80\0") and (reply[36:40] == b"\0\0\0\1") == (kind == 1):
                        return reply
            raise TimeoutError(f"{self} got no SRT response")

        with socket.socket(type=socket.SOCK_DGRAM) as link:
            link.bind((self.source, 0))
            link.connect((self.host, self.port))
            link.settimeout(1)
            cookie = exchange(4, 2, 1)[44:48]
            return exchange(5, 5, -1, cookie, options + b"".join(words))[36:40] == b"\xff" * 4


def stream_for(action):
    return f"new{next(NUMBERS)}" if action == "publish" else "cam"


def amf(value):
    match value:
        case str():
            return struct.pack("!BH", 2, len(value)) + value.encode()
        case int():
            return struct.pack("!Bd", 0, value)
        case dict():
            return b"\3" + b"".join(amf(key)[1:] + amf(item) for key, item in value.items()) + b"\0\0\x09"
    return b"\5"


# The ports of MediaMTX and of a fleet, with an action that they offer and the probe for it.
OFFERS = [
    ((8554, 18554, 19554), "read", Probe.rtsp, "read"),
    ((8554, 18554, 19554), "publish", Probe.rtsp, "publish"),
    ((18322, 19322), "read", Probe.rtsp, "read", "rtsps"),
    ((18322, 19322), "publish", Probe.rtsp, "publish", "rtsps"),
    ((1935, 11935, 12935), "read", Probe.rtmp),
    ((8888, 18888), "read", Probe.get, "/cam/"),
    ((8889, 18889, 19889), "read", Probe.webrtc, "read"),
    ((8889, 18889, 19889), "publish", Probe.webrtc, "publish"),
    ((8890, 18890, 19890), "read", Probe.srt, "read"),
    ((8890, 18890), "publish", Probe.srt, "publish"),
    ((9996, 19996), "playback", Probe.get, "/list?path=cam"),
    ((8780, 9780), "playback", Probe.get, "/v1/recordings/cam"),
    ((9997, 19997, 20997, 8780, 9780), "api", Probe.get, "/v3/config/paths/list"),
    ((9998, 19998, 20998), "metrics", Probe.get, "/metrics"),
]
CAMERA_PAGES = ((8888, 8889, 8780), "playback", Probe.get, "/mtxfleet/cameras/recordings/cam")


def listening(run=shell):
    """Returns the host and port of every server socket. The host of a wildcard socket is empty."""
    addresses = (line.split()[4].rsplit(":", 1) for line in run("ss -Hltun").splitlines())
    return {("" if host in ("*", "0.0.0.0", "[::]") else host, int(port)) for host, port in addresses}
