#!/usr/bin/env python3
"""Runs the test binaries listed on standard input in the output of `cargo build --message-format json`.

Two binaries run at a time, slowest first. This works well because integration tests mostly wait and unit tests mostly
compute. With more than two, a process can be starved of CPU for seconds. Each binary's output is printed when it exits.
The argument is `merge`, or `package` for only the tests of the packaged binary.
"""

import json
import re
import subprocess
import sys
import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import NamedTuple

CONCURRENCY = 2
# Tests of whole fleets wait for each other's cluster slots, so they get a separate run.
FLEET_TESTS = "fleet::merge::"
FLEET_TEST_BINARY = "mtxfleet_tests"
# All other runs finish within 30 seconds.
SLOWEST = (f"{FLEET_TEST_BINARY} {FLEET_TESTS}", "mtxfleet_api", "mtxfleet_mediamtx", "worker", "contract")
PACKAGE_TESTS = "fleet::release::package::"
OTHER_TIERS = ("--skip", "soak::", "--skip", "release::")


class Run(NamedTuple):
    name: str
    command: list[str]
    directory: str

    def priority(self) -> int:
        return SLOWEST.index(self.name) if self.name in SLOWEST else len(SLOWEST)


def runs(messages: list[dict]) -> list[Run]:
    found = []
    for message in messages:
        if message["reason"] != "compiler-artifact" or not message["profile"]["test"] or not message["executable"]:
            continue
        name, program = message["target"]["name"], message["executable"]
        directory = message["manifest_path"].rpartition("/")[0]
        found.append(Run(name, [program, "--skip", FLEET_TESTS, *OTHER_TIERS], directory))
        if name == FLEET_TEST_BINARY:
            found.append(Run(f"{name} {FLEET_TESTS}", [program, FLEET_TESTS, *OTHER_TIERS], directory))
    return sorted(found, key=Run.priority)


def passes(run: Run) -> bool:
    print(f"running {run.name}", flush=True)
    began = time.monotonic()
    into = {"stdin": subprocess.DEVNULL, "stdout": subprocess.PIPE, "stderr": subprocess.STDOUT}
    ended = subprocess.run(run.command, cwd=run.directory, check=False, **into)
    output = ended.stdout.decode(errors="replace").strip()
    for test, reason in re.findall(r"^test (\S+) \.\.\. (ignored.*)$", output, re.MULTILINE):
        subprocess.run([Path(__file__).with_name("notes.sh"), "skipped", test, reason], check=True)
    # A filter that no longer matches any test must not pass.
    passed = ended.returncode == 0 and not (run.name.endswith("::") and "running 0 tests" in output)
    result = "passed" if passed else f"FAILED ({ended.returncode})"
    print(f"\n{output}\n{run.name} {result} after {time.monotonic() - began:.0f} s\n", flush=True)
    return passed


def main() -> None:
    found = runs([json.loads(line) for line in sys.stdin])
    if not any(run.name == SLOWEST[0] for run in found):
        sys.exit("the end-to-end tests (mtxfleet_tests) are not among the built test binaries")
    if sys.argv[1] == "package":
        found = [Run(PACKAGE_TESTS, [found[0].command[0], PACKAGE_TESTS], found[0].directory)]
    with ThreadPoolExecutor(CONCURRENCY) as lanes:
        results = list(lanes.map(passes, found))
    failed = [run.name for run, passed in zip(found, results) if not passed]
    if failed:
        sys.exit(f"failed: {', '.join(failed)}")


if __name__ == "__main__":
    main()
