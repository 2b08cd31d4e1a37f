"""Writes recordings as MediaMTX does, without waiting for them to be recorded."""

import struct
import subprocess
import time
from pathlib import Path

SECONDS = 30
FRAMES = 60


def encode(*options: str) -> bytes:
    """Returns one segment of tiny video. `options` can add an input."""
    video = ["-f", "lavfi", "-i", f"testsrc=size=64x64:rate={FRAMES // SECONDS}"]
    codec = ["-t", str(SECONDS), "-pix_fmt", "yuv420p", "-c:v", "libx264", "-bf", "0", "-g", "20", "-crf", "45"]
    layout = ["-video_track_timescale", "90000", "-movflags", "frag_keyframe+empty_moov+default_base_moof+skip_trailer"]
    command = ["ffmpeg", "-v", "error", *video, *options, *codec, *layout, "-f", "mp4", "-"]
    return subprocess.run(command, stdout=subprocess.PIPE, check=True, timeout=60).stdout


def box(kind: bytes, body: bytes) -> bytes:
    return struct.pack(">I4s", len(body) + 8, kind) + body


def write(directory: Path, model: bytes, start: int, numbers: range) -> list[Path]:
    """Writes these segments of the uninterrupted recording that began at the Unix time `start`."""
    moov, user_data, fragments = (model.index(kind) - 4 for kind in (b"moov", b"udta", b"moof"))
    tracks = bytearray(model[moov + 8 : user_data])
    struct.pack_into(">II", tracks, 20, 1000, SECONDS * 1000)
    directory.mkdir(parents=True, exist_ok=True)
    paths = []
    for number in numbers:
        offset = number * SECONDS
        position = struct.pack(">12xQQqq", start, number, offset * 10**9, (start + offset) * 10**9)
        head = model[:moov] + box(b"moov", bytes(tracks) + box(b"udta", box(b"mtxi", position)))
        paths.append(directory / time.strftime("%Y-%m-%d_%H-%M-%S-000000.mp4", time.gmtime(start + offset)))
        paths[-1].write_bytes(head + model[fragments:])
    return paths


def stamp(at: float) -> str:
    return time.strftime("%Y-%m-%dT%H:%M:%SZ", time.gmtime(at))
