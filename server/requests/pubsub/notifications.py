"""Keyspace notifications: Redis's events for a command, derived from its row and from what it did to its keys."""

from __future__ import annotations

import time
from collections.abc import Callable, Iterator, Sequence
from functools import cache
from itertools import pairwise
from typing import Final, NamedTuple

from everwrite.crdt.database_keys import database_number, database_of, database_prefix, region_tag
from everwrite.crdt.key_map import KeyMap
from everwrite.server.commands.handlers.rows import Row
from everwrite.server.commands.resp.arguments import word
from everwrite.server.commands.resp.resp import reply_elements
from everwrite.server.commands.table.events import EVENT_RULES
from everwrite.server.requests.pubsub.topics import CHANNEL, REGIONAL, Publication

__all__ = ["KeyState", "Notifications", "split_database"]

# A stored key, and whether it existed before and after the command.
KeyState = tuple[bytes, bool, bool]
# Class, name and key.
Event = tuple[str, str, KeyState]

_CLASSES: Final = {
    "@string": "$", "@bitmap": "$", "@hyperloglog": "$", "@list": "l", "@set": "s", "@hash": "h", "@sortedset": "z",
    "@geo": "z", "@stream": "t", "@json": "d",
}  # fmt: skip
_REMOVALS: Final = frozenset({"del", "rename_from", "move_from", "json.del"})
_EXPIRY_OPTIONS: Final = frozenset({"ex", "px", "exat", "pxat"})


class _Command(NamedTuple):
    """A command that has changed the store."""

    name: str
    words: Sequence[bytes]
    keys: Sequence[KeyState]
    reply: bytes

    def has(self, option: str, start: int) -> bool:
        return any(word(each) == option for each in self.words[start:] if len(each) == len(option))


def split_database(stored: bytes) -> tuple[int, bytes]:
    """The database id of a stored key, and the key as its clients name it."""
    database = database_of(stored)
    return database, stored[len(database_prefix(database)) :] if database else stored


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
        self, row: Row, words: Sequence[bytes], keys: Sequence[KeyState], reply: bytes, *, changed: bool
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
            for kind, name, state in _with_lifetimes(_rule_of(row)(_Command(row.name, words, keys, reply))):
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
def _rule_of(row: Row) -> Callable[[_Command], list[Event]]:
    """By default a command has one event, named after it, on its destination or else its first key."""
    if row.name in EVENT_RULES:
        return _RULES[EVENT_RULES[row.name]]
    name = row.event
    kind = next((kind for category, kind in _CLASSES.items() if category in row.categories), "g")
    stores = len(row.keys) > 1 and any("OW" in spec.flags for spec in row.keys)
    at = -1 if stores and "OW" not in row.keys[0].flags else 0

    def rule(command: _Command) -> list[Event]:
        state = command.keys[at]
        if not name or ("quiet_at_zero" in row.flags and command.reply == b":0\r\n"):
            return []
        if stores and not state[2]:
            return [("g", "del", state)] if state[1] else []
        return [(kind, name, state)]

    return rule


def _set(command: _Command) -> list[Event]:
    options = [word(each) for each in command.words[3:] if len(each) <= 4]
    expires = command.name != "set" or not _EXPIRY_OPTIONS.isdisjoint(options)
    return [("$", "set", command.keys[0]), *([("g", "expire", command.keys[0])] if expires else [])]


def _set_many(command: _Command) -> list[Event]:
    options = command.words[2 + 2 * len(command.keys) :] if command.name == "msetex" else ()
    expiry = [] if _EXPIRY_OPTIONS.isdisjoint(map(word, options)) else [("g", "expire")]
    return [(kind, name, state) for state in command.keys for kind, name in (*expiry, ("$", "set"))]


def _delete(command: _Command) -> list[Event]:
    return [("g", "del", state) for state in dict.fromkeys(command.keys) if state[1]]


def _expire(command: _Command) -> list[Event]:
    state = command.keys[0]
    if not state[2]:
        return _delete(command)
    return [("g", "persist" if command.name == "getex" and command.has("persist", 2) else "expire", state)]


def _increment(command: _Command) -> list[Event]:
    """INCREX. Its handler announces a change of the TTL, which the reply does not show."""
    state = command.keys[0]
    return [("$", "incrbyfloat" if command.has("byfloat", 2) else "incrby", state)] if state[2] else _delete(command)


def _rename(command: _Command) -> list[Event]:
    verb = "rename" if command.name.startswith("rename") else "move"
    source, target = command.keys[0], command.keys[-1]
    if len(command.keys) == 1:
        target = database_prefix(int(command.words[2])) + split_database(source[0])[1], False, True
    return [("n", "new", target), ("g", f"{verb}_from", source), ("g", f"{verb}_to", target)]


def _copy(command: _Command) -> list[Event]:
    target = command.keys[1][0]
    # Inside a transaction or script the target's key does not show its database.
    for option, value in pairwise(command.words[3:]):
        if word(option) == "db":
            target = database_prefix(int(value)) + split_database(target)[1]
    return [("g", "copy_to", (target, False, True))]


def _move_item(command: _Command) -> list[Event]:
    sides = ("right", "left") if "rpoplpush" in command.name else (word(command.words[3]), word(command.words[4]))
    return [("l", f"{sides[1][0]}push", command.keys[1]), ("l", f"{sides[0][0]}pop", command.keys[0])]


def _move_member(command: _Command) -> list[Event]:
    return [("s", "srem", command.keys[0]), ("s", "sadd", command.keys[1])]


def _pop_first(command: _Command) -> list[Event]:
    """A pop from the first key that is not empty."""
    name = command.name.removeprefix("b")
    if name.endswith("mpop"):
        side = word(command.words[len(command.keys) + (3 if command.name.startswith("b") else 2)])
        name = f"{side[0]}pop" if name == "lmpop" else f"zpop{side}"
    return [("z" if name[0] == "z" else "l", name, state) for state in command.keys if state[1]][:1]


def _add_scored(command: _Command) -> list[Event]:
    # Only the form with INCR replies with a score.
    return [("z", "zadd" if command.reply.startswith(b":") else "zincr", command.keys[0])]


def _expire_fields(command: _Command) -> list[Event]:
    results = reply_elements(command.reply)
    return [
        ("h", name, command.keys[0]) for name, code in (("hexpire", 1), ("hdel", 2)) if b":%d\r\n" % code in results
    ]


def _change_fields(command: _Command) -> list[Event]:
    """HSETEX and HGETEX, whose options may also follow the fields."""
    words, sets = command.words, command.name == "hsetex"
    names, at = ["hset"] if sets else [], 2
    while at < len(words):
        option = word(words[at])
        if option == "fields":
            at += 1 + int(words[at + 1]) * (2 if sets else 1)
        elif option == "persist":
            names.append("hpersist")
        elif option in _EXPIRY_OPTIONS:
            at += 1
            now = time.time() * (1000 if option == "pxat" else 1) if option.endswith("at") else 0
            names.append("hexpire" if int(words[at]) > now else "hdel")
        at += 1
    return [("h", name, command.keys[0]) for name in names]


_RULES: Final[dict[str, Callable[[_Command], list[Event]]]] = {
    "set": _set,
    "set many": _set_many,
    "set documents": lambda command: [("d", "json.mset", state) for state in command.keys],
    "delete": _delete,
    "expire": _expire,
    "increment": _increment,
    "rename": _rename,
    "copy": _copy,
    "restore": lambda command: [("g", "restore", command.keys[0])] if command.keys[0][2] else _delete(command),
    "move item": _move_item,
    "move member": _move_member,
    "pop first": _pop_first,
    "add scored": _add_scored,
    "expire fields": _expire_fields,
    "change fields": _change_fields,
}
