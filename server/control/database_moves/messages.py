"""The requests of the kind INSTANCES, and their answers."""

from __future__ import annotations

from typing import Final

import msgspec

from everwrite.server.common.settings.global_config import Document

__all__ = [
    "REQUESTS", "Ahead", "Clear", "Copy", "Current", "Discard", "Done", "Job", "LateKey", "ListLate", "News", "Order",
    "Outcome", "Show", "ShowLate", "States", "Transfer",
]  # fmt: skip


class _Request(msgspec.Struct, array_like=True, frozen=True, tag_field="kind"):
    pass


class Current(_Request, frozen=True, tag=1):
    """From a node that has just started with the configuration `version`. Answered with `News`."""

    version: int


class News(msgspec.Struct, array_like=True, frozen=True):
    """A newer configuration, if there is one. `settled`: the answering node is not starting itself."""

    document: Document | None
    settled: bool


# -- an operator's orders, answered with `Outcome`


class Transfer(_Request, frozen=True, tag=2):
    """Have the region `to` serve the instance: as database `alias`, or as its own if it is `region`."""

    number: int
    region: str
    to: str
    alias: int = 0
    force: bool = False


class Discard(_Request, frozen=True, tag=3):
    """Delete the sealed generations of an instance."""

    number: int
    region: str
    force: bool = False


class Show(_Request, frozen=True, tag=4):
    """List all instances."""


class ShowLate(_Request, frozen=True, tag=5):
    """One page of the writes beyond the seals of an instance, from the stored key `start` on."""

    number: int
    region: str
    start: bytes = b""


class Outcome(msgspec.Struct, array_like=True, frozen=True):
    """The JSON `result` of an order, None while it runs, or an `error`. `invalid`: a retry cannot succeed."""

    result: bytes | None = None
    error: str = ""
    invalid: bool = False


# -- jobs on the keys of a database id in some of a node's partitions, answered with `Done`


class Copy(_Request, frozen=True, tag=6):
    """Copy the keys to the database id `target`, after applying `positions` if that succeeds in time.

    The copy includes the keys that the regions `witnesses` have ahead of `positions`.
    """

    database: int
    target: int
    positions: dict[int, int]
    force: bool
    partitions: frozenset[int] = frozenset()
    witnesses: tuple[str, ...] = ()


class Clear(_Request, frozen=True, tag=7):
    """Delete the keys, after applying `positions`."""

    database: int
    positions: dict[int, int] = {}
    force: bool = False
    partitions: frozenset[int] = frozenset()


class ListLate(_Request, frozen=True, tag=8):
    """One page of the writes beyond `positions`, from the stored key `start` on."""

    database: int
    positions: dict[int, int]
    start: bytes
    partitions: frozenset[int] = frozenset()


class LateKey(msgspec.Struct, array_like=True, frozen=True):
    """A stored key, and its elements that were written beyond a seal."""

    key: bytes
    kind: str
    elements: tuple[tuple[bytes, bytes], ...]


class Done(msgspec.Struct, array_like=True, frozen=True):
    """How many `keys` were copied or deleted, and the `positions` of a copy; or a page, and the next one's `start`."""

    keys: int = 0
    positions: dict[int, int] = {}
    late: list[LateKey] = []
    start: bytes | None = None


class Ahead(_Request, frozen=True, tag=9):
    """To a node, which passes it on in its region: the keys of a database id with writes beyond `positions`."""

    database: int
    positions: dict[int, int]
    passed_on: bool = False


class States(msgspec.Struct, array_like=True, frozen=True):
    """The answer to `Ahead`: stored keys with their states, and the `Store.transaction_positions` of these."""

    states: list[tuple[bytes, bytes]] = []
    transactions: dict[int, int] = {}


Order = Transfer | Discard | Show | ShowLate
Job = Copy | Clear | ListLate
REQUESTS: Final = msgspec.msgpack.Decoder(Current | Order | Job | Ahead)
