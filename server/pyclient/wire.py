"""One connection's side of the protocol: bytes to send, replies found in what came. Sans-I/O.

hiredis does the framing of RESP3. Here is what the connection is set to, and how requests are numbered.
"""

import struct
from collections.abc import Callable, Sequence
from typing import Any, Final

import hiredis

from everwrite.client.addresses import Address
from everwrite.client.commands import Arg, word
from everwrite.client.news import Leader, LeaderMap, Levels
from everwrite.client.replies import ErrorReply, error_of
from everwrite.errors import EverwriteError, ProtocolError, ServerError

__all__ = ["RESET", "Identity", "Wire"]

# Of an id for EW.ONCE, and of the part that names who counts.
ID_BYTES: Final = 16
SLOT_BYTES: Final = 10

# How long a server lets a request wait for other replicas unless told otherwise (`request_timeout_ms`).
SERVER_WAIT_SECONDS: Final = 2.0
# Of the time that is left: so that what the server says in the end still arrives.
SERVER_SHARE: Final = 0.9

# A server that knows a time no shorter than this part of the right one needn't hear of that.
PATIENCE_MIN: Final = 0.7

_NOT_YET: Final = object()
# For SO_LINGER: closing a socket ends the connection at once (struct linger: on, for 0 seconds).
RESET: Final = struct.pack("ii", 1, 0)


class Identity:
    """Who the client is to a server: name of the connection, user, password and database."""

    def __init__(self, name: str, username: str | None, password: str | bytes | None, database: int = 0) -> None:
        self.database = database
        self.name = name
        self.username = username
        self.password = password

    def hello(self) -> tuple[Arg, ...]:
        """The command that opens a connection."""
        words: tuple[Arg, ...] = ("HELLO", 3)
        if self.username is not None or self.password is not None:
            words += ("AUTH", self.username or "default", self.password or "")
        return (*words, "SETNAME", self.name)

    def select_words(self) -> list[tuple[Arg, ...]]:
        """The command that selects the database on a new connection; none for database 0."""
        return [("SELECT", self.database)] if self.database else []

    def check_database(self, args: tuple[Arg, ...]) -> None:
        """Raise ValueError for a SELECT that would move a pooled connection to another database."""
        if len(args) == 2 and word(args[0]).upper() == b"SELECT" and word(args[1]) != word(self.database):
            raise ValueError(
                "execute: SELECT would change a connection that other calls use: give the client database="
            )


class Wire:
    """The state of one connection to the node at `address`.

    Invariant: `level` is what the server was last told and has confirmed; None: its own, as at the beginning.
    """

    def __init__(self, address: Address) -> None:
        self.address = address
        self.level: str | None = None
        self.greeted = False
        # The session's token that the connection has; None: it is in no session.
        self.token: bytes | None = None
        # What the node last reported on this connection; it identifies the node.
        self.reported: LeaderMap | None = None
        # The node has announced that it runs nothing more from this connection.
        self.closing = False
        self._knows_deadlines = True
        # How long the client waits for each command, as the server has been told with the greeting, or since; None: it
        # takes no such thing.
        self._patience: float | None = None
        self._slot = b""
        self._number = 0
        self._reader = hiredis.Reader(replyError=ErrorReply, notEnoughData=_NOT_YET)

    def feed(self, data: bytes) -> None:
        """Take what was received."""
        self._reader.feed(data)

    def take(self, replies: list[Any], count: int) -> bool:
        """Move replies that are complete to `replies`, up to `count`; whether it has them. Raises ProtocolError."""
        while len(replies) < count:
            try:
                reply = self._reader.gets()
            except hiredis.ProtocolError as error:
                raise ProtocolError(f"{self.address} sent invalid RESP3: {error}") from error
            if reply is _NOT_YET:
                return False
            if not isinstance(reply, hiredis.PushNotification):
                replies.append(reply)
            elif reply == [b"closing"]:
                self.closing = True
        return True

    def patience_words(self, seconds: float) -> list[tuple[Arg, ...]]:
        """The command that tells the server how long the client waits for each one from now on; none where it knows.

        A node that stood still, or has too much to do, then leaves undone what has been sent again elsewhere since.
        """
        known = self._patience is None or PATIENCE_MIN * seconds <= self._patience <= seconds
        if self.greeted and known:
            return []
        return [("EW.DEADLINE", max(1, int(seconds * SERVER_SHARE * 1000)), "EACH")]

    def accept_patience(self, reply: Any, seconds: float) -> None:
        """Look at the reply to `patience_words`; earlier servers, and others, take none, and aren't told again."""
        self._patience = None if isinstance(reply, ErrorReply) else seconds * SERVER_SHARE

    def deadline_words(self, seconds: float, level: str | None) -> list[tuple[Arg, ...]]:
        """The command that tells the server how long the next one may wait; none where it wouldn't wait longer."""
        if seconds >= SERVER_WAIT_SECONDS or not self._knows_deadlines or level == "ONE":
            return []
        return [("EW.DEADLINE", max(1, int(seconds * SERVER_SHARE * 1000)))]

    def accept_deadline(self, replies: Sequence[Any]) -> None:
        """Look at the reply to `deadline_words`: a server without deadlines isn't told any again."""
        self._knows_deadlines &= not any(isinstance(reply, ErrorReply) for reply in replies)

    def next_id(self, entropy: Callable[[int], bytes]) -> bytes:
        """A new id for EW.ONCE: a random name of this connection, and a number that grows.

        The server keeps one answer for a name and a key. Names are never used on two connections: on two nodes,
        whose clocks differ, an older answer could hide a newer one.
        """
        if not self._slot:
            self._slot = entropy(SLOT_BYTES)
        self._number += 1
        return self._slot + self._number.to_bytes(ID_BYTES - SLOT_BYTES, "big")

    @property
    def settled(self) -> bool:
        """Whether everything that was received has been taken."""
        return not self._reader.has_data()

    def accept(self, greeting: Any) -> None:
        """Look at the reply to `Identity.hello`. Raises what the server said."""
        if isinstance(greeting, ErrorReply):
            raise error_of(str(greeting))[0]
        if not isinstance(greeting, dict) or greeting.get(b"proto") != 3:
            raise ProtocolError(f"{self.address} doesn't speak RESP3: it answered HELLO 3 with {greeting!r:.100}")
        self.greeted = True

    def accept_database(self, replies: Sequence[Any]) -> None:
        """Look at the reply to `Identity.select_words`. Raises what the server said."""
        _raise_errors(replies)

    def level_words(self, level: str | None) -> list[tuple[Arg, ...]]:
        """The commands that bring the connection to this level (None: the server's own); often none."""
        return [] if level == self.level else [("EW.CONSISTENCY", level or "DEFAULT")]

    def accept_level(self, replies: Sequence[Any], level: str | None) -> None:
        """Look at the replies to `level_words`. Raises what the server said."""
        for reply in replies:
            if isinstance(reply, ErrorReply):
                raise self._level_refused(str(reply), level)
        self.level = level

    def token_words(self, token: bytes | None) -> list[tuple[Arg, ...]]:
        """The command that gives the connection this session's token (None: none); often none is needed."""
        return [] if token == self.token else [("EW.TOKEN", "NONE" if token is None else token)]

    def accept_token(self, replies: Sequence[Any], token: bytes | None) -> None:
        """Look at the reply to `token_words`. Raises what the server said."""
        _raise_errors(replies)
        self.token = token

    def fits(self, level: str | None, token: bytes | None) -> bool:
        """Whether a request at this level, of this session, needs no words before it."""
        return level == self.level and token == self.token

    def reaches(self, leader: Leader, levels: Levels | None) -> bool:
        """Whether the node is known to be `leader`, with these default `levels` (None: any)."""
        node = self.reported
        return node is not None and node.store == leader.store and levels in (None, node.levels)

    def _level_refused(self, text: str, level: str | None) -> EverwriteError:
        if text.startswith("ERR unknown command"):
            return ServerError(
                f"consistency={level!r}: the server at {self.address} does not support consistency levels; "
                "leave it out, or use a newer server"
            )
        return error_of(text)[0]


def _raise_errors(replies: Sequence[Any]) -> None:
    for reply in replies:
        if isinstance(reply, ErrorReply):
            raise error_of(str(reply))[0]


def packed(words: tuple[Arg, ...]) -> bytes:
    """A command as it is sent."""
    data: bytes = hiredis.pack_command(words)  # type: ignore[arg-type]  # its stub says: exactly one word
    return data
