"""CLIENT TRACKING at the leader: reports the keys that change in its store, whichever region wrote them."""

from collections import OrderedDict, deque
from collections.abc import Callable, Sequence
from hashlib import blake2b, sha1
from typing import TYPE_CHECKING, Final

from everwrite.bindings import access
from everwrite.errors import StorageError
from everwrite.keys.changes.change_cursor import ChangeCursor
from everwrite.server.commands.handlers.command_table import has_flag
from everwrite.server.commands.handlers.events import split_database
from everwrite.server.requests.pubsub.topics import FLUSH, TRACKING, Publication

if TYPE_CHECKING:
    from everwrite.replica.store import Store
    from everwrite.server.requests.reactor.events import Events

__all__ = ["ALL_KEYS", "WITH_COMMANDS", "Changes", "fingerprint", "script_name"]

# The topics of tracking clients. Those with NOLOOP also need the command that made each change.
ALL_KEYS: Final = (TRACKING, b"")
WITH_COMMANDS: Final = (TRACKING, b"noloop")
COMMANDS_MAX: Final = 65536
EXPIRED_MAX: Final = 16384
SCRIPT_NAME_BYTES_MAX: Final = 128


def fingerprint(words: Sequence[bytes]) -> bytes:
    """Identifies a command both at the client's node and at the leader, where its keys have their stored form."""
    digest = blake2b(digest_size=12)
    for each in words:
        each = split_database(each)[1]
        digest.update(b"%d:" % len(each))
        digest.update(each)
    return digest.digest()


def script_name(words: Sequence[bytes]) -> bytes:
    """Identifies the script or function that a command runs, whatever its arguments."""
    if has_flag(words, "script_body"):
        return sha1(words[1], usedforsecurity=False).hexdigest().encode()
    return words[1][:SCRIPT_NAME_BYTES_MAX].lower()


class Changes:
    """Follows `store` while it is `open`. `is_selectable(stored key)`: whether clients here can read it."""

    def __init__(self, store: Store, events: Events, is_selectable: Callable[[bytes], bool]) -> None:
        self._is_selectable = is_selectable
        self._store = store
        self._events = events
        self._stream: ChangeCursor | None = None
        # Commands that the stream has not reached: the timestamps before and after each, and its fingerprint.
        self._commands: deque[tuple[int, int, bytes]] = deque(maxlen=COMMANDS_MAX)
        # Keys whose expiry was reported, and that have not changed since.
        self._expired: OrderedDict[bytes, None] = OrderedDict()

    @property
    def is_open(self) -> bool:
        """Whether changes are being reported."""
        return self._stream is not None

    def open(self) -> None:
        """Report changes from now on."""
        if self._stream is None:
            self._stream = self._events.changes = ChangeCursor(self._store)

    def close(self) -> None:
        """Stop reporting changes."""
        if self._stream is not None:
            self._stream.close()
            self._stream = self._events.changes = None
            self._commands.clear()
            self._expired.clear()

    def note_command(self, words: Sequence[bytes], before: int, after: int) -> None:
        """A command has made this node's changes with timestamps above `before`, up to `after`."""
        self._commands.append((before, after, fingerprint(words)))

    def note_expired(self, key: bytes) -> None:
        """The expiry of a stored key has been reported, so its removal need not be."""
        self._expired[key] = None
        if len(self._expired) > EXPIRED_MAX:
            self._expired.popitem(last=False)

    def _is_removal_of_expired(self, key: bytes) -> bool:
        if key not in self._expired:
            return False
        del self._expired[key]
        try:
            return access.kind(self._store, key) == "none"
        except StorageError:
            return False  # a second invalidation is harmless

    def next_messages(self) -> list[Publication] | None:
        """The messages for the next changes; None if there are none."""
        if self._stream is None:
            return None
        if (changes := self._stream.next_changes()) is None:
            self._commands.clear()
            self._expired.clear()
            return [(FLUSH, b"", b"")]
        if not changes:
            return None
        leads, commands = self._events.leads, self._commands
        # One message for each key and command.
        messages: dict[tuple[bytes, int], Publication] = {}
        for key, timestamp, _ in changes:
            while commands and commands[0][1] < timestamp:
                commands.popleft()
            _, end, command = commands[0] if commands and commands[0][0] < timestamp else (0, 0, b"")
            if leads(key) and self._is_selectable(key) and not self._is_removal_of_expired(key):
                messages[key, end] = TRACKING, split_database(key)[1], command
        return list(messages.values())
