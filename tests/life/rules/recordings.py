"""Rule 1: exports the recordings that the model knows, and judges each clip by its content."""

import time

from tests.lab.numbered import RATE, mark
from tests.lab.segments import stamp
from tests.life.model import DISK_FULL, Recording

# The exit status of `mtxfleet clip` if recordings may be missing.
INCOMPLETE = 6
# An agent searches its disk every 10 seconds, and then reports the result through gossip.
SURVEY_SECONDS = 20


def note_live(site):
    """Adds a recent frame of each camera to the model, once that frame is on a disk."""
    model, found = site.model, []
    for stream in site.viewers:
        content, disks = mark(site.cameras[stream].current_number() - 2 * RATE), set()
        for name, machine in site.machines.items():
            newest = sorted(machine.outside(machine.recordings / stream).glob("*.mp4"))[-2:]
            if name in model.reachable() and any(content in file.read_bytes() for file in newest):
                disks.add(name)
        if disks:
            found.append(Recording(stream, time.time() - 6, content, disks, is_live=True))
        elif not model.having(DISK_FULL):
            yield f"{stream} is not being recorded"
            return
    for recording in found:
        model.add_live(recording)


def check(site):
    model = site.model
    reachable = model.reachable()
    for number, recording in enumerate(model.recordings):
        name = reachable[number % len(reachable)]
        if not model.keeps(time.time() - recording.start):
            continue
        is_available = recording.disks & set(reachable)
        if is_available and time.time() > recording.new_since + SURVEY_SECONDS:
            recording.new_since = 0
        if recording.new_since and not recording.is_live and not is_available:
            continue
        done, video = export(site, name, recording)
        what = f"{recording.stream} at {stamp(recording.start)}"
        if recording.content in video:
            continue
        if is_available or done.returncode != INCOMPLETE:
            home = ", ".join(sorted(recording.disks)) or recording.lost_with
            yield f"{name} cannot export {what}, which {home} recorded: {' '.join((done.stdout + done.stderr).split())}"
        elif is_known_loss(model, recording) and not is_reported(site, name, recording):
            yield f"status on {name} does not say that {what} was lost with {recording.lost_with}"


def export(site, name, recording):
    machine = site.machines[name]
    # After a crash, a recording's times can be 4.5 seconds late.
    duration = "13s" if recording.is_live else "8s"
    options = ("--start", stamp(recording.start), "--duration", duration, "--output", machine.disk / "clip.mp4")
    done, video = site.ask(name, "clip", recording.stream, *options), b""
    for file in machine.outside(machine.disk).glob("clip*.mp4"):
        video += file.read_bytes()
        file.unlink()
    return done, video


def is_known_loss(model, recording):
    # While the archive is down, it is unknown whether it has a copy.
    return recording.lost_with and not recording.new_since and "archive" not in model.outages


def is_reported(site, name, recording):
    return any(
        subject["name"] == recording.lost_with and recording.stream in subject["why"]
        for problem in site.health(name)[1]
        if problem["problem"] == "recordings_lost"
        for subject in problem["concerns"]
    )
