"""The payloads of the request kinds `SESSION` and `HOME_PIPELINE`. Keys have their stored form."""

from __future__ import annotations

import msgspec

from everwrite.server.common.settings.consistency import Level

__all__ = ["Answer", "Batch", "Command", "Done", "Show"]


class Command(msgspec.Struct, array_like=True, frozen=True):
    """A command with the state of its connection."""

    words: list[bytes]
    level: Level
    protocol: int
    positions: dict[int, int] | None  # the session's token; None without a session
    within_ms: int = 0  # a staleness bound
    until: int = 0  # the timestamp from which SERIAL must not run it; 0: none
    question: bytes = b""  # from another region: the home returns the states that this does not cover
    relay: bool = False  # a node that does not lead all its keys may pass it on, once
    user: bytes = b""  # whose rules apply to the commands inside it; empty: all are allowed
    database: int = 0  # of a command that names no key
    # What the home must see: the causal contexts of declared keys, and log positions for the undeclared ones.
    contexts: dict[bytes, dict[int, int]] = {}
    after: dict[int, int] = {}
    view: int = 0  # the client's `KeyMap.view` if its database has regional keys, for the undeclared ones
    writes_view: bool = False  # the home also writes these regional keys, as after a drain
    code: dict[bytes, bytes] = {}  # `HomeRuns.code_of` at the sender


class Answer(msgspec.Struct, array_like=True, frozen=True):
    """The reply to a `Command`, what its session has seen by then, and the node that ran it, if any."""

    reply: bytes
    positions: dict[int, int]
    node: str = ""
    states: list[bytes] = []
    ages: dict[str, float] = {}  # with a staleness bound: the age of each region in seconds
    others: list[str] = []  # further nodes that ran parts of it
    transactions: dict[int, int] = {}  # the log positions that `states` and `undeclared` need
    undeclared: list[bytes] = []  # other keys that it wrote at its home


class Batch(msgspec.Struct, array_like=True, frozen=True, tag_field="kind", tag=1):
    """Pipelined commands for a home. `is_run`: a node of the home has sent them to the leader of all their keys."""

    commands: list[list[bytes]]
    level: Level
    protocol: int
    user: bytes
    is_run: bool = False
    after: dict[int, int] = {}  # as in `Command`, but also for declared keys
    view: int = 0
    writes_view: bool = False
    code: dict[bytes, bytes] = {}


class Done(msgspec.Struct, array_like=True):
    """The replies to the first commands of a `Batch`, the small states of their keys, and the positions these need.

    A command without a reply was not run, and neither was any behind it.
    """

    replies: list[bytes] = []
    states: dict[bytes, list[bytes]] = {}
    transactions: dict[int, int] = {}


class Show(msgspec.Struct, array_like=True, frozen=True, tag_field="kind", tag=2):
    """To the leader of `keys` in the client's region: the arguments of `Homes.show`."""

    keys: list[bytes]
    states: list[bytes]
    level: Level
    transactions: dict[int, int]
