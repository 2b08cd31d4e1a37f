"""Bounded waits for a condition."""

import asyncio
import time


def wait_for(what, poll, within=60, every=0.1):
    """Returns the first true result of `poll`."""
    deadline = time.monotonic() + within
    while not (found := poll()):
        if time.monotonic() > deadline:
            raise TimeoutError(f"timed out after {within} s while waiting for {what}")
        time.sleep(every)
    return found


async def wait_until(condition, within):
    """Returns whether the condition became true in time. Other tasks keep running."""
    deadline = time.monotonic() + within
    while not condition():
        if time.monotonic() > deadline:
            return False
        await asyncio.sleep(0.2)
    return True
