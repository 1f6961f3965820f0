"""A data node's poll of the witness, its reply, and the node's report on it."""

from collections.abc import Iterable

import msgspec

from everwrite.server.common.settings.global_config import Document
from everwrite.server.control.region_health.health import Finding
from everwrite.server.requests.homes.moves import Move

__all__ = ["Poll", "PollReply", "VoteCount", "WitnessView", "digest_of"]


class VoteCount(msgspec.Struct, array_like=True, frozen=True):
    """How often a witness's store has saved votes, and the highest epoch for which it may have voted."""

    store_id: int
    saves: int
    epoch: int


class Poll(msgspec.Struct, array_like=True, frozen=True):
    """The sender's health, and what the log would tell a data region.

    Attributes:
        regions: All data regions.
        founded, epoch: Those of the sender's configuration document.
        votes: From the last reply that the sender has got.
        document: That document, if the witness may lack it.
        moves: The newest move of each prefix, if the witness may lack one.
        digest: `digest_of` those moves, also if they are left out.
    """

    finding: Finding
    regions: list[str]
    founded: tuple[int, int]
    epoch: int
    votes: VoteCount | None = None
    document: Document | None = None
    moves: list[Move] = []
    digest: int = 0


class PollReply(msgspec.Struct, array_like=True, frozen=True):
    """How the witness finds the `regions`, and its configuration.

    The `document` is sent if the poller's is older, and the `moves` if the poller's differ. `stale` is
    `HomeGrantor.stale`.
    """

    regions: dict[str, Finding]
    founded: tuple[int, int]
    epoch: int
    votes: VoteCount
    document: Document | None = None
    software: str = ""
    certificate_expires: int | None = None  # Unix seconds
    moves: list[Move] = []
    stale: dict[bytes, str] = {}


class WitnessView(msgspec.Struct, frozen=True, kw_only=True):
    """The witness in a node's status report. `error` is empty while it answers."""

    region: str
    address: str
    error: str = ""
    votes: bool = False  # on the configuration
    software: str = ""
    certificate_expires: int | None = None


def digest_of(moves: Iterable[Move]) -> int:
    """A number that changes when any of the moves is superseded."""
    return sum(sum(move.order) for move in moves) % (1 << 64)
