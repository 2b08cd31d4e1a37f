"""Runs the commands of docs/deploy/kubernetes.md in order, as a new user would, and checks the recording they make.

It needs ffmpeg and ffprobe on this machine, and the local ports 8554, 9554 and 9888.
"""

import contextlib
import os
import re
import socket
import subprocess
import tempfile
from itertools import pairwise
from pathlib import Path

from tests.kubernetes.cluster import CHART, TIMEOUT, wait_for

GUIDE = Path(__file__).parent.parent.parent / "docs/deploy/kubernetes.md"
FRAME_SECONDS = 1 / 25


def blocks(language):
    return re.findall(rf"(?ms)^```{language}\n(.*?)^```", GUIDE.read_text())


def commands(options):
    """Returns the guide's commands for the cluster under test. The test is given its image, so it does not build one."""
    repository, tag = options.image.rsplit(":", 1)
    text = "".join(blocks("sh"))
    values = f" --values {Path(options.values).resolve()}" if options.values else ""
    for original, replacement in {
        "--namespace video": f"--namespace {options.namespace}",
        "packaging/helm/mtxfleet": str(CHART),
        "image.repository=registry.example/mtxfleet": (
            f"image.repository={repository},image.tag={tag},redis.image={options.redis_image}{values}"
        ),
        "image.tag=0.4.0,balancer.imageTag=0.3.0": f"image.tag={tag},balancer.imageTag={tag}",
    }.items():
        assert original in text, f"the guide no longer contains {original}"
        text = text.replace(original, replacement)
    return [line for line in text.splitlines() if not line.startswith("make ")]


def is_listening(port):
    with socket.socket() as connection:
        return connection.connect_ex(("127.0.0.1", port)) == 0


def missing_frames(recording):
    """Returns the number of frames in the file, and the number that are missing between them."""
    probe = ["ffprobe", "-v", "error", "-show_entries", "packet=pts_time", "-of", "csv=p=0", recording]
    output = subprocess.run(probe, capture_output=True, text=True, check=True).stdout
    times = [float(time) for time in re.findall(r"\d+\.\d+", output)]
    return len(times), sum(max(0, round((b - a) / FRAME_SECONDS) - 1) for a, b in pairwise(times))


def follow(cluster, report):
    env = {**os.environ, "KUBECONFIG": str(Path(cluster.options.kubeconfig).resolve())}
    with tempfile.TemporaryDirectory() as name, contextlib.ExitStack() as background:
        directory, recording = Path(name), Path(name) / "recording.mkv"
        # The example's camera address is not ours to contact, so the camera gets one inside its own pod.
        (directory / "my-values.yaml").write_text(blocks("yaml")[0].replace("10.1.1.20", "127.0.0.1:1"))

        def run(command):
            shell = ["bash", "-o", "pipefail", "-c", command]
            done = subprocess.run(
                shell, cwd=directory, env=env, capture_output=True, text=True, timeout=TIMEOUT, check=False
            )
            if done.returncode != 0:
                raise RuntimeError(f"{command} failed:\n{done.stdout}{done.stderr}")
            return done.stdout

        for command in commands(cluster.options):
            if assignment := re.fullmatch(r"(\w+)=\$\((.*)\)", command):
                env[assignment[1]] = run(assignment[2])
            elif command.endswith(" &"):
                shell = ["bash", "-c", f"exec {command[:-2]}"]
                process = background.enter_context(
                    subprocess.Popen(shell, cwd=directory, env=env, stdout=subprocess.DEVNULL)
                )
                background.callback(process.kill)
                wait_for("the forwarded port", lambda: is_listening(9554))
                if "rtsp://camera" in command:
                    wait_for("the camera", lambda: "cam1" in cluster.mtxfleet("streams"))
                elif recording.name in command:
                    wait_for("the recording to start", recording.exists, within=30)
            elif command.endswith("mtxfleet status"):
                # The agent gives no health summary in its first seconds.
                wait_for("a healthy fleet", lambda c=command: run(f"{c} >/dev/null && echo healthy || true"))
            else:
                run(command)
            if "rollout restart" in command:
                cluster.wait_until_stable("ingestion", "distribution")
                was_recording = process.poll() is None
                process.wait(TIMEOUT)
                frames, missing = missing_frames(recording)
                details = f"{frames} frames, {missing} missing, outlasted the rollout: {was_recording}"
                report("recording from the guide", was_recording and missing == 0 and process.returncode == 0, details)
    cluster.wait_until_uninstalled()
    report("commands of the guide", True, "all succeeded, and helm uninstall left nothing")
