#!/usr/bin/env python3
"""Runs the test programs that are built, as `cargo build --message-format json` names them on standard input.

Two at a time, the longest first: who talks to other programs mostly waits, and unit tests mostly compute. With more of them a
process may get no time for seconds. Each program's output comes when it has ended.
"""

import json
import subprocess
import sys
import time
from concurrent.futures import ThreadPoolExecutor
from typing import NamedTuple

AT_A_TIME = 2
# Whole fleets, which wait for each other, have a run of their own.
FLEETS = "fleet::merge::"
OF_FLEETS = "mtxfleet_tests"
# The others end within half a minute.
LONGEST = (f"{OF_FLEETS} {FLEETS}", "mtxfleet_api", "mtxfleet_mediamtx", "worker", "contract")
SKIPPED = ("--skip", "soak::", "--skip", "release::")


class Run(NamedTuple):
    name: str
    command: list[str]
    folder: str

    def place(self) -> int:
        return LONGEST.index(self.name) if self.name in LONGEST else len(LONGEST)


def runs(messages: list[dict]) -> list[Run]:
    found = []
    for message in messages:
        if message["reason"] != "compiler-artifact" or not message["profile"]["test"] or not message["executable"]:
            continue
        name, program = message["target"]["name"], message["executable"]
        folder = message["manifest_path"].rpartition("/")[0]
        found.append(Run(name, [program, "--skip", FLEETS, *SKIPPED], folder))
        if name == OF_FLEETS:
            found.append(Run(f"{name} {FLEETS}", [program, FLEETS], folder))
    return sorted(found, key=Run.place)


def passes(run: Run) -> bool:
    print(f"running {run.name}", flush=True)
    began = time.monotonic()
    into = {"stdin": subprocess.DEVNULL, "stdout": subprocess.PIPE, "stderr": subprocess.STDOUT}
    ended = subprocess.run(run.command, cwd=run.folder, check=False, **into)
    output = ended.stdout.decode(errors="replace").strip()
    result = "passed" if ended.returncode == 0 else f"FAILED ({ended.returncode})"
    print(f"\n{output}\n{run.name} {result} after {time.monotonic() - began:.0f} s\n", flush=True)
    return ended.returncode == 0


def main() -> None:
    found = runs([json.loads(line) for line in sys.stdin])
    if not any(run.name == LONGEST[0] for run in found):
        sys.exit("the tests of whole fleets are not among what is built")
    with ThreadPoolExecutor(AT_A_TIME) as lanes:
        results = list(lanes.map(passes, found))
    failed = [run.name for run, passed in zip(found, results) if not passed]
    if failed:
        sys.exit(f"failed: {', '.join(failed)}")


if __name__ == "__main__":
    main()
