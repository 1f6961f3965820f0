"""Keyspace notifications: Redis's events for a command, derived from its row and from what it did to its keys."""

from collections.abc import Callable, Iterator, Sequence
from functools import cache
from typing import Final

from everwrite.crdt.database_keys import database_number, region_tag
from everwrite.crdt.key_map import KeyMap
from everwrite.server.commands.handlers.events import Event, EventRule, Executed, KeyOutcome, split_database
from everwrite.server.commands.handlers.rows import Row
from everwrite.server.requests.pubsub.topics import CHANNEL, REGIONAL, Publication

__all__ = ["Notifications"]

_CLASSES: Final = {
    "@string": "$", "@bitmap": "$", "@hyperloglog": "$", "@list": "l", "@set": "s", "@hash": "h", "@sortedset": "z",
    "@geo": "z", "@stream": "t", "@json": "d",
}  # fmt: skip
_REMOVALS: Final = frozenset({"del", "rename_from", "move_from", "json.del"})


class Notifications:
    """Turns commands and expiry into messages. `flags` is notify-keyspace-events."""

    def __init__(self, key_map: Callable[[], KeyMap]) -> None:
        self._key_map = key_map
        self.flags = ""
        self._classes = ""
        self._side_effects: list[tuple[str, bytes]] = []

    def configure(self, flags: str) -> None:
        """Set the flags, which have been checked."""
        self.flags = flags
        self._classes = flags.replace("A", "g$lshzxetd") if "K" in flags or "E" in flags else ""

    def wants(self, classes: str) -> bool:
        """Whether events of any of these classes are published."""
        return any(each in self._classes for each in classes)

    def add_side_effect(self, kind: str, event: str, stored: bytes) -> None:
        """Have an event of class `kind` follow those of the running command, whose reply does not show it."""
        if kind in self._classes:
            self._side_effects.append((event, stored))

    def of_command(
        self, row: Row, words: Sequence[bytes], keys: Sequence[KeyOutcome], reply: bytes, *, changed: bool
    ) -> Iterator[Publication]:
        """The messages for a command that has run without an error."""
        side_effects, self._side_effects = self._side_effects, []
        hidden = {key for key, _, _ in keys if not self.is_selectable(key)}
        if keys and all(key in hidden for key, _, _ in keys):
            return
        if "m" in self._classes and not row.writes:
            for key, existed, _ in keys:
                if not existed and key not in hidden:
                    yield from self._messages(CHANNEL, "keymiss", key)
        if changed and keys:
            for kind, name, state in _with_lifetimes(_rule_of(row)(Executed(row.name, words, keys, reply))):
                if kind in self._classes and state[0] not in hidden:
                    yield from self._messages(CHANNEL, name, state[0])
            for name, key in side_effects:
                # Any other was left by a command that failed afterwards.
                if any(key == state[0] for state in keys):
                    yield from self._messages(CHANNEL, name, key)

    def of_expiry(self, key: bytes) -> list[Publication]:
        """The messages for a stored key that has expired. Every region publishes them for itself."""
        return (
            list(self._messages(REGIONAL, "expired", key)) if "x" in self._classes and self.is_selectable(key) else []
        )

    def of_eviction(self, key: bytes) -> list[Publication]:
        """The messages for a stored key that this node has evicted."""
        return list(self._messages(CHANNEL, "evicted", key))

    def is_selectable(self, stored: bytes) -> bool:
        """False for a standby copy, and for a generation that is sealed or being filled."""
        return self._key_map().number_of(stored) is not None

    def _messages(self, kind: int, event: str, stored: bytes) -> Iterator[Publication]:
        database, key = split_database(stored)
        key_map = self._key_map()
        if (number := key_map.number_of(stored)) is None:
            number = database_number(database)
        selected = key_map.ids[number]
        if key_map.is_regional(selected, key):
            if kind == CHANNEL and database_number(selected) != number:
                # The instance is taken over, and its own region's clients know it by its own number.
                yield from self._announcements(CHANNEL | region_tag(selected), database_number(selected), event, key)
            kind = REGIONAL
        yield from self._announcements(kind, number, event, key)

    def _announcements(self, kind: int, number: int, event: str, key: bytes) -> Iterator[Publication]:
        if "K" in self._classes:
            yield kind, b"__keyspace@%d__:%b" % (number, key), event.encode()
        if "E" in self._classes:
            yield kind, b"__keyevent@%d__:%b" % (number, event.encode()), key


def _with_lifetimes(events: list[Event]) -> Iterator[Event]:
    """Add `new` before the first event of a key that was created, and `del` after the last of one that was emptied."""
    first = {state[0]: at for at, (_, _, state) in reversed(list(enumerate(events)))}
    last = {state[0]: at for at, (_, _, state) in enumerate(events)}
    for at, event in enumerate(events):
        _, name, state = event
        key, existed, exists = state
        if at == first[key] and exists and name != "new" and (not existed or name == "restore"):
            yield "n", "new", state
        yield event
        if at == last[key] and existed and not exists and name not in _REMOVALS:
            yield "g", "del", state


@cache
def _rule_of(row: Row) -> EventRule:
    """By default a command has one event, named after it, on its destination or else its first key."""
    name = row.event
    if not isinstance(name, str):
        return name
    kind = next((kind for category, kind in _CLASSES.items() if category in row.categories), "g")
    stores = len(row.keys) > 1 and any("OW" in spec.flags for spec in row.keys)
    at = -1 if stores and "OW" not in row.keys[0].flags else 0

    def rule(command: Executed) -> list[Event]:
        state = command.keys[at]
        if not name or ("quiet_at_zero" in row.flags and command.reply == b":0\r\n"):
            return []
        if stores and not state[2]:
            return [("g", "del", state)] if state[1] else []
        return [(kind, name, state)]

    return rule
