"""The definitions of search indexes, in system registers; docs/internals/search.md has the format."""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from typing import TYPE_CHECKING, Final

import msgspec

from everwrite.bindings.access import system_get, system_items, system_set
from everwrite.crdt.database_keys import DATABASES, database_number
from everwrite.server.commands.resp.arguments import OK, CommandError, integer

if TYPE_CHECKING:
    from everwrite.crdt.key_map import KeyMap
    from everwrite.replica.store import Store
    from everwrite.server.commands.handlers.store_calls import StoreCall

__all__ = ["arguments_in", "drop_flushed", "flushed_indexes", "index_record", "index_records", "put_index", "record_of"]

INDEXES_MAX: Final = 1000
_PREFIX: Final = b"indexes/"
_VERSION: Final = 1


def record_of(arguments: Sequence[bytes]) -> bytes:
    """The stored form of the arguments of FT.CREATE that follow the index's name."""
    return msgspec.msgpack.encode((_VERSION, arguments))


def arguments_in(record: bytes) -> list[bytes]:
    """The inverse of `record_of`. Raises `CommandError` for another format."""
    try:
        version, arguments = msgspec.msgpack.decode(record, type=tuple[int, list[bytes]])
    except msgspec.DecodeError:
        version, arguments = 0, []
    if version != _VERSION:
        raise CommandError("ERR the definition of the index is malformed, or from a newer release")
    return arguments


def _register(number: int, name: bytes) -> bytes:
    return b"%s%x/%s" % (_PREFIX, number, name)


def index_record(store: Store, number: int, name: bytes) -> bytes:
    """The record of an index of the database with this number; empty if there is no such index."""
    return system_get(store, _register(number, name)) or b""


def index_records(store: Store) -> dict[tuple[int, bytes], bytes]:
    """The records of all indexes, by database number and name."""
    items = ((register.split(b"/", 2), record) for register, record in system_items(store, _PREFIX) if record)
    return {(int(number, 16), name): record for (_, number, name), record in items}


def put_index(call: StoreCall) -> object:
    """EW.PUTINDEX database name expected record: compare and set. Replies OK, or the record that is there instead."""
    number, (name, expected, record) = integer(call.args[1]), call.args[2:]
    if not 0 <= number < DATABASES:
        raise CommandError("ERR DB index is out of range")
    if (current := index_record(call.store, number, name)) != expected:
        return current
    if record:
        arguments_in(record)
        if len(index_records(call.store)) >= INDEXES_MAX:
            raise CommandError(f"ERR a cluster may have {INDEXES_MAX} indexes: drop one first")
    if record or current:
        system_set(call.store, _register(number, name), record)
    return OK


def flushed_indexes(store: Store, key_map: KeyMap, databases: Iterable[int]) -> dict[tuple[int, bytes], bytes]:
    """The records that a flush of these database ids drops: not those that other regions need for their own keys."""
    numbers = {database_number(each) for each in databases if not key_map.has_instances(each)}
    return {index: record for index, record in index_records(store).items() if index[0] in numbers}


def drop_flushed(store: Store, key_map: KeyMap, databases: Iterable[int]) -> None:
    """Drop the `flushed_indexes`. Call it in the flush's atomic group."""
    for number, name in flushed_indexes(store, key_map, databases):
        system_set(store, _register(number, name), b"")
