"""Writes parameter sets and slice headers for 320x192 video.

MediaMTX and the fleet parse these headers but never decode a frame, so the slice data that follows can be random.
"""

from tests.lab.pairs import FRAME_RATE

WIDTH, HEIGHT = 320, 192


def u(bits: int, value: int) -> str:
    return format(value % (1 << bits), f"0{bits}b")


def ue(*values: int) -> str:
    """Encodes unsigned Exp-Golomb numbers."""
    return "".join(u(2 * (value + 1).bit_length() - 1, value + 1) for value in values)


def pack(*fields: str) -> bytes:
    """Joins bit strings, then adds the stop bit and byte alignment."""
    bits = "".join(fields) + "1"
    bits += "0" * (-len(bits) % 8)
    return int(bits, 2).to_bytes(len(bits) // 8, "big")


def escaped(*fields: str) -> bytes:
    """Packs the body of a NAL unit, with emulation prevention bytes."""
    body = bytearray()
    for byte in pack(*fields):
        if byte <= 3 and body.endswith(b"\0\0"):
            body.append(3)
        body.append(byte)
    return bytes(body)


def h264_parameter_sets(b_frames: bool) -> list[bytes]:
    profile_and_level = u(8, 77) + u(8, 0) + u(8, 30)
    # Both frame_num and the picture order count have 8 bits. Order type 2 means that frames are never reordered.
    order = ue(0, 4) if b_frames else ue(2)
    size = ue(WIDTH // 16 - 1, HEIGHT // 16 - 1)
    sps = escaped(profile_and_level, ue(0, 4), order, ue(2), "0", size, "1100")
    pps = escaped(ue(0, 0), "00", ue(0, 0, 0), "000", ue(0, 0, 0), "000")
    return [b"\x67" + sps, b"\x68" + pps]


def h264_slice_header(kind: str, index: int, frame_num: int, order: int | None) -> bytes:
    nal_header, slice_type = {"I": (b"\x65", 7), "P": (b"\x41", 5), "B": (b"\x01", 6)}[kind]
    idr_id = ue(0) if kind == "I" else ""
    order_count = "" if order is None else u(8, 2 * order)
    return nal_header + escaped(ue(20 * index, slice_type, 0), u(8, frame_num), idr_id, order_count)


def h265_nal_header(nal_type: int) -> bytes:
    return bytes((nal_type << 1, 1))


def h265_parameter_sets(b_frames: bool) -> list[bytes]:
    profile_and_level = u(8, 1) + u(32, 0x6000_0000) + "1001" + u(44, 0) + u(8, 90)
    buffering = "1" + ue(3, int(b_frames), 0)
    vps = escaped(u(4, 0), "11", u(9, 0), "1", u(16, 0xFFFF), profile_and_level, buffering, u(6, 0), ue(0), "00")
    # The recorder needs the frame rate to derive decoding times for B-frames.
    vui = u(8, 0) + "1" + u(32, 1) + u(32, FRAME_RATE) + "000"
    frame_format = ue(0, 1, WIDTH, HEIGHT) + "0" + ue(0, 0, 4)
    coding_tools = ue(0, 3, 0, 3, 0, 0) + "0000" + ue(0) + "000"
    sps = escaped(u(7, 0), "1", profile_and_level, frame_format, buffering, coding_tools, "1", vui, "0")
    pps = escaped(ue(0, 0), u(7, 0), ue(0, 0, 0), "000", ue(0, 0), u(10, 0), ue(0), "00")
    return [h265_nal_header(nal_type) + body for nal_type, body in ((32, vps), (33, sps), (34, pps))]


def h265_slice_header(kind: str, index: int, order: int, b_frames: bool) -> bytes:
    nal_type, slice_type = {"I": (19, 2), "P": (1, 1), "B": (0, 0)}[kind]
    start = u(1, index == 0) + ("0" if kind == "I" else "") + ue(0) + (u(4, index) if index else "") + ue(slice_type)
    references = {
        "I": "",
        "P": u(8, order) + "0" + ue(1, 0, int(b_frames)) + "1",
        "B": u(8, order) + "0" + ue(1, 1, 0) + "1" + ue(0) + "1",
    }
    return h265_nal_header(nal_type) + escaped(start, references[kind])


def av1_sequence_header() -> bytes:
    size = u(4, 8) + u(4, 7) + u(9, WIDTH - 1) + u(8, HEIGHT - 1)
    return b"\x08" + pack(u(29, 0), size, u(9, 0), "11", u(11, 0))
