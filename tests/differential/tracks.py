"""Builds a camera's video, audio and data tracks, and the SDP that describes them."""

import base64
import itertools
import random
import struct
from collections.abc import Callable, Iterator
from dataclasses import dataclass

from tests.lab import video
from tests.lab.pairs import FRAME_RATE, NAL_CODECS, CameraSpec
from tests.lab.video import Frame, mark_last, noise

KLV_KEY = bytes.fromhex("060e2b34020b01010e01030101000000")
AAC_PARAMETERS = (
    "streamtype=5;profile-level-id=1;mode=AAC-hbr;sizelength=13;indexlength=3;indexdeltalength=3;config=1588"
)


@dataclass
class Track:
    media: str
    payload_type: int
    encoding: str | None
    """The value of `rtpmap`, if the track has one."""
    clock_rate: int
    frame_seconds: float
    frames: Iterator[Frame]
    parameters: str | None = None


def build(spec: CameraSpec, seed: int) -> list[Track]:
    kinds = ((spec.video, video_track), (spec.audio, audio_track), (spec.data, data_track))
    tracks = [make(spec, random.Random(f"{seed} {kind}")) for kind, make in kinds if kind]
    return tracks[::-1] if spec.video_last else tracks


def video_track(spec: CameraSpec, rng: random.Random) -> Track:
    payload_type = 26 if spec.video == "mjpeg" else spec.video_payload_type
    name = "JPEG" if spec.video == "mjpeg" else spec.video.upper()
    parameters = nal_parameters(spec) if spec.video in NAL_CODECS else None
    frames = video.frames(spec, rng)
    return Track("video", payload_type, f"{name}/90000", video.CLOCK_RATE, 1 / FRAME_RATE, frames, parameters)


def nal_parameters(spec: CameraSpec) -> str | None:
    sets = [base64.b64encode(unit).decode() for unit in video.parameter_sets(spec)]
    in_sdp = spec.parameter_sets != "in-band"
    if spec.video == "h265":
        return "sprop-vps={}; sprop-sps={}; sprop-pps={}".format(*sets) if in_sdp else None
    mode = f"packetization-mode={int(spec.packetization != 'mode-0')}"
    return f"{mode};profile-level-id=4D001E;sprop-parameter-sets={','.join(sets)}" if in_sdp else mode


def periodic(step: int, payloads: Callable[[], list[tuple[bytes, bool]]]) -> Iterator[Frame]:
    return (Frame(number * step, payloads()) for number in itertools.count())


def audio_track(spec: CameraSpec, rng: random.Random) -> Track:
    if spec.audio == "aac":
        frames = periodic(1024, lambda: [(struct.pack("!HH", 16, 120 << 3) + noise(rng, 120), True)])
        return Track("audio", spec.other_payload_type, "MPEG4-GENERIC/8000/1", 8000, 0.128, frames, AAC_PARAMETERS)
    if spec.audio == "opus":
        # The first byte announces two frames of 60 ms.
        frames = periodic(5760, lambda: [(b"\x19" + noise(rng, 80), False)])
        return Track("audio", spec.other_payload_type, "opus/48000/2", 48_000, 0.12, frames)
    encoding = None if spec.sdp_form == "minimal" else f"{spec.audio.upper()}/8000"
    frames = periodic(800, lambda: [(noise(rng, 800), False)])
    return Track("audio", 8 if spec.audio == "pcma" else 0, encoding, 8000, 0.1, frames)


def data_track(spec: CameraSpec, rng: random.Random) -> Track:
    def document() -> list[tuple[bytes, bool]]:
        return mark_last([b"<tt:MetadataStream id='%x'>" % rng.getrandbits(64), b"</tt:MetadataStream>"])

    if spec.data == "silent":
        return Track("application", spec.other_payload_type, None, 90_000, 1, iter(()))
    if spec.data == "klv":
        frames = periodic(45_000, lambda: [(KLV_KEY + b"\x10" + noise(rng, 16), True)])
        return Track("application", spec.other_payload_type, "SMPTE336M/90000", 90_000, 0.5, frames)
    frames = periodic(0 if spec.data == "frozen-timestamp" else 45_000, document)
    return Track("application", spec.other_payload_type, "vnd.onvif.metadata/90000", 90_000, 0.5, frames)


def control(spec: CameraSpec, url: str, index: int) -> str:
    return f"{url}/trackID={index}" if spec.control == "absolute" else spec.control.format(index)


def sdp(spec: CameraSpec, tracks: list[Track], url: str) -> bytes:
    verbose = spec.sdp_form == "verbose"
    lines = ["v=0", "o=- 1 1 IN IP4 127.0.0.1", "s=Generated camera"]
    if spec.sdp_form != "minimal":
        lines += ["c=IN IP4 0.0.0.0", "t=0 0"]
    if verbose:
        lines += ["a=control:*", "a=range:npt=now-", "a=x-qt-text-nam:Gate"]
    for index, track in enumerate(tracks):
        lines.append(f"m={track.media} 0 RTP/AVP {track.payload_type}")
        if verbose:
            lines += ["b=AS:500", "a=recvonly", f"a=framerate:{FRAME_RATE}.0"]
        if track.encoding:
            encoding = track.encoding.lower() if spec.sdp_form == "lower-case" else track.encoding
            lines.append(f"a=rtpmap:{track.payload_type} {encoding}")
        if track.parameters:
            lines.append(f"a=fmtp:{track.payload_type} {track.parameters}{';' * verbose}")
        lines.append(f"a=control:{control(spec, url, index)}")
    ending = "\n" if spec.sdp_form == "bare-lf" else "\r\n"
    return (ending.join(lines) + ending).encode()
