"""The users of a node: those in the store's replicated system registers, and the node's own passwords for `default`."""

import logging
import re
from collections.abc import Callable, Iterable, Mapping, Sequence
from typing import Final

import msgspec
from msgspec.structs import replace

from everwrite.bindings.access import system_get, system_items, system_set
from everwrite.replica.store import Store
from everwrite.server.commands.auth.edits import History, extended, merged
from everwrite.server.commands.auth.passwords import digest_of
from everwrite.server.commands.auth.policy import Policy
from everwrite.server.commands.auth.rules import DEFAULT, OPEN_DEFAULT, User

__all__ = ["CERTIFICATE", "NAME", "NO_PASSWORD", "PREFIX", "Directory", "decode_user", "encode_user", "stored_users"]

logger = logging.getLogger("everwrite.audit")

PREFIX: Final = b"user/"
HISTORY_PREFIX: Final = b"user-edits/"
# An edit that loses in the user's register changes only a history, so each refresh rereads those of so many users.
REREAD_USERS: Final = 256
NAME: Final = re.compile(rb"[^\s\0]{1,256}")
# The credential of a login that needed no password.
NO_PASSWORD: Final = b""
# The credential of a login by TLS certificate. No digest has its length.
CERTIFICATE: Final = b"certificate"
_RECORDS: Final = msgspec.msgpack.Decoder(User | tuple[User])
_HISTORIES: Final = msgspec.msgpack.Decoder(History)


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


def stored_users(store: Store) -> dict[bytes, bytes]:
    """The record of each user, by name, with concurrent edits merged."""
    names = (key.removeprefix(PREFIX) for key, _ in system_items(store, PREFIX, with_empty=False))
    return {name: record for name in names if (record := _record(store, name))}


def _histories(store: Store, name: bytes) -> dict[int, History]:
    items = system_items(store, HISTORY_PREFIX + name + b"\0")
    return {int(key.rpartition(b"\0")[2], 16): _HISTORIES.decode(value) for key, value in items}


def _record(store: Store, name: bytes) -> bytes:
    record = system_get(store, PREFIX + name) or b""
    histories = _histories(store, name) if record else {}
    return encode_user(merged(histories)) if histories else record


class Directory:
    """Keeps `policy` in step with the store.

    Attributes:
        users: By name, as they apply at this node.
        records: The record of each user, by name.
        assumed_default: The record that applies to `default` until the store has one.
        keeps_histories: Whether the cluster version allows the histories that merge concurrent edits.
        local_digests: Of the passwords that this node's settings give the user `default`.
        watchers: Called after each change, with the earlier form of the users that have changed or gone.
    """

    def __init__(self, store: Store, policy: Policy) -> None:
        self.policy = policy
        self.users: dict[bytes, User] = {}
        self.records: dict[bytes, bytes] = {}
        self.assumed_default = b""
        self.keeps_histories = False
        self.local_digests: tuple[bytes, ...] = ()
        self.watchers: list[Callable[[Mapping[bytes, User]], object]] = []
        self._store = store
        self._items: list[tuple[bytes, bytes]] = []
        self._unlisted: set[bytes] = set()  # read since `_items`, which may never list them
        self._turn = 0  # the next of `_items` whose histories are reread
        self._position: object = None  # of the store's logs at the last refresh
        self._unread = 0  # how many users' histories have not been reread since it changed
        self._apply()
        self.refresh()

    def set_local_passwords(self, passwords: Iterable[bytes]) -> None:
        """Require one of these passwords, or a stored one, of the user `default`."""
        digests = tuple(map(digest_of, passwords))
        if digests != self.local_digests:
            self.local_digests = digests
            self._apply()

    def assume_default(self, record: bytes) -> None:
        """Set `assumed_default`."""
        if record != self.assumed_default and DEFAULT not in self.records:
            self.assumed_default = record
            self._apply()

    def refresh(self) -> None:
        """Take the changes that the store has received. Raises what reading the store raises."""
        position = self._store.statistics()["log_end"], self._store.applied_dict()
        if position == self._position and self._unread <= 0:
            return
        items = system_items(self._store, PREFIX, with_empty=False)
        start = self._turn if self._turn < len(items) else 0
        self._turn = start + REREAD_USERS
        changed = set() if items == self._items else {*items} ^ {*self._items}
        self._reread(self._unlisted | {key.removeprefix(PREFIX) for key, _ in (*changed, *items[start : self._turn])})
        self._unread = (self._unread if position == self._position else len(items)) - len(items[start : self._turn])
        self._items, self._unlisted, self._position = items, set(), position

    def refresh_user(self, name: bytes) -> None:
        """Take the changes of one user. It reads no other user."""
        if NAME.fullmatch(name):
            self._reread([name])
            self._unlisted |= self.records.keys() & {name}

    def put(self, name: bytes, expected: bytes, record: bytes, rules: Sequence[bytes] = ()) -> bytes | None:
        """Store a user's record if it is `expected` now; else return what it is. Raises ValueError for a bad one.

        `rules` have made `record` of `expected`, and contain only hashed passwords.
        Call it in an atomic group, under the store's lock.
        """
        if not NAME.fullmatch(name):
            raise ValueError("the name is invalid")
        user, current = decode_user(record), _record(self._store, name)
        if current != expected:
            return current
        if record or current:
            system_set(self._store, PREFIX + name, record)
        if (histories := _histories(self._store, name)) or self.keeps_histories:
            store_id = self._store.store_id
            history = msgspec.msgpack.encode(extended(histories, store_id, user, rules))
            system_set(self._store, b"%s%s\0%012x" % (HISTORY_PREFIX, name, store_id), history)
        return None

    def certified(self, names: Iterable[bytes]) -> bytes | None:
        """The first enabled user among the names of a verified certificate."""
        return next((name for name in names if self.is_valid(name, CERTIFICATE)), None)

    def is_valid(self, name: bytes, credential: bytes) -> bool:
        """Whether a login with this credential, a password's digest or stored form, still holds."""
        user = self.users.get(name)
        if user is None or not user.enabled:
            return False
        if user.nopass or credential == CERTIFICATE:
            return True
        return credential in user.passwords or (name == DEFAULT and credential in self.local_digests)

    def _reread(self, names: Iterable[bytes]) -> None:
        changed = {name: x for name in names if (x := _record(self._store, name)) != self.records.get(name, b"")}
        for name, record in changed.items():
            self.records[name] = record
            if not record:
                del self.records[name]
        if changed:
            self._apply(changed)

    def _apply(self, names: Iterable[bytes] = (DEFAULT,)) -> None:
        users = {name: self._user(name) for name in names}
        before = {name: self.users.pop(name) for name in users if name in self.users}
        self.users.update((name, user) for name, user in users.items() if user is not None)
        self.policy.set_users(users, requires_login=not (self.users[DEFAULT].enabled and self.users[DEFAULT].nopass))
        for watcher in self.watchers:
            watcher(before)

    def _user(self, name: bytes) -> User | None:
        try:
            user = decode_user(self.records.get(name, self.assumed_default if name == DEFAULT else b""))
        except ValueError as error:
            logger.error("users: the record of %r is unreadable, so it is disabled: %s [event=users]", name, error)
            user = User(b"")
        if name != DEFAULT:
            return user
        return replace(user or OPEN_DEFAULT, nopass=False) if self.local_digests else user or OPEN_DEFAULT
