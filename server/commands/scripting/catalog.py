"""Scripts and function libraries in the store's system registers, which replicate to every node.

docs/internals/formats/scripts.md has the layout. Writes belong in an atomic group, under the store's lock.
"""

import hashlib
from collections.abc import Callable
from typing import TYPE_CHECKING, Final

import msgspec

from everwrite.bindings.access import system_get, system_items, system_set
from everwrite.server.commands.resp.arguments import CommandError
from everwrite.server.commands.scripting.headers import parse_library

if TYPE_CHECKING:
    from everwrite.replica.store import Store

__all__ = ["VERSION", "Catalog", "Function", "Library", "sha_of"]

# Written with every change that makes compiled code obsolete.
VERSION: Final = b"scripts/version"
_LOADED: Final = b"scripts/loaded/"
_SEEN: Final = b"scripts/seen/"
_LIBRARY: Final = b"scripts/library/"
# Registers cannot be deleted, so scripts sent by EVAL share a fixed number: a set-associative cache.
SEEN_SETS: Final = 128
SEEN_WAYS: Final = 8
SEEN_BYTES_MAX: Final = 128 << 10
_SHA_BYTES: Final = 40


class Function(msgspec.Struct, array_like=True, frozen=True):
    """A registered function. `flags` has a bit for each of `FLAG_NAMES`."""

    name: bytes
    flags: int
    description: bytes | None


class Library(msgspec.Struct, array_like=True, frozen=True):
    """A function library. `code` includes its shebang."""

    name: bytes
    code: bytes
    functions: list[Function]

    @property
    def names(self) -> list[bytes]:
        """Those of its functions, in lower case."""
        return [each.name.lower() for each in self.functions]


def sha_of(body: bytes) -> bytes:
    """The name of a script: its SHA-1 in lower-case hexadecimal."""
    return hashlib.sha1(body, usedforsecurity=False).hexdigest().encode()


def _ways_of(sha: bytes) -> list[bytes]:
    first = int(sha[:4], 16) % SEEN_SETS * SEEN_WAYS
    return [b"%s%03x" % (_SEEN, slot) for slot in range(first, first + SEEN_WAYS)]


class Catalog:
    """The scripts and libraries of a store. An empty register stands for a removed entry.

    `version()` changes whenever a library may have. By default it does so with each call.
    """

    def __init__(self, store: Store, version: Callable[[], object] = object) -> None:
        self._store, self._version = store, version
        self._owners: dict[bytes, set[bytes]] = {}  # by a function's name in lower case, the libraries that have it
        self._owners_version: object = None

    def invalidate(self) -> None:
        """A library may have changed without the version."""
        self._owners_version = None

    def script(self, sha: bytes) -> bytes | None:
        """The body of a script by its lower-case SHA-1, or None."""
        if len(sha) != _SHA_BYTES or sha.strip(b"0123456789abcdef"):
            return None
        for name in (_LOADED + sha, *_ways_of(sha)):
            entry = system_get(self._store, name)
            if entry and entry.startswith(sha):
                return entry[_SHA_BYTES:]
        return None

    def loaded_scripts(self) -> list[bytes]:
        """The bodies of the scripts that SCRIPT LOAD has stored."""
        return [entry[_SHA_BYTES:] for _, entry in system_items(self._store, _LOADED, with_empty=False)]

    def load_script(self, body: bytes) -> bytes:
        """Keep a script until the next flush. Returns its SHA-1."""
        sha = sha_of(body)
        newest = self._store.system_write(_LOADED + sha)
        # Another origin's write may not have reached the other members yet; the reply only waits for this one's.
        if newest is None or newest[0] != self._store.origin or not newest[2]:
            system_set(self._store, _LOADED + sha, sha + body)
        return sha

    def remember_script(self, body: bytes) -> None:
        """Keep a script that EVAL has sent, unless it is large, in place of the oldest one of its set."""
        sha = sha_of(body)
        if len(body) > SEEN_BYTES_MAX or self.script(sha) is not None:
            return

        def written_at(name: bytes) -> int:
            newest = self._store.system_write(name)
            return newest[1] if newest and newest[2] else 0

        # The search for a free way starts at a place of the script's own, so that leaders rarely take the same one.
        ways, start = _ways_of(sha), int(sha[4:8], 16) % SEEN_WAYS
        system_set(self._store, min(ways[start:] + ways[:start], key=written_at), sha + body)

    def flush_scripts(self) -> None:
        """Remove all scripts that this store has seen."""
        for prefix in (_LOADED, _SEEN):
            for name, _ in system_items(self._store, prefix, with_empty=False):
                system_set(self._store, name, b"")
        system_set(self._store, VERSION, b"")

    def libraries(self) -> dict[bytes, Library]:
        """All libraries, in the order of their names."""
        entries = (entry for _, entry in system_items(self._store, _LIBRARY, with_empty=False))
        return {each.name: each for each in (msgspec.msgpack.decode(entry, type=Library) for entry in entries)}

    def library(self, name: bytes) -> Library | None:
        """A library by its name."""
        entry = system_get(self._store, _LIBRARY + name)
        return msgspec.msgpack.decode(entry, type=Library) if entry else None

    def owners_of(self, function: bytes) -> set[bytes]:
        """The names of the libraries that have a function, whose name is in lower case."""
        if self._owners_version != (version := self._version()):
            self._owners = {}
            for library in self.libraries().values():
                self._add_owner(library)
            self._owners_version = version
        return self._owners.get(function, set())

    def _add_owner(self, library: Library) -> None:
        for function in library.names:
            self._owners.setdefault(function, set()).add(library.name)

    def library_of(self, function: bytes) -> tuple[bytes, list[bytes]]:
        """The Lua source of the library that has a function, and the names that it provides; names in lower case.

        If concurrent loads gave two libraries the same function, the one whose name sorts first provides it.
        Raises `CommandError` if none does.
        """
        if not (owners := self.owners_of(function)) or (library := self.library(min(owners))) is None:
            raise CommandError("ERR Function not found")
        names = [each for each in library.names if min(self._owners.get(each, owners)) == library.name]
        return parse_library(library.code)[1], sorted(names)

    def changed_within(self, name: bytes, age_ms_max: int) -> bool:
        """Whether a library was stored or removed at most so long ago."""
        newest = self._store.system_write(_LIBRARY + name)
        return newest is not None and self._store.wall_ms() - (newest[1] >> 16) <= age_ms_max

    def put_library(self, library: Library) -> None:
        """Add a library, or replace the one of its name."""
        self._replace(library.name, library)

    def remove_library(self, name: bytes) -> None:
        """Remove a library."""
        self._replace(name, None)

    def _replace(self, name: bytes, new: Library | None) -> None:
        is_current, old = self._owners_version == self._version(), self.library(name)
        self.invalidate()  # in case a write fails
        system_set(self._store, _LIBRARY + name, msgspec.msgpack.encode(new) if new else b"")
        system_set(self._store, VERSION, b"")
        if is_current:
            for function in old.names if old else ():
                if others := self._owners.pop(function, set()) - {name}:
                    self._owners[function] = others
            if new:
                self._add_owner(new)
            self._owners_version = self._version()
