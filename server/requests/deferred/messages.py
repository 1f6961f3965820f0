"""The payloads of the request kind `SESSION`. Keys have their stored form."""

import msgspec

from everwrite.errors import EverwriteError
from everwrite.server.commands.handlers.command_table import is_write
from everwrite.server.common.settings.consistency import Level
from everwrite.server.requests.homes.forwarding.messages import Origin
from everwrite.server.requests.rpc.error_replies import error_reply

__all__ = ["Answer", "Command", "failed"]


class Command(msgspec.Struct, array_like=True, frozen=True):
    """A command with the state of its connection."""

    words: list[bytes]
    level: Level
    protocol: int
    positions: dict[int, int] | None  # the session's token; None without a session
    within_ms: int = 0  # a staleness bound
    until: int = 0  # the timestamp from which SERIAL must not run it; 0: none
    question: bytes = b""  # from a region on release 0.6; see previous_release.py
    relay: bool = False  # a node that does not lead all its keys may pass it on, once
    user: bytes = b""  # whose rules apply to the commands inside it; empty: all are allowed
    database: int = 0  # of a command that names no key
    view: int = 0  # the client's `KeyMap.view` if its database has regional keys, for the undeclared ones
    origin: Origin = Origin()


class Answer(msgspec.Struct, array_like=True, frozen=True):
    """The reply to a `Command`, what its session has seen by then, and the node that ran it, if any."""

    reply: bytes
    positions: dict[int, int]
    node: str = ""
    states: list[bytes] = []  # this and the last three fields: see previous_release.py
    ages: dict[str, float] = {}  # with a staleness bound: the age of each region in seconds
    others: list[str] = []  # further nodes that ran parts of it
    transactions: dict[int, int] = {}
    undeclared: list[bytes] = []
    omitted: dict[bytes, dict[int, int]] = {}


def failed(command: Command, error: EverwriteError) -> Answer:
    """The answer for an error."""
    return Answer(error_reply(error, writes=is_write(command.words)), {})
