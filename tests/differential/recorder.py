"""The small fleet on which the recording test and its benchmark run."""

import argparse
import asyncio
from collections.abc import Awaitable, Callable
from pathlib import Path

from tests.differential.servers import NODES, Servers, temporary


def with_fleet(retention: str, scenario: Callable[[Servers], Awaitable[None]]) -> None:
    """Runs a scenario on one node of each role, with the programs that the command line names."""
    parser = argparse.ArgumentParser()
    parser.add_argument("binaries", type=Path, help="the directory that contains mtxfleet")

    async def run() -> None:
        with temporary(parser.parse_args().binaries, [f"recording.retention={retention}"], NODES[:2]) as servers:
            await servers.start()
            await scenario(servers)

    asyncio.run(run())


def restart_agent(servers: Servers, node: str) -> None:
    servers.processes[f"{node}-agent"].kill()
    servers.processes[f"{node}-agent"].wait(10)
    servers.spawn(f"{node}-agent", servers.programs[node], "agent", "--config", servers.directory / node / "agent.toml")
