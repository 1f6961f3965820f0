"""The users of a node: those in the store's replicated system registers, and the node's own passwords for `default`."""

from __future__ import annotations

import logging
import re
from collections.abc import Callable, Iterable, Mapping
from typing import Final

import msgspec
from msgspec.structs import replace

from everwrite.bindings.access import system_get, system_items, system_set
from everwrite.replica.store import Store
from everwrite.server.commands.auth.passwords import digest_of
from everwrite.server.commands.auth.policy import Policy
from everwrite.server.commands.auth.rules import DEFAULT, OPEN_DEFAULT, User

__all__ = ["NAME", "NO_PASSWORD", "PREFIX", "Directory", "decode_user", "encode_user"]

logger = logging.getLogger("everwrite.audit")

PREFIX: Final = b"user/"
NAME: Final = re.compile(rb"[^\s\0]{1,256}")
# The credential of a login that needed no password.
NO_PASSWORD: Final = b""
_RECORDS: Final = msgspec.msgpack.Decoder(User | tuple[User])


def encode_user(user: User | None) -> bytes:
    """The record of a user; empty for one that is deleted."""
    # Releases up to 0.3 would ignore a limit to databases. They cannot decode the array, and disable the user.
    return b"" if user is None else msgspec.msgpack.encode(user if user.all_databases else [user])


def decode_user(record: bytes) -> User | None:
    """The inverse of `encode_user`. Raises ValueError for a malformed record."""
    found = _RECORDS.decode(record) if record else None
    user: User | None = found[0] if isinstance(found, tuple) else found
    if user is not None and not (user.selectors and all(1 <= n <= 3 for s in user.selectors for _, n in s.keys)):
        raise ValueError("a user has a root selector, and key patterns allow reads, writes or both")
    return user


class Directory:
    """Keeps `policy` in step with the store.

    Attributes:
        users: By name, as they apply at this node.
        records: The stored record of each user, by name.
        local_digests: Of the passwords that this node's settings give the user `default`.
        watchers: Called with the previous `users` after each change.
    """

    def __init__(self, store: Store, policy: Policy) -> None:
        self.policy = policy
        self.users: dict[bytes, User] = {}
        self.records: dict[bytes, bytes] = {}
        self.local_digests: tuple[bytes, ...] = ()
        self.watchers: list[Callable[[Mapping[bytes, User]], object]] = []
        self._store = store
        self._items: list[tuple[bytes, bytes]] | None = None
        self.refresh()

    def set_local_passwords(self, passwords: Iterable[bytes]) -> None:
        """Require one of these passwords, or a stored one, of the user `default`."""
        digests = tuple(map(digest_of, passwords))
        if digests != self.local_digests:
            self.local_digests = digests
            self._apply()

    def refresh(self) -> None:
        """Take the changes that the store has received. Raises what reading the store raises."""
        items = system_items(self._store, PREFIX, with_empty=False)
        if items != self._items:
            self._items = items
            self.records = {name.removeprefix(PREFIX): record for name, record in items}
            self._apply()

    def refresh_user(self, name: bytes) -> None:
        """As `refresh` if this user has changed. Otherwise it reads no other user."""
        if NAME.fullmatch(name) and (system_get(self._store, PREFIX + name) or b"") != self.records.get(name, b""):
            self.refresh()

    def put(self, name: bytes, expected: bytes, record: bytes) -> bytes | None:
        """Store a user's record if it is `expected` now; else return what it is. Raises ValueError for a bad one.

        Call it in an atomic group, under the store's lock.
        """
        if not NAME.fullmatch(name):
            raise ValueError("the name is invalid")
        decode_user(record)
        current = system_get(self._store, PREFIX + name) or b""
        if current != expected:
            return current
        if record or current:
            system_set(self._store, PREFIX + name, record)
        return None

    def is_valid(self, name: bytes, credential: bytes) -> bool:
        """Whether a login with this credential, a password's digest or stored form, still holds."""
        user = self.users.get(name)
        if user is None or not user.enabled:
            return False
        return user.nopass or credential in user.passwords or (name == DEFAULT and credential in self.local_digests)

    def _apply(self) -> None:
        users = {DEFAULT: OPEN_DEFAULT}
        for name, record in self.records.items():
            try:
                user = decode_user(record)
            except ValueError as error:
                logger.error("users: the record of %r is unreadable, so it is disabled: %s [event=users]", name, error)
                user = User(b"")
            if user is not None:
                users[name] = user
        if self.local_digests:
            users[DEFAULT] = replace(users[DEFAULT], nopass=False)
        before, self.users = self.users, users
        self.policy.set_users(users, requires_login=not (users[DEFAULT].enabled and users[DEFAULT].nopass))
        for watcher in self.watchers:
            watcher(before)
