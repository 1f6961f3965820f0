"""The `event` column of a row, for commands whose keyspace events depend on their arguments or their reply."""

from collections.abc import Callable, Sequence
from typing import Final, NamedTuple

from everwrite.crdt.database_keys import database_of, database_prefix
from everwrite.server.commands.resp.arguments import word

# A stored key, and whether it existed before and after the command.
KeyOutcome = tuple[bytes, bool, bool]
# Its class as in notify-keyspace-events, its name and its key. `new`, and `del` of an emptied key, are added later.
Event = tuple[str, str, KeyOutcome]

EXPIRY_OPTIONS: Final = frozenset({"ex", "px", "exat", "pxat"})


class Executed(NamedTuple):
    """A command that has changed the store."""

    name: str
    words: Sequence[bytes]
    keys: Sequence[KeyOutcome]
    reply: bytes

    def has(self, option: str, start: int) -> bool:
        """Whether an option, in lower case, is among the words from `start` on."""
        return any(word(each) == option for each in self.words[start:] if len(each) == len(option))


EventRule = Callable[[Executed], list[Event]]


def split_database(stored: bytes) -> tuple[int, bytes]:
    """The database id of a stored key, and the key as its clients name it."""
    database = database_of(stored)
    return database, stored[len(database_prefix(database)) :] if database else stored


def deletion_events(command: Executed) -> list[Event]:
    """`del` for each key that existed."""
    return [("g", "del", state) for state in dict.fromkeys(command.keys) if state[1]]


def expiry_events(command: Executed) -> list[Event]:
    """A change of the first key's TTL, which may have deleted it."""
    state = command.keys[0]
    if not state[2]:
        return deletion_events(command)
    return [("g", "persist" if command.name == "getex" and command.has("persist", 2) else "expire", state)]


def first_pop_events(command: Executed) -> list[Event]:
    """A pop from the first key that is not empty."""
    name = command.name.removeprefix("b")
    if name.endswith("mpop"):
        side = word(command.words[len(command.keys) + (3 if command.name.startswith("b") else 2)])
        name = f"{side[0]}pop" if name == "lmpop" else f"zpop{side}"
    return [("z" if name[0] == "z" else "l", name, state) for state in command.keys if state[1]][:1]
