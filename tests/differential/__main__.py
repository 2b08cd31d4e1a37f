"""Checks that a fleet delivers whatever plain MediaMTX delivers, while one node of each role is drained.

Each seed generates one camera and one RTSP client. Example: python3 -m tests.differential target/debug --pairs 50
"""

import argparse
import asyncio
import os
import shutil
import signal
import sys
import tempfile
from pathlib import Path

from tests.differential import batch
from tests.differential.servers import NODES, ServerError, Servers
from tests.lab import pairs

COMPONENTS = (*NODES, "balancer")
# If more pairs than this fail with plain MediaMTX, the generator is broken and the test proves too little.
MAX_UNCOMPARED_FRACTION = 0.1


def parse_arguments() -> argparse.Namespace:
    parser = argparse.ArgumentParser(prog="python3 -m tests.differential", description=__doc__)
    parser.add_argument("binaries", type=Path, help="the directory that contains mtxfleet")
    parser.add_argument("--first-seed", type=int, default=1, help="the first of the consecutive seeds (default: 1)")
    parser.add_argument("--pairs", type=int, default=20, help="the number of consecutive seeds (default: 20)")
    parser.add_argument("--seeds", type=int, nargs="+", help="run these seeds instead of consecutive ones")
    parser.add_argument("--concurrency", type=int, default=20, help="the number of pairs per drain (default: 20)")
    parser.add_argument("--ordinary", action="store_true", help="generate only cameras and clients without quirks")
    parser.add_argument(
        "--set",
        action="append",
        default=[],
        metavar="KEY=VALUE",
        help="a setting for every node, such as distribution.source=redirect",
    )
    parser.add_argument("--previous", type=Path, help="a directory with an earlier mtxfleet, to test a mixed fleet")
    parser.add_argument(
        "--previous-runs",
        nargs="+",
        choices=COMPONENTS,
        default=["ingestion-1", "distribution-1"],
        help="the components that use --previous (default: ingestion-1 distribution-1)",
    )
    arguments = parser.parse_args()
    if arguments.pairs < 1 or arguments.concurrency < 1:
        parser.error("--pairs and --concurrency must be at least 1")
    for directory in filter(None, (arguments.binaries, arguments.previous)):
        if not os.access(directory / "mtxfleet", os.X_OK):
            parser.error(f"{directory} does not contain the mtxfleet executable")
    return arguments


async def run(servers: Servers, generated: list[pairs.Pair], concurrency: int) -> list[batch.Result]:
    asyncio.get_running_loop().add_signal_handler(signal.SIGTERM, asyncio.current_task().cancel)
    results = []
    try:
        await servers.start()
        for start in range(0, len(generated), concurrency):
            chosen = generated[start : start + concurrency]
            print(f"Running {len(chosen)} pairs, seeds {chosen[0].seed} to {chosen[-1].seed}", flush=True)
            for result in await batch.run(servers, chosen):
                results.append(result)
                for label, lines in ("DIFFERENT", result.differences), ("NOT COMPARED", result.oracle_failures):
                    if lines:
                        print(f"{label} {result.pair}", *lines, sep="\n    ", flush=True)
    finally:
        servers.stop()
    return results


def summarize(results: list[batch.Result]) -> bool:
    """Prints the totals, and returns whether the test passed."""
    different = [str(result.pair.seed) for result in results if result.differences]
    uncompared = sum(bool(result.oracle_failures) for result in results)
    packets = sum(result.packets for result in results)
    print(f"Compared {len(results) - uncompared} of {len(results)} pairs ({packets} packets): {len(different)} differ.")
    if different:
        print(f"To repeat them, run the same command with --seeds {' '.join(different)}")
    if packets == 0 or uncompared > MAX_UNCOMPARED_FRACTION * len(results):
        print("Too few pairs work with plain MediaMTX.")
        return False
    return not different


def main() -> int:
    arguments = parse_arguments()
    mediamtx = os.environ.get("MEDIAMTX_BIN") or shutil.which("mediamtx")
    if not mediamtx:
        sys.exit("this test needs the real MediaMTX; install mediamtx or set MEDIAMTX_BIN")
    programs = dict.fromkeys(COMPONENTS, arguments.binaries.resolve() / "mtxfleet")
    if arguments.previous:
        programs |= dict.fromkeys(arguments.previous_runs, arguments.previous.resolve() / "mtxfleet")
    seeds = arguments.seeds or range(arguments.first_seed, arguments.first_seed + arguments.pairs)
    generated = [pairs.generate(seed, arguments.ordinary) for seed in dict.fromkeys(seeds)]

    directory = Path(tempfile.mkdtemp(prefix="mtxfleet-diff-"))
    servers = Servers(directory, os.path.abspath(shutil.which(mediamtx)), programs, arguments.set)
    try:
        passed = summarize(asyncio.run(run(servers, generated, arguments.concurrency)))
    except (ServerError, OSError, asyncio.CancelledError) as error:
        print(f"The test did not finish: {str(error) or 'it was terminated'}")
        passed = False
    if not passed:
        print(f"The servers' logs are in {directory}")
        return 1
    shutil.rmtree(directory)
    return 0


if __name__ == "__main__":
    sys.exit(main())
