"""Checks that a fleet never delivers or accepts a stream that a single MediaMTX refuses.

The seed generates users, permissions, tokens and request sequences. An ordinary client must get the same result from
both sides. Any other client may get from the fleet only what MediaMTX grants to its credentials in a well-formed
request. Example: python3 -m tests.differential.access target/debug --seed 7

Bind addresses, client addresses and the other actions need a whole machine, so tests/up/access.py compares those.
"""

import argparse
import asyncio
import os
import random
import shutil
import signal
import sys
import tempfile
from collections import Counter
from dataclasses import replace
from pathlib import Path

from tests.differential import access_cases, access_clients
from tests.differential.access_cases import STREAMS, Case
from tests.differential.access_clients import Side
from tests.differential.access_tokens import Tokens
from tests.differential.access_users import Users
from tests.differential.servers import NODES, Servers

# MediaMTX delays each refusal by seconds, so most cases only wait.
CONCURRENCY = 50


async def compare(number: int, case: Case, plain: Side, fleet: Side) -> str:
    """Returns "admitted", "refused" or "different"."""
    streams = [case.stream] if case.is_well_formed else [case.stream, case.decoy]
    # MediaMTX sometimes fails to pair the two connections of a tunnel, which would look like a refusal.
    questions = [replace(case, stream=stream, prelude=None, spelling="{}", tunnel=False) for stream in streams]
    # Each publisher needs its own stream. A permission can match the suffix, so both sides get the same one.
    suffix = f"-{number}" if case.publishes else ""
    attempts = [fleet.attempt(case, suffix), *(plain.attempt(question, suffix) for question in questions)]
    received, *answers = await asyncio.gather(*attempts)
    allowed = set().union(*answers)
    if not received <= allowed or (received != allowed and case.is_well_formed and case.login.is_ordinary):
        print(f"DIFFERENT {case}\n    MediaMTX allows {sorted(allowed)}, the fleet {sorted(received)}", flush=True)
        return "different"
    return "admitted" if received else "refused"


async def run(kind: type[Users | Tokens], directory: Path, arguments: argparse.Namespace) -> Counter[str]:
    directory.mkdir()
    rng = random.Random(f"{arguments.seed} {kind.__name__}")
    logins = kind(rng, directory)
    cases = [access_cases.generate(rng, logins.generate(number), number) for number in range(arguments.cases)]
    programs = dict.fromkeys((*NODES, "balancer"), arguments.binaries.resolve() / "mtxfleet")
    servers = Servers(directory, os.path.abspath(arguments.mediamtx), programs, logins.fleet_settings, NODES[:2])
    plain = Side(servers.plain, servers.plain, logins.admin)
    fleet = Side(servers.fleet_input, servers.fleet_output, logins.admin)
    slots = asyncio.Semaphore(CONCURRENCY)

    async def compare_in_turn(number: int, case: Case) -> str:
        async with slots:
            return await compare(number, case, plain, fleet)

    asyncio.get_running_loop().add_signal_handler(signal.SIGTERM, asyncio.current_task().cancel)
    try:
        await servers.start(logins.plain_settings)
        async with access_clients.live(plain, STREAMS), access_clients.live(fleet, STREAMS):
            results = Counter(await asyncio.gather(*map(compare_in_turn, range(len(cases)), cases)))
        servers.check_running()
        return results
    finally:
        servers.stop()


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("binaries", type=Path, help="the directory that contains mtxfleet")
    parser.add_argument("--mediamtx", default=os.environ.get("MEDIAMTX_BIN") or shutil.which("mediamtx"))
    parser.add_argument("--seed", type=int, default=1)
    parser.add_argument("--cases", type=int, default=200, help="the number with users, and with tokens (default: 200)")
    arguments = parser.parse_args()
    if not arguments.mediamtx:
        parser.error("this test needs the real MediaMTX; install mediamtx or set MEDIAMTX_BIN")

    directory = Path(tempfile.mkdtemp(prefix="mtxfleet-access-"))
    print(f"If the test fails, the servers' logs stay in {directory}", flush=True)
    results = [asyncio.run(run(kind, directory / kind.__name__, arguments)) for kind in (Users, Tokens)]
    total = sum(results, Counter())
    counts = ", ".join(f"{total[result]} {result}" for result in ("admitted", "refused", "different"))
    print(f"Access with seed {arguments.seed}: {counts}.")
    if any(min(result["admitted"], result["refused"]) < arguments.cases / 10 for result in results):
        sys.exit("Too few clients were admitted or refused for the test to prove anything.")
    if total["different"]:
        sys.exit(1)
    shutil.rmtree(directory)


if __name__ == "__main__":
    main()
