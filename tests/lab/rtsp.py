"""RTSP over TCP for the generated cameras and clients: messages, interleaved packets and HTTP tunnels."""

import asyncio
import base64
import secrets
import struct
from collections.abc import Callable
from dataclasses import dataclass
from urllib.parse import urlsplit

RESPONSE_TIMEOUT = 15


class RtspError(Exception):
    """The peer refused a request, did not answer it, or violated the protocol."""


# Everything that a misbehaving peer can cause. TimeoutError is an OSError.
PEER_ERRORS = (RtspError, OSError, EOFError, ValueError, asyncio.LimitOverrunError)


@dataclass
class Message:
    first_line: list[str]
    headers: dict[str, str]
    """The keys are in lower case."""
    body: bytes

    @property
    def status(self) -> int:
        return int(self.first_line[1])


def encode(first_line: str, headers: dict[str, str], body: bytes = b"") -> bytes:
    if body:
        headers = {**headers, "Content-Length": str(len(body))}
    lines = [first_line, *(f"{name}: {value}" for name, value in headers.items()), "", ""]
    return "\r\n".join(lines).encode() + body


def interleaved(channel: int, packet: bytes) -> bytes:
    return struct.pack("!cBH", b"$", channel, len(packet)) + packet


def rtp_channel(transport: str) -> int:
    return int(transport.partition("interleaved=")[2].partition("-")[0])


def track_url(base: str, control: str) -> str:
    return control if "://" in control else f"{base.removesuffix('/')}/{control}"


async def read(reader: asyncio.StreamReader) -> Message | tuple[int, bytes]:
    """Returns the next message, or the channel and content of the next interleaved packet."""
    start = await reader.readexactly(4)
    if start.startswith(b"$"):
        return start[1], await reader.readexactly(int.from_bytes(start[2:], "big"))
    first_line, *lines = (start + await reader.readuntil(b"\r\n\r\n")).decode().strip().split("\r\n")
    headers = {name.lower(): value.strip() for name, _, value in (line.partition(":") for line in lines)}
    return Message(first_line.split(" ", 2), headers, await reader.readexactly(int(headers.get("content-length", 0))))


class Connection:
    """A client connection. A background task matches responses to requests and passes packets to `on_packet`."""

    def __init__(self, on_packet: Callable[[int, bytes], None], request_form: str = "usual") -> None:
        self.on_packet = on_packet
        self.request_form = request_form
        self.session: str | None = None
        self.authorization: dict[str, str] = {}
        self.cseq = 0
        self.tunnel = False
        self.writers: list[asyncio.StreamWriter] = []
        self.responses: asyncio.Queue[Message | RtspError] = asyncio.Queue()
        self.receiver: asyncio.Task | None = None

    async def open(self, url: str, tunnel: bool = False, source: str | None = "127.0.0.1") -> None:
        parts, local = urlsplit(url), source and (source, 0)
        async with asyncio.timeout(RESPONSE_TIMEOUT):
            reader, writer = await asyncio.open_connection(parts.hostname, parts.port, local_addr=local)
            self.writers.append(writer)
            if tunnel:
                target = url.partition(parts.netloc)[2]
                headers = {"Host": parts.netloc, "x-sessioncookie": secrets.token_hex(11)}
                content_type = "application/x-rtsp-tunnelled"
                writer.write(encode(f"GET {target} HTTP/1.0", {**headers, "Accept": content_type}))
                if b" 200 " not in (response := await reader.readuntil(b"\r\n\r\n")):
                    raise RtspError(f"the HTTP tunnel was refused: {response!r}")
                _, writer = await asyncio.open_connection(parts.hostname, parts.port, local_addr=local)
                self.writers.append(writer)
                headers |= {"Content-Type": content_type, "Content-Length": "32767"}
                writer.write(encode(f"POST {target} HTTP/1.0", headers))
        self.tunnel = tunnel
        self.receiver = asyncio.create_task(self.receive(reader))

    async def log_in(self, url: str, within: float) -> str:
        """Connects, and uses the URL's credentials for all requests. Returns the URL without them."""
        parts = urlsplit(url)
        login, _, address = parts.netloc.rpartition("@")
        if login:
            self.authorization = {"Authorization": f"Basic {base64.b64encode(login.encode()).decode()}"}
        await asyncio.wait_for(self.open(url, source=None), within)
        return parts._replace(netloc=address).geturl()

    async def receive(self, reader: asyncio.StreamReader) -> None:
        try:
            while True:
                item = await read(reader)
                if isinstance(item, Message):
                    self.responses.put_nowait(item)
                else:
                    self.on_packet(*item)
        except PEER_ERRORS as error:
            self.responses.put_nowait(RtspError(f"the connection ended ({type(error).__name__})"))

    def write(self, data: bytes) -> None:
        if not self.writers[-1].is_closing():
            self.writers[-1].write(base64.b64encode(data) if self.tunnel else data)

    async def send(self, method: str, url: str, headers: dict[str, str] | None = None, body: bytes = b"") -> int:
        """Sends a request and returns its CSeq."""
        self.cseq += 1
        headers = {"CSeq": str(self.cseq), **self.authorization, **(headers or {})}
        if self.session:
            headers["Session"] = self.session
        if self.request_form == "lower-case":
            headers = {name.lower(): value for name, value in headers.items()}
        elif self.request_form == "extra-headers":
            headers = {"User-Agent": "Recorder/1.0 (a; b)", "X-Padding": "x" * 1500, **headers, "Content-Length": "0"}
        request = encode(f"{method} {url} RTSP/1.0", headers, body)
        if self.request_form == "split":
            self.write(request[:3])
            await asyncio.sleep(0.05)
            request = request[3:]
        self.write(request)
        return self.cseq

    async def response(self, method: str, cseq: int, status: int = 200) -> Message:
        try:
            response = await asyncio.wait_for(self.responses.get(), RESPONSE_TIMEOUT)
        except TimeoutError:
            raise RtspError(f"{method} got no response within {RESPONSE_TIMEOUT} s") from None
        if isinstance(response, RtspError):
            raise RtspError(f"{method}: {response}")
        if response.status != status:
            raise RtspError(f"{method} got {' '.join(response.first_line[1:])} instead of {status}")
        if response.headers.get("cseq") != str(cseq):
            raise RtspError(f"{method} got CSeq {response.headers.get('cseq')} instead of {cseq}")
        if method == "SETUP" and status == 200:
            self.session = response.headers.get("session", "").partition(";")[0]
        return response

    async def request(
        self, method: str, url: str, headers: dict[str, str] | None = None, body: bytes = b"", status: int = 200
    ) -> Message:
        return await self.response(method, await self.send(method, url, headers, body), status)

    async def stay_open(self, seconds: float) -> None:
        """Waits, and fails as soon as the peer closes the connection or sends an unexpected message."""
        try:
            item = await asyncio.wait_for(self.responses.get(), seconds)
        except TimeoutError:
            return
        raise item if isinstance(item, RtspError) else RtspError(f"unexpected message: {item.first_line}")

    def close(self) -> None:
        if self.receiver:
            self.receiver.cancel()
        for writer in self.writers:
            writer.transport.abort()
