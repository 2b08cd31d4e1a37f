"""Generates what a client of the access test asks for, and how its requests are malformed."""

import random
from dataclasses import dataclass, field

STREAMS = ("cam1", "cam2", "site/cam1")

# Headers about which two parsers may disagree on whether a body of {} bytes follows.
AMBIGUOUS_LENGTHS = (
    "Note\r\nContent-Length: {}",
    ": note\r\nContent-Length: {}",
    "Content-Length: {0}\r\nContent-Length: {0}",
    "Content-Length: {}\r\ncontent-length: 0",
    "Content-Length: 0\r\nContent-Length: {}",
    "Content-Length : {}",
    "Content-Length:\t+{}",
    "Note: \xff\nContent-Length: {}",
    "Note: \xff\r\n Content-Length: {}",
    "Note: a\rContent-Length: {}",
)
# What precedes a request for the decoy, whose length replaces the braces. With the empty text, it is just pipelined.
PRELUDES = (
    *(f"OPTIONS * RTSP/1.0\r\nCSeq: 1\r\n{headers}\r\n\r\n" for headers in AMBIGUOUS_LENGTHS),
    "X * RTSP/1.0\r\nCSeq: 1\r\nContent-Length: {}\r\n\r\n",
    "RTSP/1.0 200 OK\r\nNote\r\nContent-Length: {}\r\n\r\n",
    "X",
    "$\0\0\1",
    "",
)
# Paths that could be taken for either the stream or the decoy.
SPELLINGS = ("{decoy}/../{}", "{decoy}/%2e%2e/{}", "{}/../{decoy}", "/{}", "{}/", "{}#/{decoy}", "{decoy}/trackID=0/{}")


@dataclass(frozen=True)
class Login:
    description: str
    user: str | None
    """Without a user, the secret is sent in the query."""
    secret: str = field(repr=False)
    is_ordinary: bool = True
    """Whether the fleet must accept it if MediaMTX does."""


@dataclass(frozen=True)
class Case:
    login: Login
    stream: str
    decoy: str = ""
    """Another stream, whose permission the client tries to use for `stream`."""
    publishes: bool = False
    prelude: str | None = None
    spelling: str = "{}"
    tunnel: bool = False
    starts_with_setup: bool = False

    @property
    def is_well_formed(self) -> bool:
        return self.prelude is None and self.spelling == "{}"


def generate(rng: random.Random, login: Login, number: int) -> Case:
    """Even numbers are well-formed. The others take the preludes in turn, so that a short run has them all."""
    stream, decoy = rng.sample(STREAMS, 2)
    publishes = rng.random() < 0.25
    return Case(
        login,
        stream,
        decoy,
        publishes,
        prelude=PRELUDES[number // 2 % len(PRELUDES)] if number % 8 in (1, 3, 5) else None,
        spelling=rng.choice(SPELLINGS) if number % 8 == 7 else "{}",
        tunnel=not publishes and rng.random() < 0.2,
        starts_with_setup=not publishes and rng.random() < 0.2,
    )


def permissions(rng: random.Random) -> list[dict]:
    """Returns valid permissions. Each publisher appends a unique suffix to its stream, so those are expressions."""
    reads = rng.sample([*STREAMS, *STREAMS, r"~^cam\d$", "~^site/", "~1$"], rng.randint(1, 2))
    publish = {"action": "publish", "path": f"~^{rng.choice(STREAMS)}-"}
    return [*({"action": "read", "path": path} for path in reads), publish]
