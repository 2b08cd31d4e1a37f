"""A generated RTSP client, which records the responses and packets that it receives."""

import struct
import time
from collections import defaultdict
from typing import NamedTuple

from tests.lab import rtsp
from tests.lab.pairs import ClientSpec

KEEPALIVE_INTERVAL = 3
ACCEPT_SDP = {"Accept": "application/sdp"}
EMPTY_RECEIVER_REPORT = struct.pack("!BBHI", 0x80, 201, 1, 1)


class Received(NamedTuple):
    time: float
    data: bytes


class Client:
    def __init__(self, spec: ClientSpec, url: str) -> None:
        self.spec, self.url = spec, url + spec.query
        self.connection = rtsp.Connection(self.record, spec.request_form)
        self.playing = False
        self.base = self.url
        self.sdp: list[str] = []
        self.play_responses: list[rtsp.Message] = []
        # The RTP channel for each track index.
        self.channels: dict[int, int] = {}
        self.received: dict[int, list[Received]] = defaultdict(list)

    def record(self, channel: int, packet: bytes) -> None:
        self.received[channel].append(Received(time.monotonic(), packet))

    def rtp(self, track: int) -> list[Received]:
        return self.received[self.channels[track]]

    def rtcp(self, track: int) -> list[Received]:
        return self.received[self.channels[track] + 1]

    async def watch(self) -> None:
        """Plays until the task is cancelled. Raises an error if the server refuses or disconnects the client."""
        try:
            await self.connection.open(self.url, self.spec.tunnel)
            await self.describe()
            await self.set_up()
            await self.play()
            self.playing = True
            while True:
                await self.connection.stay_open(KEEPALIVE_INTERVAL)
                if self.spec.keepalive == "receiver-report":
                    self.connection.write(rtsp.interleaved(min(self.channels.values()) + 1, EMPTY_RECEIVER_REPORT))
                else:
                    await self.connection.request(self.spec.keepalive, self.base)
        finally:
            self.connection.close()

    async def describe(self) -> None:
        connection, opening = self.connection, self.spec.opening
        if opening == "pipelined":
            first = await connection.send("OPTIONS", self.url)
            second = await connection.send("DESCRIBE", self.url, ACCEPT_SDP)
            await connection.response("OPTIONS", first)
            response = await connection.response("DESCRIBE", second)
        else:
            if opening == "describe-twice":
                await connection.request("DESCRIBE", self.url, ACCEPT_SDP)
            elif opening != "describe":
                await connection.request("OPTIONS", "*" if opening == "options-star" else self.url)
            response = await connection.request("DESCRIBE", self.url, ACCEPT_SDP)
        self.base = response.headers.get("content-base", self.url)
        self.sdp = response.body.decode().splitlines()
        if opening == "reconnect":
            connection.close()
            self.connection = rtsp.Connection(self.record, self.spec.request_form)
            await self.connection.open(self.url, self.spec.tunnel)

    async def set_up(self) -> None:
        sections = "\n".join(self.sdp).split("\nm=")[1:]
        urls = [rtsp.track_url(self.base, text.partition("a=control:")[2].partition("\n")[0]) for text in sections]
        if not urls:
            raise rtsp.RtspError("the SDP has no tracks")
        tracks = list(enumerate(urls))
        chosen = {"all": tracks, "reversed": tracks[::-1], "first": tracks[:1], "last": tracks[-1:]}[self.spec.tracks]
        if self.spec.tries_udp:
            udp = {"Transport": "RTP/AVP;unicast;client_port=5000-5001"}
            await self.connection.request("SETUP", chosen[0][1], udp, status=461)
        for position, (index, url) in enumerate(chosen):
            transport = "RTP/AVP/TCP;unicast"
            if self.spec.channels != "server-chooses":
                channel = 2 * position + (100 if self.spec.channels == "high" else 0)
                transport += f";interleaved={channel}-{channel + 1}"
            response = await self.connection.request("SETUP", url, {"Transport": transport})
            self.channels[index] = rtsp.rtp_channel(response.headers.get("transport", ""))

    async def play(self) -> None:
        headers = {"Range": self.spec.play_range} if self.spec.play_range else {}
        self.play_responses.append(await self.connection.request("PLAY", self.base, headers))
        if self.spec.play == "once":
            return
        await self.connection.stay_open(1)
        if self.spec.play == "pause-and-resume":
            await self.connection.request("PAUSE", self.base)
            await self.connection.stay_open(1)
            # Each server pauses at a different packet, so only packets after the pause can be compared.
            self.received.clear()
        self.play_responses.append(await self.connection.request("PLAY", self.base, headers))
