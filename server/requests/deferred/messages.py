"""The payloads of the request kinds `SESSION` and `HOME_PIPELINE`. Keys have their stored form."""

from __future__ import annotations

import msgspec

from everwrite.errors import EverwriteError, Unavailable
from everwrite.server.commands.handlers.command_table import is_write
from everwrite.server.common.settings.consistency import Level
from everwrite.server.requests.rpc.error_replies import error_reply
from everwrite.server.requests.rpc.rpc import no_answer

__all__ = ["Answer", "Batch", "Command", "Done", "Origin", "Show", "failed"]


class Origin(msgspec.Struct, array_like=True, frozen=True):
    """What a home has to know of the client's region."""

    contexts: dict[bytes, dict[int, int]] = {}  # the causal contexts of declared keys that it must see
    after: dict[int, int] = {}  # log positions that cover the other keys
    code: dict[bytes, bytes] = {}  # `HomeRuns.code_of` there
    selectable: list[int] = []  # the `KeyMap.view` of each database there
    writable: list[int] = []  # those of them that this home writes, as after a drain or takeover
    regions: list[str] = []  # under residency rules: those through which the reply passes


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
    view: int = 0  # the client's `KeyMap.view` if its database has regional keys, for the undeclared ones
    origin: Origin = Origin()
    following: list[list[bytes]] = []  # the rest of its pipeline; those without a reply in the `Answer` were not run

    @property
    def writes(self) -> bool:
        """Whether it, or a following command, may change the store."""
        return any(map(is_write, (self.words, *self.following)))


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
    omitted: dict[bytes, dict[int, int]] = {}  # see `HomeForwarder.omitted`


def failed(command: Command, error: EverwriteError) -> Answer:
    """The answer for an error. Unless nothing was done, the following commands have an unknown outcome."""
    unknown = () if isinstance(error, Unavailable) else command.following
    rest = (error_reply(no_answer(writes=is_write(words))) for words in unknown)
    return Answer(error_reply(error, writes=is_write(command.words)) + b"".join(rest), {})


class Batch(msgspec.Struct, array_like=True, frozen=True, tag_field="kind", tag=1):
    """A `Command` with those that follow it."""

    commands: list[list[bytes]]
    level: Level
    protocol: int
    user: bytes
    reserved: bool = False
    view: int = 0
    origin: Origin = Origin()


class Done(msgspec.Struct, array_like=True):
    """The `Answer` to a `Batch`, with the states by key."""

    replies: list[bytes] = []
    states: dict[bytes, list[bytes]] = {}
    transactions: dict[int, int] = {}
    omitted: dict[bytes, dict[int, int]] = {}


class Show(msgspec.Struct, array_like=True, frozen=True, tag_field="kind", tag=2):
    """To the leader of `keys` in the client's region: the arguments of `HomeForwarder.show`."""

    keys: list[bytes]
    states: list[bytes]
    level: Level
    transactions: dict[int, int]
    omitted: dict[bytes, dict[int, int]] = {}
