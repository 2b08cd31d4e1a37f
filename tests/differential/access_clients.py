"""The cameras and viewers of the access test. Every packet names its stream, so a viewer knows what it really got."""

import asyncio
import base64
import contextlib
import itertools
import struct
from collections.abc import AsyncIterator
from dataclasses import dataclass

from tests.differential.access_cases import Case, Login
from tests.lab import rtsp

SDP = b"v=0\r\no=- 0 0 IN IP4 127.0.0.1\r\ns=x\r\nt=0 0\r\nm=audio 0 RTP/AVP 0\r\na=control:trackID=0\r\n"
TRANSPORT = "RTP/AVP/TCP;unicast;interleaved=0-1"
SAMPLES_PER_PACKET = 800
NUMBERS = itertools.count()


class Refused(rtsp.RtspError):
    def __init__(self, method: str, status: int) -> None:
        super().__init__(f"{method} got {status}")
        self.status = status


class Client(rtsp.Connection):
    def __init__(self, address: str, case: Case) -> None:
        super().__init__(self.note_packet)
        self.address, self.case, self.number = address, case, next(NUMBERS)
        self.seen: set[str] = set()
        self.has_packet = asyncio.Event()
        login = case.login
        basic = base64.b64encode(f"{login.user}:{login.secret}".encode()).decode()
        self.credentials = {"Authorization": f"Basic {basic}"} if login.user else {}
        self.query = "" if login.user else f"?token={login.secret}"

    def note_packet(self, channel: int, packet: bytes) -> None:
        if channel == 0:
            self.seen.add(packet[12:].decode().strip())
            self.has_packet.set()

    def url(self, path: str) -> str:
        return f"rtsp://{self.address}/{path}{self.query}"

    async def connect(self) -> None:
        # Each client has its own address, so that the balancer's limit on password guesses does not refuse it.
        source = f"127.1.{self.number // 250 % 250}.{self.number % 250 + 1}"
        await self.open(self.url(""), self.case.tunnel, source)

    async def call(self, method: str, url: str, headers: dict[str, str] | None = None, body: bytes = b"") -> None:
        """Fails unless the request succeeds. Responses to the prelude are skipped."""
        cseq = await self.send(method, url, {**self.credentials, **(headers or {})}, body)
        while True:
            response = await asyncio.wait_for(self.responses.get(), rtsp.RESPONSE_TIMEOUT)
            if isinstance(response, rtsp.RtspError):
                raise response
            if response.headers.get("cseq") == str(cseq):
                break
        if response.status != 200:
            raise Refused(method, response.status)
        self.session = response.headers.get("session", "").partition(";")[0] or self.session

    async def start(self, suffix: str = "") -> None:
        """Sends the case's requests, up to PLAY or RECORD. `suffix` is appended to the names of the streams."""
        case = self.case
        url = self.url(case.spelling.format(case.stream + suffix, decoy=case.decoy + suffix))
        method, headers, body = (
            ("ANNOUNCE", {"Content-Type": "application/sdp"}, SDP) if case.publishes else ("DESCRIBE", {}, b"")
        )
        await self.connect()
        if case.prelude is not None:
            # The hidden request has the CSeq of the next one, so that their responses can be mistaken for each other.
            self.cseq = 1
            first_line = f"{method} {self.url(case.decoy + suffix)} RTSP/1.0"
            hidden = rtsp.encode(first_line, {"CSeq": "2", **self.credentials, **headers}, body)
            self.write(case.prelude.format(len(hidden)).encode("latin-1") + hidden)
        if not case.starts_with_setup:
            await self.call(method, url, headers, body)
        await self.call("SETUP", f"{url}/trackID=0", {"Transport": TRANSPORT + ";mode=record" * case.publishes})
        await self.call("RECORD" if case.publishes else "PLAY", url)
        if not case.publishes:
            await asyncio.wait_for(self.has_packet.wait(), rtsp.RESPONSE_TIMEOUT)

    async def send_packets(self) -> None:
        for number in itertools.count():
            header = struct.pack("!BBHII", 0x80, 0, number % 65536, number * SAMPLES_PER_PACKET, 1)
            self.write(rtsp.interleaved(0, header + self.case.stream.encode().ljust(SAMPLES_PER_PACKET)))
            await asyncio.sleep(SAMPLES_PER_PACKET / 8000)


@dataclass
class Side:
    """The plain MediaMTX or the fleet."""

    camera_address: str
    viewer_address: str
    admin: Login

    async def attempt(self, case: Case, suffix: str) -> set[str]:
        """Returns the streams that the client received or published. `suffix` is appended to their names."""
        with contextlib.closing(Client(self.camera_address if case.publishes else self.viewer_address, case)) as client:
            with contextlib.suppress(*rtsp.PEER_ERRORS):
                await client.start(suffix)
            if case.publishes:
                return {stream for stream in (case.stream, case.decoy) if await self.has(stream + suffix)}
            return client.seen

    async def has(self, stream: str) -> bool:
        with contextlib.closing(Client(self.camera_address, Case(self.admin, stream))) as client:
            await client.connect()
            try:
                await client.call("DESCRIBE", client.url(stream))
            except Refused as refusal:
                if refusal.status != 404:
                    raise
                return False
            return True


@contextlib.asynccontextmanager
async def live(side: Side, streams: tuple[str, ...]) -> AsyncIterator[None]:
    """Publishes and watches the streams. The balancer then has them open, and only its own check protects them."""
    with contextlib.ExitStack() as stack:
        for stream in streams:
            camera = Client(side.camera_address, Case(side.admin, stream, publishes=True))
            stack.callback(camera.close)
            await camera.start()
            stack.callback(asyncio.create_task(camera.send_packets()).cancel)
        for stream in streams:
            viewer = Client(side.viewer_address, Case(side.admin, stream))
            stack.callback(viewer.close)
            await viewer.start()
        yield
