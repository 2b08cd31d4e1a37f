"""Takes a fleet through generated maintenance and failures, and checks seven rules after each step. This needs root."""

import argparse
import functools
import os
import secrets
import shutil
import sys
import textwrap
import time
from pathlib import Path

from tests import ROOT
from tests.lab import booted
from tests.lab.network import isolate
from tests.lab.programs import MEDIAMTX
from tests.life import steps
from tests.life.machines import Installed, Quick
from tests.life.rules import RULES
from tests.life.run import Run
from tests.life.site import Site, Violation

DEBIAN = {12: "bookworm", 13: "trixie"}


def existing(text):
    if not Path(text).exists():
        raise argparse.ArgumentTypeError(f"{text} does not exist")
    return Path(text).resolve()


def parse_arguments():
    parser = argparse.ArgumentParser(prog="python3 -m tests.life", description=__doc__)
    add = parser.add_argument
    add("release", type=existing, help="the directory that contains mtxfleet, or the package file with --debian")
    add("--debian", type=int, choices=DEBIAN, help="boot machines with this Debian release")
    add("--previous", type=existing, metavar="RELEASE", help="start each machine on this release, until it is upgraded")
    add("--seeds", type=int, nargs="+", metavar="SEED", help="the seeds to run")
    add("--count", type=int, default=1, help="the number of new seeds, if none are given (default: 1)")
    add("--steps", type=int, default=30, help="the number of steps for each seed (default: 30)")
    add("--ignore", type=int, nargs="+", default=[], choices=RULES, metavar="RULE", help="do not check these rules")
    add("--without", nargs="+", default=[], choices=steps.KINDS, metavar="STEP", help="omit some of: %(choices)s")
    add("--replay", type=existing, metavar="FILE", help="run the steps of a transcript")
    add("--shorten", action="store_true", help="after a failure, find fewer steps that break the same rule")
    options = parser.parse_args()

    if os.geteuid() or not MEDIAMTX:
        parser.error("run this as root, with mediamtx on the PATH or in MEDIAMTX_BIN")
    for release in filter(None, (options.release, options.previous)):
        if not (release if options.debian else release / "mtxfleet").is_file():
            parser.error(f"{release} is not {'a package file' if options.debian else 'a directory with mtxfleet'}")
    try:
        options.script = options.replay and steps.parse(options.replay.read_text("utf-8-sig"))
    except ValueError as error:
        parser.error(f"{options.replay}: {error}")
    return options


def live(options, title, source):
    """Runs the steps of `source(model)`. Returns those that were performed, and the broken rule or None."""
    transcript, performed = [], []

    def emit(line):
        transcript.append(line)
        print(line, flush=True)

    site = Site(options.new_machine, options.release, lambda text: emit(textwrap.indent(text.strip(), "    # ", bool)))
    emit(f"# {title}")
    try:
        site.setUp()
        run = Run(site, options.ignore)
        for words in source(site.model):
            if not steps.is_possible(site.model, words):
                emit(f"# skipped, because it is not possible here: {' '.join(words)}")
                continue
            performed.append(words)
            emit(f"{' '.join(words):<50} # {time.strftime('%T')}")
            run.perform(words)
    except Violation as violation:
        emit(f"# FAILED: {title} breaks rule {violation.rule} in step {len(performed)}. {RULES[violation.rule]}")
        site.say(str(violation))
        print(f"# The logs are in {site.directory}. To repeat this, pass --replay {site.directory}/steps.txt")
        return performed, violation.rule
    finally:
        (site.directory / "steps.txt").write_text("\n".join(transcript) + "\n")
        site.doCleanups()

    shutil.rmtree(site.directory)
    if not performed:
        sys.exit("no step was possible; the first must be `start` or `migrate`")
    print(f"# {title} passed {len(performed)} steps")
    return performed, None


def passes(options, title, source):
    performed, rule = live(options, title, source)
    if rule and options.shorten:
        shortest = steps.shorten(performed, lambda fewer: live(options, "a shorter run", lambda _: fewer)[1] == rule)
        print(f"# The shortest run that breaks rule {rule}:", *map(" ".join, shortest), sep="\n")
    return rule is None


def main():
    options = parse_arguments()
    release = options.previous or options.release
    options.new_machine = functools.partial(Quick, release=release)
    if options.debian:
        # Building the system needs the network, so it comes before the isolation.
        folder = Path(os.environ.get("MACHINES", ROOT / "target/machines")).resolve()
        options.new_machine = functools.partial(
            Installed, release=release, system=booted.base(folder, DEBIAN[options.debian])
        )
    os.environ["MTXFLEET_KEEP_LOGS"] = "true"
    isolate()

    if options.replay:
        return not passes(options, options.replay.name, lambda _: options.script)
    seeds, failed = options.seeds or [secrets.randbelow(10**9) for _ in range(options.count)], []
    for seed in seeds:
        if not passes(
            options, f"seed {seed}", functools.partial(steps.generate, seed, options.steps, without=options.without)
        ):
            failed.append(seed)
    print(f"# {len(seeds) - len(failed)} of {len(seeds)} seeds passed" + f"; failed: {failed}" * bool(failed))
    return bool(failed)


sys.exit(main())
