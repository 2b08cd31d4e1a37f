"""Runs the commands in the manual's guides, as written, on simulated machines.

An HTML comment before a code block says what to do with the block. MACHINES are names from lab/simulated.py.

    <!-- run on MACHINES -->              Run the block. It must succeed.
    <!-- start on MACHINES -->            Start the block. It must still be running at the end of the page.
    <!-- save on MACHINES as FILE -->     Write the block to a file.
    <!-- output -->                       With --write, replace the block with the output of the last `run` block.
    <!-- check on MACHINES: COMMAND -->   Run a command that readers do not see, such as a wait.
    <!-- screenshot on MACHINE: URL -->   With --write, save the page as docs/status-page.png.

The only text that is replaced is PASSWORD in `USER:PASSWORD`, with the password that mtxfleet last printed for the user.
"""

import argparse
import os
import re
import shutil
import signal
import subprocess
import sys
import tempfile
import textwrap
import time
from pathlib import Path

from tests import ROOT
from tests.guides.steps import STEP
from tests.lab import simulated
from tests.lab.simulated import Simulated

FLEET_WITH_CLIENTS = ["deploy/separate-roles.md", "connect/cameras.md", "connect/rtsp.md"]
# Each scenario starts with new machines, and runs its pages in order.
SCENARIOS = {
    "quick-start": ["start/quick-start.md"],
    "drains": [
        *FLEET_WITH_CLIENTS,
        "operate/monitoring.md",
        "operate/drain.md",
        "operate/troubleshooting.md",
        "operate/upgrade.md",
    ],
    "settings": [
        *FLEET_WITH_CLIENTS,
        "connect/workers.md",
        "connect/recordings.md",
        "operate/users.md",
        "operate/settings.md",
        "operate/balancers.md",
        "operate/tls.md",
        "operate/backup.md",
    ],
    "autoscaling": ["deploy/separate-roles.md", "operate/autoscaling.md"],
    "production": ["start/production.md", "connect/applications.md"],
    "migrate": ["start/migrate.md"],
    "local-cloud": ["operate/local-cloud.md"],
    "simulate": ["ref/simulate.md"],
}
# The camera, the viewer and the relay that these pages start stay connected for the pages that follow.
KEEP_RUNNING = {"separate-roles.md", "rtsp.md"}
CREDENTIALS = re.compile(r"rtsps?://([\w.-]+):([^@\s]+)@")
# Every simulated machine runs its commands as root, for whom Chromium's sandbox does not work.
CHROMIUM_OPTIONS = (
    "--headless --no-sandbox --disable-gpu --no-first-run --disable-background-networking --disable-component-update "
    "--hide-scrollbars --window-size=1280,720 --timeout=10000"
)
# An IP camera at rtsp://admin:secret@10.1.1.20/stream1, which also serves stream2 to stream12.
CAMERA = r"""
cat >camera.yml <<END
{rtspAddress: ":554", rtspTransports: [tcp], rtmp: no, hls: no, webrtc: no, srt: no, moq: no, paths: {all_others: {}},
 authInternalUsers: [{user: admin, pass: secret, permissions: [{action: read}, {action: publish}]}]}
END
ffmpeg -v error -f lavfi -i testsrc2=size=320x180:rate=10 -t 10 -c:v libx264 -preset ultrafast -g 10 video.mp4
camera-server camera.yml &
eventually 'ss -ltn | grep -q :554'
ffmpeg -v error -re -stream_loop -1 -i video.mp4 \
    $(for n in $(seq 12); do echo -c copy -f rtsp -rtsp_transport tcp rtsp://admin:secret@127.0.0.1/stream$n; done)
"""


class Scenario:
    def __init__(self, work, write):
        self.work, self.write = work, write
        self.machines, self.passwords = {}, {}
        self.machine("camera").start(CAMERA, work / "camera.log")

    def machine(self, name):
        if name not in self.machines:
            self.machines[name] = Simulated(name, self.work)
            # Commands for a clone of the repository use these paths.
            (self.machines[name].home / "docs").symlink_to(ROOT / "docs")
        return self.machines[name]

    def with_passwords(self, text):
        return re.sub(r"([\w.-]+):PASSWORD\b", lambda found: f"{found[1]}:{self.passwords[found[1]]}", text)

    def run_page(self, page):
        text, started, output, outputs = page.read_text(), [], "", []
        for step in STEP.finditer(text):
            verb, argument, block = step["verb"], step["argument"], textwrap.dedent(step["block"] or "")
            if verb == "output":
                lines = (step["indent"] + line for line in output.strip().splitlines())
                outputs.append((step.span("block"), "".join(f"{line.rstrip()}\n" for line in lines)))
                continue
            for machine in map(self.machine, step["machines"].split()):
                print(f"{page.name} on {machine.name}: {(argument or block).splitlines()[0]}", flush=True)
                if verb == "run":
                    output = machine.run(self.with_passwords(block))
                    self.passwords.update(found for found in CREDENTIALS.findall(output) if found[1] != "PASSWORD")
                    output = output.replace(str(machine.home), "/home/you")
                elif verb == "start":
                    log = self.work / f"{page.stem}-{len(started)}.log"
                    started.append((machine.start(self.with_passwords(block), log), block, log))
                    time.sleep(3)
                elif verb == "save":
                    machine.run(f"cat >{argument} <<'END'\n{self.with_passwords(block)}END")
                elif verb == "check":
                    machine.run(self.with_passwords(argument))
                elif self.write:
                    self.screenshot(machine, argument)
        for process, block, log in started:
            if process.poll() is not None:
                raise RuntimeError(f"this command has exited:\n{block}{log.read_text(errors='replace')[-2000:]}")
        if page.name not in KEEP_RUNNING:
            for process, *_ in started:
                os.killpg(process.pid, signal.SIGTERM)
        if self.write:
            for (start, end), output in reversed(outputs):
                text = text[:start] + output + text[end:]
            page.write_text(text)

    def screenshot(self, machine, url):
        machine.run(f"chromium {CHROMIUM_OPTIONS} --screenshot=status-page.png {url}")
        shutil.copy(machine.home / "status-page.png", ROOT / "docs/status-page.png")


def main():
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--mtxfleet", required=True, type=Path, help="the binary to test")
    parser.add_argument("--mediamtx", default=os.environ.get("MEDIAMTX_BIN") or shutil.which("mediamtx"))
    parser.add_argument("--write", action="store_true", help="update the output and the screenshot in the manual")
    parser.add_argument("--work", type=Path, help=argparse.SUPPRESS)
    parser.add_argument("scenarios", nargs="*", metavar="SCENARIO", help=f"{', '.join(SCENARIOS)} (default: all)")
    arguments = parser.parse_args()
    if arguments.work:
        simulated.isolate()
        simulated.install_programs(arguments.work / "bin", arguments.mtxfleet, arguments.mediamtx)
        scenario = Scenario(arguments.work, arguments.write)
        for page in SCENARIOS[arguments.scenarios[0]]:
            scenario.run_page(ROOT / "docs" / page)
        return
    if not arguments.mediamtx:
        parser.error("MediaMTX is not on the PATH; set --mediamtx")
    listed = {(ROOT / "docs" / page).resolve() for pages in SCENARIOS.values() for page in pages}
    if unlisted := [
        str(page) for page in ROOT.glob("docs/**/*.md") if STEP.search(page.read_text()) and page not in listed
    ]:
        sys.exit(f"these pages have steps but belong to no scenario: {', '.join(unlisted)}")
    for name in arguments.scenarios or SCENARIOS:
        work = tempfile.mkdtemp(prefix="guides-")
        options = ["--work", work, "--mtxfleet", arguments.mtxfleet, "--mediamtx", arguments.mediamtx]
        status = subprocess.call([sys.executable, "-Bm", __spec__.name, *options, *["--write"] * arguments.write, name])
        if status not in (0, simulated.SKIPPED):
            sys.exit(f"the scenario {name} failed; its logs are in {work}")
        shutil.rmtree(work, ignore_errors=True)
        if status:
            sys.exit(status)


if __name__ == "__main__":
    main()
