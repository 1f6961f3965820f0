"""Merges concurrent edits of a user: each has its effect, and a revocation wins over a conflicting grant. Pure.

Each store that edits a user keeps a `History`; docs/internals/formats/users.md has the format and the merge rule.
"""

from collections.abc import Iterable, Mapping, Sequence
from contextlib import suppress
from typing import Final

import msgspec
from msgspec.structs import replace

from everwrite.crdt.clock import merge
from everwrite.server.commands.auth.rules import READ, WRITE, RuleError, Selector, User, apply_rules
from everwrite.server.commands.handlers.command_table import BY_NAME

__all__ = ["History", "extended", "merged"]

EDITS_MAX: Final = 32


class Edit(msgspec.Struct, array_like=True, frozen=True):
    """One ACL command. `clock` is a vector clock by store that includes this edit. `rules` is None for a deletion."""

    store: int
    clock: dict[int, int]
    rules: tuple[bytes, ...] | None

    @property
    def order(self) -> tuple[int, int]:
        """A total order that respects causality."""
        return self.clock[self.store], self.store

    def has_seen(self, other: Edit) -> bool:
        """Whether `other` is this edit or precedes it."""
        return self.clock.get(other.store, 0) >= other.clock[other.store]


class History(msgspec.Struct, array_like=True, frozen=True):
    """A store's latest edits of a user, oldest first, and the user after the last one."""

    user: User | None
    edits: tuple[Edit, ...]


def extended(histories: Mapping[int, History], store: int, user: User | None, rules: Sequence[bytes]) -> History:
    """The history of `store` after `rules` have turned the merged user into `user`."""
    clock = merge(*(history.edits[-1].clock for history in histories.values()))
    edit = Edit(store, {**clock, store: max(clock.values(), default=0) + 1}, None if user is None else tuple(rules))
    replaces_all = user is None or b"reset" in map(bytes.lower, rules)
    edits = [edit] if replaces_all or store not in histories else [*histories[store].edits, edit]
    if len(edits) > EDITS_MAX:
        # The forgotten edits may be revocations, so a user that has missed them must not be able to log in.
        edits[:2] = [replace(edits[1], rules=(b"resetpass",))]
    return History(user, tuple(edits))


def merged(histories: Mapping[int, History]) -> User | None:
    """The user after all edits of one or more histories."""
    latest = max(histories.values(), key=lambda history: history.edits[-1].order)
    edits = sorted((edit for history in histories.values() for edit in history.edits), key=lambda edit: edit.order)
    user = latest.user
    for missed in edits:
        if not latest.edits[-1].has_seen(missed):
            user = _replay(user, [missed])
            concurrent = [edit for edit in edits if not edit.has_seen(missed) and not missed.has_seen(edit)]
            user = _common(user, _replay(user, concurrent))
    return user


def _replay(user: User | None, edits: Iterable[Edit]) -> User | None:
    for edit in edits:
        user = None if edit.rules is None else user or User(b"")
        for rule in edit.rules or ():
            with suppress(RuleError):  # such as the removal of a password that is gone already
                user = user and apply_rules(user, [rule])
    return user


def _common(one: User | None, other: User | None) -> User | None:
    """The user with only the logins and rights that both have."""
    if one is None or other is None:
        return None
    if one.nopass:
        one, other = other, one
    passwords = tuple(each for each in one.passwords if other.nopass or each in other.passwords)
    root = _common_selector(one.selectors[0], other.selectors[0])
    selectors = dict.fromkeys(each for each in one.selectors[1:] if each in other.selectors[1:])
    return User(one.salt, one.enabled and other.enabled, one.nopass and other.nopass, passwords, (root, *selectors))


def _common_selector(one: Selector, other: Selector) -> Selector:
    if other.allowed() < one.allowed():
        one, other = other, one
    # A first argument can be denied only with its whole command.
    names = {name if name.decode() in BY_NAME else name.split(b"|")[0] for name in one.allowed() - other.allowed()}
    everything = b"*", READ | WRITE
    keys, theirs = (other.keys, dict(one.keys)) if everything in one.keys else (one.keys, dict(other.keys))
    shared = ((pattern, access & (theirs.get(pattern, 0) | theirs.get(b"*", 0))) for pattern, access in keys)
    channels = [each for each in one.channels if each in other.channels or b"*" in other.channels]
    return Selector(
        (*one.commands, *(b"-" + name for name in sorted(names))),
        tuple(each for each in shared if each[1]),
        other.channels if b"*" in one.channels else tuple(channels),
        one.databases & other.databases,
    )
