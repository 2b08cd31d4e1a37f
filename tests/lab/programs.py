"""Runs commands and ffmpeg, and finds MediaMTX."""

import contextlib
import os
import re
import shutil
import subprocess

MEDIAMTX = os.environ.get("MEDIAMTX_BIN") or shutil.which("mediamtx")
FFMPEG = ("ffmpeg", "-nostdin", "-loglevel", "error")
TO_HASHES = ("-map", "0:v", "-fps_mode", "passthrough", "-flush_packets", "1", "-f", "framemd5", "-")


def execute(*command, stdin=None, within=60, **options):
    """Runs a command and returns the finished process, whatever its exit status."""
    return subprocess.run(
        command, input=stdin or "", capture_output=True, text=True, timeout=within, check=False, **options
    )


def run(*command, **options):
    """Runs a command and returns its standard output. On failure, the exception includes all of its output."""
    done = execute(*command, **options)
    assert done.returncode == 0, (
        f"{' '.join(map(str, command))}: exited with {done.returncode}\n{done.stdout}{done.stderr}"
    )
    return done.stdout


def shell(script):
    return run("sh", "-ec", script)


def transport_options(url, transport):
    return ("-rtsp_transport", transport) if url.startswith("rtsp") else ()


def plays(url, transport="tcp"):
    command = (
        *FFMPEG,
        *transport_options(url, transport),
        "-analyzeduration",
        "500000",
        "-i",
        url,
        "-frames:v",
        "1",
        "-f",
        "null",
        "-",
    )
    with contextlib.suppress(subprocess.TimeoutExpired):
        return subprocess.run(command, capture_output=True, timeout=30, check=False).returncode == 0
    return False


def hashes(text):
    return re.findall(r", ([0-9a-f]{32})\n", text)
