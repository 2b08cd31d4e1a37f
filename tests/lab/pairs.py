"""Generates a camera and an RTSP client from a seed.

The default of each field is the ordinary behaviour, so a pair can be described by the fields that differ from it.
"""

import random
from dataclasses import dataclass, fields, replace
from typing import TypeVar

T = TypeVar("T")

FRAME_RATE = 5
NAL_CODECS = ("h264", "h265")
# MediaMTX depacketizes a track and packetizes it again after the first payload that is larger than this.
MAX_FORWARDED_PAYLOAD = 1440


@dataclass(frozen=True)
class CameraSpec:
    pulled: bool = False
    video: str | None = "h264"
    audio: str | None = None
    data: str | None = None
    video_last: bool = False
    video_payload_type: int = 96
    other_payload_type: int = 97
    keyframe_interval: int = 2 * FRAME_RATE
    keyframe_bytes: int = 4000
    b_frames: bool = False
    intra_refresh: bool = False
    slices: int = 1
    delimiters_and_sei: bool = False
    parameter_sets: str = "everywhere"
    packetization: str = "fragment"
    max_payload: int = 1400
    markers: str = "frame"
    gaps: str | None = None
    counters_wrap: bool = False
    rtp_header: str = "minimal"
    sender_reports: bool = True
    control: str = "trackID={}"
    sdp_form: str = "usual"
    record_mode: str = "record"
    first_channel: int = 0

    @property
    def repacketized(self) -> bool:
        """Whether MediaMTX chooses the packet boundaries and sequence numbers of the video."""
        return self.packetization == "mode-0" or self.max_payload > MAX_FORWARDED_PAYLOAD


@dataclass(frozen=True)
class ClientSpec:
    opening: str = "options"
    tunnel: bool = False
    query: str = ""
    tries_udp: bool = False
    tracks: str = "all"
    channels: str = "usual"
    play: str = "once"
    play_range: str | None = "npt=0.000-"
    keepalive: str = "OPTIONS"
    request_form: str = "usual"


@dataclass(frozen=True)
class Pair:
    seed: int
    camera: CameraSpec
    client: ClientSpec

    @property
    def path(self) -> str:
        return f"site/cam-{self.seed}" if self.seed % 4 == 0 else f"cam{self.seed}"

    def __str__(self) -> str:
        return f"seed {self.seed}: camera({unusual(self.camera)}) client({unusual(self.client)})"


def unusual(spec: CameraSpec | ClientSpec) -> str:
    values = ((field, getattr(spec, field.name)) for field in fields(spec))
    return ", ".join(f"{field.name}={value!r}" for field, value in values if value != field.default)


def generate(seed: int, ordinary: bool = False) -> Pair:
    """Returns the pair for a seed. An ordinary pair has H.264 or H.265 video, optional audio and no quirks."""
    rng = random.Random(seed)
    if ordinary:
        video, audio = rng.choice(NAL_CODECS), rng.choice((None, "aac", "pcma"))
        return Pair(seed, CameraSpec(pulled=rng.random() < 0.5, video=video, audio=audio), ClientSpec())
    return Pair(seed, generate_camera(rng), generate_client(rng))


def sometimes(rng: random.Random, probability: float, usual: T, *others: T) -> T:
    return rng.choice(others) if rng.random() < probability else usual


def generate_camera(rng: random.Random) -> CameraSpec:
    video = rng.choices(("h264", "h265", "mjpeg", "av1", None), (8, 6, 2, 3, 1))[0]
    camera = CameraSpec(
        pulled=rng.random() < 0.4,
        video=video,
        audio=sometimes(rng, 0.5 if video else 1, None, "aac", "pcma", "pcmu", "opus"),
        data=sometimes(rng, 0.3, None, "onvif", "frozen-timestamp", "klv", "silent"),
        video_last=rng.random() < 0.2,
        video_payload_type=sometimes(rng, 0.4, 96, 35, 98, 105, 127),
        other_payload_type=sometimes(rng, 0.4, 97, 96, 107, 111),
        keyframe_interval=FRAME_RATE * sometimes(rng, 0.4, 2, 1, 1, 4, 4, 20),
        keyframe_bytes=sometimes(rng, 0.4, 4000, 300, 20_000, 70_000),
        max_payload=sometimes(rng, 0.4, 1400, 500, 1200, MAX_FORWARDED_PAYLOAD),
        gaps=sometimes(rng, 0.25, None, "between-frames", "lost-packets"),
        counters_wrap=rng.random() < 0.25,
        rtp_header=sometimes(rng, 0.25, "minimal", "extension", "csrc", "padding"),
        sender_reports=rng.random() < 0.7,
        control=sometimes(rng, 0.5, "trackID={}", "streamid={}", "track{}", "absolute"),
        sdp_form=sometimes(rng, 0.4, "usual", "bare-lf", "lower-case", "verbose", "minimal"),
        record_mode=sometimes(rng, 0.3, "record", "RECORD", '"record"'),
        first_channel=sometimes(rng, 0.2, 0, 2, 10),
    )
    if camera.rtp_header != "minimal":
        # Leave room for the longer header within MediaMTX's packet size limit.
        camera = replace(camera, max_payload=min(camera.max_payload, 1400))
    if video != "mjpeg" and rng.random() < 0.05:
        size = rng.choice((500_000, 2_000_000))
        camera = replace(camera, keyframe_bytes=size, keyframe_interval=8 * FRAME_RATE, max_payload=1400)
    if video == "mjpeg":
        camera = replace(camera, keyframe_bytes=min(camera.keyframe_bytes, 4000))
    if video in NAL_CODECS:
        camera = vary_nal_units(rng, camera)
    if video == "h265" and camera.markers == "never":
        # MediaMTX finds the end of an H.265 frame only by its marker bit. Without markers, every MediaMTX server on the
        # path drops packets of its own, so a fleet cannot match a single server.
        camera = replace(camera, markers="frame")
    if camera.markers == "never" and camera.max_payload > MAX_FORWARDED_PAYLOAD:
        # Without markers, each MediaMTX repeats a frame at its first oversized packet. Large keyframes make that the
        # server's first frame, which no client sees.
        camera = replace(camera, keyframe_bytes=max(camera.keyframe_bytes, 20_000))
    # MediaMTX refuses a publisher that announces packetization mode 0, but it pulls such a camera.
    return replace(camera, pulled=True) if camera.packetization == "mode-0" else camera


def vary_nal_units(rng: random.Random, camera: CameraSpec) -> CameraSpec:
    h264_only = ("one-unit", "mode-0", "single-fragment") if camera.video == "h264" else ()
    intra_refresh = rng.random() < 0.08
    return replace(
        camera,
        intra_refresh=intra_refresh,
        b_frames=not intra_refresh and rng.random() < (0.5 if camera.video == "h265" else 0.2),
        slices=sometimes(rng, 0.25, 1, 2, 4),
        delimiters_and_sei=rng.random() < 0.3,
        parameter_sets=sometimes(rng, 0.35, "everywhere", "in-band", "in-band" if intra_refresh else "sdp"),
        packetization=sometimes(rng, 0.5, "fragment", "aggregate", "aggregate", *h264_only),
        max_payload=sometimes(rng, 0.15, camera.max_payload, 1460, 8000, 60_000),
        markers=sometimes(rng, 0.25, "frame", "never", "every-unit"),
    )


def generate_client(rng: random.Random) -> ClientSpec:
    return ClientSpec(
        opening=sometimes(rng, 0.6, "options", "options-star", "describe", "describe-twice", "pipelined", "reconnect"),
        tunnel=rng.random() < 0.12,
        query=sometimes(rng, 0.3, "", "?token=abc", "?channel=1&subtype=0"),
        tries_udp=rng.random() < 0.2,
        tracks=sometimes(rng, 0.4, "all", "reversed", "first", "last"),
        channels=sometimes(rng, 0.3, "usual", "high", "server-chooses"),
        play=sometimes(rng, 0.3, "once", "twice", "pause-and-resume"),
        play_range=sometimes(rng, 0.4, "npt=0.000-", None, "npt=now-"),
        keepalive=sometimes(rng, 0.6, "OPTIONS", "GET_PARAMETER", "receiver-report"),
        request_form=sometimes(rng, 0.3, "usual", "lower-case", "split", "extra-headers"),
    )
