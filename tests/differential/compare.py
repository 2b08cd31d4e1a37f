"""Compares what one client received from plain MediaMTX with what an identical client received from the fleet.

The fleet may change control URLs, the SSRC and the offsets of sequence numbers and timestamps, and it may start at a
different packet. From the first packet that both clients received, everything else must be equal.
"""

import struct
from collections import Counter
from collections.abc import Iterator
from dataclasses import dataclass, field, replace
from itertools import pairwise

from tests.differential.client import Client, Received
from tests.lab.pairs import CameraSpec
from tests.lab.video import FU_A, H265_AP, H265_FU, STAP_A, START_CODE

# Shorter payloads, such as the last fragment of a frame, can be equal by chance.
MIN_UNIQUE_BYTES = 16
SENDER_REPORT = 200
# The number of sequence numbers that a node's relay skips when video is missing at a change of the ingestion node.
OWNER_CHANGE_SKIP = 1009


@dataclass
class Timeline:
    """The phases of one batch of pairs, in `time.monotonic()` seconds."""

    phases: list[tuple[float, str]] = field(default_factory=list)
    drains_start: float = 0
    end: float = 0

    def describe(self, moment: float) -> str:
        start, name = max((phase for phase in self.phases if phase[0] <= moment), default=self.phases[0])
        return f"{moment - start:.1f} s after {name}"


@dataclass(frozen=True)
class Packet:
    time: float
    sequence: int
    timestamp: int
    ssrc: int
    header: bytes
    """The flags, marker, payload type, CSRC list and header extension."""
    payload: bytes


def parse(received: Received) -> Packet:
    data = received.data
    start = 12 + 4 * (data[0] & 0x0F)
    if data[0] & 0x10:
        start += 4 + 4 * int.from_bytes(data[start + 2 : start + 4], "big")
    end = len(data) - (data[-1] if data[0] & 0x20 else 0)
    return Packet(received.time, *struct.unpack_from("!HII", data, 2), data[:2] + data[12:start], data[start:end])


def nal_units(packets: list[Packet], h264: bool) -> Iterator[Packet]:
    """Yields one item per complete NAL unit, for video whose packet boundaries each MediaMTX chooses for itself."""
    header_size = 1 if h264 else 2
    fragments: list[bytes] = []
    previous_sequence = 0
    messages: set[tuple[int, bytes]] = set()
    for packet in packets:
        payload, units = packet.payload, []
        nal_type = payload[0] & 0x1F if h264 else payload[0] >> 1
        if nal_type == (FU_A if h264 else H265_FU):
            flags, body = payload[header_size], payload[header_size + 1 :]
            if flags & 0x80:
                header = [payload[0] & 0xE0 | flags & 0x1F] if h264 else [(flags & 0x3F) << 1, payload[1]]
                fragments = [bytes(header), body]
            elif fragments and (packet.sequence - previous_sequence) % 2**16 == 1:
                fragments.append(body)
            else:
                fragments = []
            if flags & 0x40 and fragments:
                units, fragments = [b"".join(fragments)], []
        elif nal_type == (STAP_A if h264 else H265_AP):
            rest = payload[header_size:]
            while rest:
                end = 2 + int.from_bytes(rest[:2], "big")
                units.append(rest[2:end])
                rest = rest[end:]
        else:
            units = [payload]
        previous_sequence = packet.sequence
        for unit in (part for joined in units for part in joined.split(START_CODE) if part):
            # A MediaMTX that starts to packetize in the middle of a frame sends that frame's SEI messages twice.
            if (unit[0] & 0x1F == 6) if h264 else (unit[0] >> 1 == 39):
                if (packet.timestamp, unit) in messages:
                    continue
                messages.add((packet.timestamp, unit))
            # MediaMTX removes delimiters and inserts parameter sets when it packetizes.
            if (unit[0] & 0x1F not in (7, 8, 9)) if h264 else (unit[0] >> 1 not in (32, 33, 34, 35)):
                yield replace(packet, sequence=0, header=bytes([packet.header[1] & 0x7F]), payload=unit)


def differences(spec: CameraSpec, plain: Client, fleet: Client, timeline: Timeline) -> Iterator[str]:
    expected, actual = (
        [line for line in client.sdp if not line.startswith(("o=", "a=control:"))] for client in (plain, fleet)
    )
    if expected != actual:
        missing, added = [x for x in expected if x not in actual], [x for x in actual if x not in expected]
        yield f"the SDP lacks {missing} and adds {added}" if missing or added else "the SDP is in a different order"
    if plain.base.removeprefix(plain.url) != fleet.base.removeprefix(fleet.url):
        yield f"Content-Base is {fleet.base} for {fleet.url}, but MediaMTX sends {plain.base} for {plain.url}"
    if plain.channels != fleet.channels:
        yield f"the tracks use the channels {fleet.channels} instead of {plain.channels}"
        return
    for number, (wanted, got) in enumerate(zip(plain.play_responses, fleet.play_responses), 1):
        if "rtp-info" in wanted.headers and "rtp-info" not in got.headers:
            yield f"the response to PLAY number {number} has no RTP-Info"
    media = [line[2:].split()[0] for line in plain.sdp if line.startswith("m=")]
    for track in plain.channels:
        wanted, got = ([parse(packet) for packet in client.rtp(track)] for client in (plain, fleet))
        found = list(report_differences(plain.rtcp(track), fleet.rtcp(track), got))
        if media[track] == "video" and spec.repacketized:
            wanted, got = (list(nal_units(packets, spec.video == "h264")) for packets in (wanted, got))
            found += packet_differences(wanted, got, "NAL units", timeline)
        else:
            found += packet_differences(wanted, got, "packets", timeline)
        yield from (f"track {track} ({media[track]}): {difference}" for difference in found)


def report_differences(wanted: list[Received], got: list[Received], packets: list[Packet]) -> Iterator[str]:
    wanted, got = ([report for report in reports if report.data[1] == SENDER_REPORT] for reports in (wanted, got))
    # Reports are sent every 10 s, so a single one can be missed by chance.
    if len(wanted) > 1 and not got:
        yield f"no sender report arrived, but MediaMTX sent {len(wanted)}"
    if packets and any(int.from_bytes(report.data[4:8], "big") != packets[0].ssrc for report in got):
        yield "a sender report has a different SSRC than the packets"


def packet_differences(wanted: list[Packet], got: list[Packet], noun: str, timeline: Timeline) -> Iterator[str]:
    counts = Counter(packet.payload for packet in wanted)
    anchors = [
        index
        for index, packet in enumerate(wanted)
        if packet.time <= timeline.end and counts[packet.payload] == 1 and len(packet.payload) >= MIN_UNIQUE_BYTES
    ]
    if not anchors:
        return
    positions = {packet.payload: index for index, packet in reversed(list(enumerate(got)))}
    shared = [index for index in anchors if wanted[index].payload in positions]
    if not shared:
        yield f"none of {anchors[-1] + 1} {noun} arrived ({len(got)} others did)"
        return
    first, last = wanted[shared[0]], wanted[anchors[-1]]
    if shared[0] != anchors[0] and first.time > timeline.drains_start:
        yield f"the first {shared[0]} {noun} are missing, until {timeline.describe(first.time)}"
    wanted = wanted[shared[0] : anchors[-1] + 1]
    got = got[positions[first.payload] : positions.get(last.payload, len(got)) + 1]
    if [packet.payload for packet in wanted] == [packet.payload for packet in got]:
        yield from header_differences(wanted, got, timeline)
        return
    missing, added = surplus(wanted, got), surplus(got, wanted) if last.payload in positions else []
    for packets, problem in (missing, "are missing"), (added, "are duplicated or added"):
        if packets:
            example = f"{len(packets[0].payload)} bytes starting {packets[0].payload[:4].hex()}"
            when = timeline.describe(packets[0].time)
            yield f"{len(packets)} of {len(wanted)} {noun} {problem}, first {when} ({example})"
    if not missing and not added:
        yield f"the {noun} are in a different order"


def surplus(packets: list[Packet], others: list[Packet]) -> list[Packet]:
    """Returns the packets that have no counterpart with the same payload in `others`."""
    remaining = Counter(packet.payload for packet in others)
    unmatched = []
    for packet in packets:
        remaining[packet.payload] -= 1
        if remaining[packet.payload] < 0:
            unmatched.append(packet)
    return unmatched


def header_differences(wanted: list[Packet], got: list[Packet], timeline: Timeline) -> Iterator[str]:
    matched = list(zip(wanted, got))
    if changed := [(a, b) for a, b in matched if a.header != b.header]:
        a, b = changed[0]
        when = timeline.describe(a.time)
        yield f"{len(changed)} RTP headers differ, first {when} ({b.header.hex()} instead of {a.header.hex()})"
    for name, modulus in ("sequence", 2**16), ("timestamp", 2**32), ("ssrc", 2**32):
        jumps = []
        for (a, b), (next_a, next_b) in pairwise(matched):
            expected = (getattr(next_a, name) - getattr(a, name)) % modulus
            actual = (getattr(next_b, name) - getattr(b, name)) % modulus
            # If the camera loses packets exactly at a handover, the relay cannot tell who lost them and marks the gap.
            is_marked_camera_gap = name == "sequence" and expected > 1 and actual == OWNER_CHANGE_SKIP + 1
            if actual != expected and not is_marked_camera_gap:
                jumps.append(((actual - expected) % modulus, next_a.time))
        if jumps:
            step, moment = jumps[0]
            signed = step - modulus if step > modulus // 2 else step
            yield f"the {name} offset has {len(jumps)} changes, first by {signed}, {timeline.describe(moment)}"
