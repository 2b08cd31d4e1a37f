"""Generates video frames and splits them into RTP payloads, for H.264, H.265, AV1 and MJPEG."""

import itertools
import random
import struct
from collections.abc import Iterator
from typing import NamedTuple

from tests.lab import bitstream
from tests.lab.pairs import FRAME_RATE, CameraSpec

CLOCK_RATE = 90_000
START_CODE = b"\0\0\0\1"
STAP_A, FU_A = 24, 28
H265_AP, H265_FU = 48, 49
# Random data has no zero bytes, so it never contains a start code.
NO_ZEROS = bytes([1, *range(1, 256)])


class Frame(NamedTuple):
    ticks: int
    """The presentation time since the first frame, in units of the track's clock."""
    payloads: list[tuple[bytes, bool]]
    """Each RTP payload with its marker bit."""


def noise(rng: random.Random, size: int) -> bytes:
    return rng.randbytes(size).translate(NO_ZEROS)


def chunks(data: bytes, size: int) -> list[bytes]:
    count = -(-len(data) // size)
    return [data[len(data) * index // count : len(data) * (index + 1) // count] for index in range(count)]


def mark_last(payloads: list[bytes]) -> list[tuple[bytes, bool]]:
    return [(payload, index == len(payloads) - 1) for index, payload in enumerate(payloads)]


def frames(spec: CameraSpec, rng: random.Random) -> Iterator[Frame]:
    """Yields frames in decoding order."""
    for number in itertools.count():
        position = number % spec.keyframe_interval
        size = spec.keyframe_bytes if position == 0 or spec.video == "mjpeg" else rng.randint(100, 1800)
        shown = number
        if spec.video == "mjpeg":
            payloads = mark_last(mjpeg_payloads(noise(rng, size), spec.max_payload))
        elif spec.video == "av1":
            payloads = mark_last(av1_payloads(noise(rng, size), position == 0, spec.max_payload))
        else:
            kind, order = frame_kind(spec, number)
            shown = order if spec.intra_refresh else number - position + order
            payloads = nal_payloads(spec, access_unit(spec, rng, kind, order, position == 0, size))
        yield Frame(shown * CLOCK_RATE // FRAME_RATE, payloads)


def frame_kind(spec: CameraSpec, number: int) -> tuple[str, int]:
    """Returns the slice type of a frame and its display position since the last IDR frame."""
    if spec.intra_refresh:
        return "P", number
    position = number % spec.keyframe_interval
    if position == 0:
        return "I", 0
    if spec.b_frames and position % 2 == 0:
        return "B", position - 1
    followed_by_b_frame = spec.b_frames and position + 1 < spec.keyframe_interval
    return "P", position + followed_by_b_frame


def parameter_sets(spec: CameraSpec) -> list[bytes]:
    write = bitstream.h264_parameter_sets if spec.video == "h264" else bitstream.h265_parameter_sets
    return write(spec.b_frames)


def access_unit(spec: CameraSpec, rng: random.Random, kind: str, order: int, key: bool, size: int) -> list[bytes]:
    h264 = spec.video == "h264"
    units = parameter_sets(spec) if key and spec.parameter_sets != "sdp" else []
    sei_header = b"\x06" if h264 else bitstream.h265_nal_header(39)
    if key and spec.intra_refresh:
        recovery_point = b"\x06\x01" + (b"\xc4" if h264 else b"\xd0")
        units.append(sei_header + recovery_point + b"\x80")
    if spec.delimiters_and_sei:
        delimiter = b"\x09\xf0" if h264 else bitstream.h265_nal_header(35) + b"\x50"
        units = [delimiter, *units, sei_header + b"\x05\x18" + noise(rng, 24) + b"\x80"]
    if spec.packetization == "mode-0":
        # This mode has no fragments, so each slice must fit in one packet.
        size = min(size, spec.slices * (spec.max_payload - 20))
    for index in range(spec.slices):
        if not h264:
            header = bitstream.h265_slice_header(kind, index, order, spec.b_frames)
        elif spec.b_frames:
            header = bitstream.h264_slice_header(kind, index, (order + 1) // 2 + (kind == "B"), order)
        else:
            header = bitstream.h264_slice_header(kind, index, order, None)
        units.append(header + noise(rng, size // spec.slices))
    return units


def nal_payloads(spec: CameraSpec, units: list[bytes]) -> list[tuple[bytes, bool]]:
    if spec.packetization == "one-unit":
        units = [START_CODE.join(units)]
    elif spec.packetization == "aggregate":
        units = aggregate(spec, units)
    per_unit = [fragment(spec, unit) for unit in units]
    if spec.markers == "every-unit":
        return [marked for payloads in per_unit for marked in mark_last(payloads)]
    marked = mark_last([payload for payloads in per_unit for payload in payloads])
    return [(payload, marker and spec.markers != "never") for payload, marker in marked]


def aggregate(spec: CameraSpec, units: list[bytes]) -> list[bytes]:
    """Combines as many leading units as fit into one aggregation packet."""
    packet = bytes([0x60 | STAP_A]) if spec.video == "h264" else bitstream.h265_nal_header(H265_AP)
    count = 0
    while count < len(units) and len(packet) + 2 + len(units[count]) <= spec.max_payload:
        packet += struct.pack("!H", len(units[count])) + units[count]
        count += 1
    return [packet, *units[count:]] if count > 1 else units


def fragment(spec: CameraSpec, unit: bytes) -> list[bytes]:
    # Some cameras wrap even a small slice in one FU-A that has both the start bit and the end bit.
    forced = spec.packetization == "single-fragment" and unit[0] & 0x1F == 1
    if len(unit) <= spec.max_payload and not forced:
        return [unit]
    if spec.video == "h264":
        prefix, nal_type, body = bytes([unit[0] & 0xE0 | FU_A]), unit[0] & 0x1F, unit[1:]
    else:
        prefix, nal_type, body = bitstream.h265_nal_header(H265_FU), unit[0] >> 1, unit[2:]
    size = spec.max_payload - len(prefix) - 1
    parts = [body[offset : offset + size] for offset in range(0, len(body), size)]
    return [
        prefix + bytes([(index == 0) << 7 | (index == len(parts) - 1) << 6 | nal_type]) + part
        for index, part in enumerate(parts)
    ]


def av1_payloads(data: bytes, key: bool, max_payload: int) -> list[bytes]:
    sequence_header = bitstream.av1_sequence_header()
    frame_obu = (b"\x30\x10" if key else b"\x30\x30") + data
    parts = chunks(frame_obu, max_payload - len(sequence_header) - 2)
    payloads = []
    for index, part in enumerate(parts):
        continuation = (index > 0) << 7 | (index < len(parts) - 1) << 6
        if key and index == 0:
            # Two OBUs, and the flag for the start of a coded video sequence.
            payloads.append(bytes([continuation | 0x28, len(sequence_header)]) + sequence_header + part)
        else:
            payloads.append(bytes([continuation | 0x10]) + part)
    return payloads


def mjpeg_payloads(scan: bytes, max_payload: int) -> list[bytes]:
    payloads, offset = [], 0
    for part in chunks(scan, max_payload - 8):
        payloads.append(struct.pack("!I4B", offset, 1, 75, bitstream.WIDTH // 8, bitstream.HEIGHT // 8) + part)
        offset += len(part)
    return payloads
