"""Runs the steps of the guide to separate roles on booted machines, and counts the frames that a viewer receives."""

import contextlib
import re
import shlex
from collections.abc import Iterator
from pathlib import Path

from tests import ROOT
from tests.guides.steps import STEP
from tests.lab import network, programs
from tests.lab.booted import Booted, beside
from tests.lab.programs import FFMPEG, hashes
from tests.lab.waiting import wait_for

MACHINES = {"m1": 5, "m2": 6, "m3": 7, "lb-1": 3}
"""The last number of each machine's address in the guide."""


def steps() -> list[re.Match[str]]:
    """Returns the steps for the fleet's machines. `video` replaces those for the reader's own computer."""
    guide = (ROOT / "docs/deploy/separate-roles.md").read_text().replace("10.0.0.", "10.77.0.")
    return [step for step in STEP.finditer(guide) if step["machines"] not in (None, "laptop")]


def run(step: re.Match[str], fleet: dict[str, Booted]) -> str:
    """Runs a step and returns its output."""

    def without_ssh(command: re.Match[str]) -> str:
        (remote,) = (machine for machine in fleet.values() if machine.address == command[1])
        return f"printf %s {shlex.quote(remote.run(command[2]))} |"

    output = ""
    for machine in (fleet[name] for name in step["machines"].split()):
        if step["verb"] == "save":
            machine.run(f"cat >{step['argument']}", step["block"])
        else:
            machine.put("/usr/local/bin/eventually", ROOT / "tests/guides/bin/eventually")
            script = re.sub(r"ssh root@(\S+) (.+?) \|", without_ssh, step["argument"] or step["block"])
            output += machine.run(f"set -e\n{script}", within=180)
    return output


def install(machine: Booted, package: Path) -> None:
    machine.put("/root/mtxfleet.deb", package)
    machine.run("apt-get install --yes --allow-downgrades /root/mtxfleet.deb")


class Video:
    """The frames that a viewer has decoded."""

    def __init__(self, sent: list[str], log: Path) -> None:
        self.numbers = {frame: number for number, frame in enumerate(sent)}
        self.log = log

    def frame_numbers(self) -> list[int]:
        """Returns each frame's position in the camera's file, or -1 for a damaged frame."""
        return [self.numbers.get(frame, -1) for frame in hashes(self.log.read_text())]

    def wait_for_more(self, count: int) -> None:
        wanted = len(self.frame_numbers()) + count
        wait_for(f"{wanted} frames at the viewer", lambda: len(self.frame_numbers()) >= wanted)


@contextlib.contextmanager
def video(camera_url: str, viewer_url: str, directory: Path) -> Iterator[Video]:
    """Publishes five minutes of distinct frames with ffmpeg, and decodes them with another ffmpeg."""
    file, log, tcp = str(directory / "video.mp4"), directory / "viewer", ("-rtsp_transport", "tcp")
    programs.run(*FFMPEG, "-f", "lavfi", "-i", "testsrc2=duration=300", "-preset", "ultrafast", "-g", "25", file)
    to_hashes = ("-fps_mode", "passthrough", "-flush_packets", "1", "-f", "framemd5", "-")
    sent = hashes(programs.run(*FFMPEG, "-i", file, *to_hashes))

    with beside(*FFMPEG, "-re", "-i", file, "-c", "copy", "-f", "rtsp", *tcp, camera_url, log=directory / "camera"):
        probe = shlex.join(("ffprobe", *tcp, viewer_url))
        programs.run("ip", "netns", "exec", network.SWITCH, str(ROOT / "tests/guides/bin/eventually"), probe)
        with beside(*FFMPEG, *tcp, "-i", viewer_url, *to_hashes, log=log):
            received = Video(sent, log)
            received.wait_for_more(50)
            yield received
