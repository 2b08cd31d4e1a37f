"""Expires, lists and exports generated recordings, while the processes of their node stop one after the other."""

import json
import subprocess
import time

from tests.differential.recorder import restart_agent, with_fleet
from tests.differential.servers import NODES, Servers, call_api
from tests.lab import segments
from tests.lab.segments import FRAMES, SECONDS, stamp

DAY = 86400
ARCHIVE_NOTE = "If the fleet has an archive, it may have older recordings. Pass --start to search for them.\n"
RECORDER, OTHER = NODES[:2]


def command(servers, *arguments):
    line = [servers.programs[OTHER], *arguments, "--agent", f"http://{servers.agents[OTHER]}"]
    options = {"stdout": subprocess.PIPE, "stderr": subprocess.STDOUT, "text": True, "env": servers.environment}
    result = subprocess.run(line, cwd=servers.directory, timeout=60, check=False, **options)
    print(*arguments, f"exited with {result.returncode}:\n{result.stdout}", flush=True)
    return result.returncode, result.stdout


def decoded(path):
    """Returns the number of video frames and of tracks."""
    probe = ["ffprobe", "-v", "error", "-count_frames", "-show_streams", "-of", "json", path]
    result = subprocess.run(probe, capture_output=True, check=True, timeout=60)
    assert not result.stderr, result.stderr
    tracks = json.loads(result.stdout)["streams"]
    return int(tracks[0]["nb_read_frames"]), len(tracks)


def stop(servers, name):
    process = servers.processes.pop(name)
    process.terminate()
    process.wait(30)


async def scenario(servers: Servers):
    gate = servers.directory / RECORDER / "recordings/gate"
    silent, with_audio = segments.encode(), segments.encode("-f", "lavfi", "-i", "sine=r=8000")
    start = int(time.time()) - 3 * DAY
    (expired,) = segments.write(gate, silent, start - 5 * DAY, range(1))
    # This takes three requests, and the scene repeats in every file.
    first = segments.write(gate, silent, start, range(130))
    first[70].write_bytes(b"")
    segments.write(gate, silent, start + DAY, range(2))
    segments.write(gate, with_audio, start + DAY + 3 * SECONDS, range(1))

    restart_agent(servers, RECORDER)
    await servers.require("the oldest file to expire", lambda: not expired.exists())
    await servers.require("the days on disk", lambda: "3.0 days" in command(servers, "status")[1])

    stop(servers, f"{RECORDER}-mediamtx")
    clip = ["clip", "gate", "--start", stamp(start), "--duration", "2d", "--output", "gate.mp4", "--force"]
    status, output = command(servers, *clip)
    assert status == 0 and f"{first[70].name} on {RECORDER} is damaged" in output
    files = [decoded(servers.directory / name) for name in ("gate.mp4", "gate-2.mp4", "gate-3.mp4")]
    assert files == [(129 * FRAMES, 1), (2 * FRAMES, 1), (FRAMES, 2)], files
    assert "older file" not in output
    shorter = command(servers, *["1m" if word == "2d" else word for word in clip])[1]
    assert "gate-2.mp4 is an older file" in shorter
    assert command(servers, "recordings", "yard") == (0, "yard has no recordings.\n" + ARCHIVE_NOTE)

    # After its restart, only the other agent's disk knows of the recorder.
    stop(servers, f"{RECORDER}-agent")
    restart_agent(servers, OTHER)
    await servers.require("the agent", lambda: call_api(f"http://{servers.agents[OTHER]}/v1/fleet")["members"])
    for status, output in command(servers, *clip), command(servers, "recordings", "gate"):
        assert status == 6 and RECORDER in output and "no recordings" not in output
    assert command(servers, "forget", RECORDER)[0] == 0
    assert command(servers, "recordings", "gate") == (0, "gate has no recordings.\n" + ARCHIVE_NOTE)


with_fleet("7d", scenario)
