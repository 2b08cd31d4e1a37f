"""Cameras whose connections are hard to join: slow ones, ones with a clock per session, loops, and GStreamer."""

import asyncio
import ctypes
import itertools
import random
import struct
import sys
import time

from tests import ROOT
from tests.differential.camera import Camera
from tests.lab import rtsp, video
from tests.lab.pairs import FRAME_RATE, CameraSpec, ClientSpec, Pair

H264 = "rtspsrc location={} protocols=tcp latency=200 ! rtph264depay"


class Plain(Camera):
    def __init__(self, seed, **spec):
        super().__init__(Pair(seed, CameraSpec(keyframe_interval=FRAME_RATE, **spec), ClientSpec()))


class Looping(Plain):
    """Repeats four seconds of video, with timestamps that keep counting."""

    def __init__(self, seed):
        super().__init__(seed)
        film = itertools.cycle(itertools.islice(self.tracks[0].frames, 4 * FRAME_RATE))
        ticks = itertools.count(0, video.CLOCK_RATE // FRAME_RATE)
        self.tracks[0].frames = (video.Frame(next(ticks), frame.payloads) for frame in film)


class Slow(Plain):
    """Takes two seconds for the handshake of a server that pulls it."""

    async def serve(self, reader, writer):
        await asyncio.sleep(2)
        await super().serve(reader, writer)


class OwnClock(Plain):
    """Stamps each frame when it sends it, from another origin in each session. Every second session is delayed."""

    def __init__(self, seed):
        super().__init__(seed, sender_reports=False)
        self.sessions, self.rng = {}, random.Random(seed)

    def broadcast(self, index, packets, rtcp=False):
        for sink in self.sinks:
            origin, delay = self.sessions.setdefault(
                sink.write, (self.rng.getrandbits(31), len(self.sessions) % 2 * 0.6)
            )
            ticks = origin + int(time.monotonic() * video.CLOCK_RATE) + self.rng.randrange(200)
            stamped = (packet[:4] + struct.pack("!I", ticks % 2**32) + packet[8:] for packet in packets)
            data = b"".join(rtsp.interleaved(sink.channels[index], packet) for packet in stamped)
            asyncio.get_running_loop().call_later(delay, sink.write, data)


def gstreamer_publisher(source, target):
    return [
        "gst-launch-1.0",
        *f"{H264.format(source)} ! h264parse ! rtspclientsink protocols=tcp location={target}".split(),
    ]


def gstreamer_server(source, address):
    return ["env", f"PYTHONPATH={ROOT}", sys.executable, "-Bm", __spec__.name, source, address]


def serve_with_gstreamer(source, address):
    """Restreams `source` at /live. Debian ships GStreamer's RTSP server only as a library."""
    gst = ctypes.CDLL("libgstrtspserver-1.0.so.0")

    def new(constructor, *arguments):
        constructor.restype = ctypes.c_void_p
        return ctypes.c_void_p(constructor(*arguments))

    gst.gst_init(None, None)
    factory = new(gst.gst_rtsp_media_factory_new)
    gst.gst_rtsp_media_factory_set_launch(factory, f"( {H264.format(source)} ! rtph264pay name=pay0 )".encode())
    server = new(gst.gst_rtsp_server_new)
    host, port = address.encode().split(b":")
    gst.g_object_set(server, b"address", host, b"service", port, None)
    gst.gst_rtsp_mount_points_add_factory(new(gst.gst_rtsp_server_get_mount_points, server), b"/live", factory)
    gst.gst_rtsp_server_attach(server, None)
    while True:
        gst.g_main_context_iteration(None, True)


if __name__ == "__main__":
    serve_with_gstreamer(*sys.argv[1:])
