"""The definitions and aliases of search indexes, in system registers; docs/internals/search.md has the format."""

from collections import Counter, defaultdict
from collections.abc import Iterable, Sequence
from contextlib import suppress
from typing import TYPE_CHECKING, Final
from weakref import WeakKeyDictionary

import msgspec

from everwrite.bindings.access import system_get, system_items, system_set
from everwrite.crdt.database_keys import DATABASES, database_number
from everwrite.server.commands.resp.arguments import OK, CommandError, integer

if TYPE_CHECKING:
    from everwrite.crdt.key_map import KeyMap
    from everwrite.replica.store import Store
    from everwrite.server.commands.handlers.store_calls import StoreCall

__all__ = [
    "CATALOG_PREFIX", "alias_record", "alias_target", "aliases_in", "aliases_of", "arguments_in", "catalog_items",
    "drop_flushed", "flushed_indexes", "index_record", "index_records", "put_index", "record_of", "resolve_index",
]  # fmt: skip

INDEXES_MAX: Final = 10_000
CATALOG_PREFIX: Final = b"indexes/"
_VERSION: Final = 1
# The msgpack of [2, [name]] begins so.
_ALIAS: Final = b"\x92\x02\x91"


class _Summary(msgspec.Struct):
    """What a catalog may have as of a `_stamp`: it may still include what was dropped."""

    stamp: tuple[int, int]
    counts: Counter[bool]  # of the indexes (False) and the aliases (True)
    aliases: defaultdict[bytes, set[bytes]]  # their registers, by record

    def add(self, register: bytes, record: bytes) -> None:
        self.counts[is_alias := record.startswith(_ALIAS)] += 1
        if is_alias:
            self.aliases[record].add(register)


_summaries: Final[WeakKeyDictionary[Store, _Summary]] = WeakKeyDictionary()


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


def alias_record(target: bytes) -> bytes:
    """The stored form of an alias of the index `target`."""
    return _ALIAS + msgspec.msgpack.encode(target)


def alias_target(record: bytes) -> bytes | None:
    """The inverse of `alias_record`; None for any other record."""
    if record.startswith(_ALIAS):
        with suppress(msgspec.DecodeError):
            return msgspec.msgpack.decode(record[len(_ALIAS) :], type=bytes)
    return None


def _register(number: int, name: bytes) -> bytes:
    return b"%s%x/%s" % (CATALOG_PREFIX, number, name)


def index_record(store: Store, number: int, name: bytes) -> bytes:
    """The record of an index or an alias in the database with this number; empty if there is none."""
    return system_get(store, _register(number, name)) or b""


def resolve_index(store: Store, number: int, name: bytes) -> tuple[bytes, bytes]:
    """The name and the record of the index that has this name or alias. The record is empty if there is none."""
    if (target := alias_target(record := index_record(store, number, name))) is None:
        return name, record
    record = index_record(store, number, target)
    return target, b"" if record.startswith(_ALIAS) else record


def catalog_items(store: Store) -> list[tuple[bytes, bytes]]:
    """All records, undecoded: the cheapest way to see whether any has changed."""
    return system_items(store, CATALOG_PREFIX, with_empty=False)


def _records(store: Store, prefix: bytes = CATALOG_PREFIX) -> dict[tuple[int, bytes], bytes]:
    items = ((register.split(b"/", 2), record) for register, record in system_items(store, prefix, with_empty=False))
    return {(int(number, 16), name): record for (_, number, name), record in items}


def index_records(store: Store) -> dict[tuple[int, bytes], bytes]:
    """The records of all indexes, by database number and name."""
    return {index: record for index, record in _records(store).items() if not record.startswith(_ALIAS)}


def aliases_in(store: Store, number: int) -> dict[bytes, bytes]:
    """The index of each alias in the database with this number."""
    prefix = _register(number, b"")
    found = (each for each in system_items(store, prefix, with_empty=False) if each[1].startswith(_ALIAS))
    return {register[len(prefix) :]: target for register, record in found if (target := alias_target(record))}


def _stamp(store: Store) -> tuple[int, int]:
    """It changes with the system registers, and each second, because full states are not counted exactly."""
    figures = store.statistics()
    return figures["local_changes"] + figures["applied_changes"] - store.user_changes, store.wall_ms() // 1000


def _summary(store: Store) -> _Summary:
    if (summary := _summaries.get(store)) is None or summary.stamp != _stamp(store):
        summary = _Summary(_stamp(store), Counter(), defaultdict(set))
        for register, record in catalog_items(store):
            summary.add(register, record)
        _summaries[store] = summary
    return summary


def aliases_of(store: Store, number: int, name: bytes) -> list[bytes]:
    """The aliases of one index."""
    prefix, wanted = _register(number, b""), alias_record(name)
    registers = sorted(each for each in _summary(store).aliases.get(wanted, ()) if each.startswith(prefix))
    return [each[len(prefix) :] for each in registers if system_get(store, each) == wanted]


def _check_room(store: Store, *, is_alias: bool) -> None:
    """Raises `CommandError` at the limit. Aliases have a limit of their own, so that each index can have one."""
    if _summary(store).counts[is_alias] >= INDEXES_MAX:
        del _summaries[store]
        if _summary(store).counts[is_alias] >= INDEXES_MAX:
            kind = "aliases" if is_alias else "indexes"
            raise CommandError(f"ERR a cluster may have {INDEXES_MAX} {kind}: drop one first")


def put_index(call: StoreCall) -> object:
    """EW.PUTINDEX database name expected record: compare and set. Replies OK, or the record that is there instead.

    Dropping an index drops its aliases.
    """
    number, (name, expected, record) = integer(call.args[1]), call.args[2:]
    if not 0 <= number < DATABASES:
        raise CommandError("ERR DB index is out of range")
    if (current := index_record(call.store, number, name)) != expected:
        return current
    if record and alias_target(record) is None:
        arguments_in(record)
    if not (record or current):
        return OK
    if not current:
        _check_room(call.store, is_alias=record.startswith(_ALIAS))
    summary = _summary(call.store)
    for each in [name] if record or current.startswith(_ALIAS) else [*aliases_of(call.store, number, name), name]:
        system_set(call.store, _register(number, each), record)
    if record:
        summary.add(_register(number, name), record)
    summary.stamp = _stamp(call.store)[0], summary.stamp[1]
    return OK


def flushed_indexes(store: Store, key_map: KeyMap, databases: Iterable[int]) -> dict[tuple[int, bytes], bytes]:
    """The records that a flush of these database ids drops: not those that other regions need for their own keys."""
    numbers = {database_number(each) for each in databases if not key_map.has_instances(each)}
    if not numbers:
        return {}
    # One seek for a FLUSHALL, whose databases are nearly all.
    records = _records(store, _register(min(numbers), b"") if len(numbers) == 1 else CATALOG_PREFIX)
    return {index: record for index, record in records.items() if index[0] in numbers}


def drop_flushed(store: Store, key_map: KeyMap, databases: Iterable[int]) -> None:
    """Drop the `flushed_indexes`. Call it in the flush's atomic group."""
    for number, name in flushed_indexes(store, key_map, databases):
        system_set(store, _register(number, name), b"")
