"""The catalogue of steps, and the generator that draws from it. A step is a tuple of words: its kind and arguments."""

import random
from collections.abc import Callable
from typing import NamedTuple

# What the clients of the floating address must not notice.
PLANNED = "no client loses a frame or its connection"
LOCAL = "only the clients of the machine in the first argument may be disconnected"
DISRUPTIVE = "any client may be disconnected"


class Kind(NamedTuple):
    perform: Callable
    choices: Callable
    """Returns all tuples of arguments that are possible in a model's state."""
    impact: str
    weight: int
    is_essential: bool


KINDS = {}


def step(choices, impact=PLANNED, weight=2, is_essential=False):
    """Adds a function to the catalogue. A run needs the essential kinds to start, to grow and to recover."""

    def register(function):
        KINDS[function.__name__.replace("_", "-")] = Kind(function, choices, impact, weight, is_essential)
        return function

    return register


def repair(choices, impact=PLANNED):
    return step(choices, impact, weight=10, is_essential=True)


def is_possible(model, words):
    return words[1:] in KINDS[words[0]].choices(model)


def generate(seed, count, model, without=()):
    """Yields steps. The caller performs each one, which changes the model, before it takes the next.

    Each seed favours some kinds and omits others, because an even mix rarely repeats related steps (swarm testing).
    Each kind has its own random numbers, so that a new kind changes few of the existing sequences.
    """
    weights = {
        name: kind.weight * (1 if kind.is_essential else random.Random(f"{seed} {name}").choice((0, 1, 1, 3)))
        for name, kind in KINDS.items()
        if name not in without
    }
    for number in range(count):
        offers = []
        for name, weight in weights.items():
            if weight and (choices := list(KINDS[name].choices(model))):
                rng = random.Random(f"{seed} {name} {number}")
                is_urgent = name == "join" and len(model.machines) < 2
                offers.append((rng.expovariate(weight * (10 if is_urgent else 1)), (name, *rng.choice(choices))))
        yield min(offers)[1]


def parse(text):
    """Reads a transcript. Everything after a # is a comment."""
    found = []
    for number, line in enumerate(text.splitlines(), 1):
        if words := tuple(line.partition("#")[0].split()):
            if words[0] not in KINDS:
                raise ValueError(f"line {number}: {words[0]!r} is not a step; use one of {', '.join(KINDS)}")
            found.append(words)
    return found


def shorten(steps, still_fails):
    """Removes ever smaller groups of steps while the failure remains. The first step, which starts the fleet, stays."""
    size = max(1, len(steps) // 2)
    while size:
        end = len(steps)
        while end > 1:
            start = max(1, end - size)
            if still_fails(shorter := steps[:start] + steps[end:]):
                steps = shorter
            end = start
        size //= 2
    return steps
