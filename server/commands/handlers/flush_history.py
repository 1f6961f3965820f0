"""The times of recent flushes, which the log otherwise has only as deletes. Each store writes a system register."""

from collections.abc import Sequence
from contextlib import suppress
from typing import Final

import msgspec

from everwrite.bindings.access import system_get, system_items, system_set
from everwrite.crdt.database_keys import region_tag
from everwrite.errors import EverwriteError
from everwrite.replica.store import Store, take_timestamp
from everwrite.server.replication.protocol.reports import origin_register
from everwrite.server.replication.protocol.system_entries import OriginEntry

__all__ = ["Flush", "recent_flushes", "record_flush"]

_PREFIX: Final = b"flushes/"
# Per database, so that the routine flushes of a cache do not displace the others.
_KEPT: Final = 8


class Flush(msgspec.Struct, frozen=True):
    """A FLUSHDB, or without `database` a FLUSHALL. None of its deletes is older than the Unix time `at_ms`.

    A cluster client flushes each shard separately; `shard` is then the lowest partition of that shard.
    `databases`: the ids that a FLUSHALL has emptied, which depend on its region. Earlier releases do not record them.
    `region`: the `region_tag` of the region whose regional prefixes it has emptied; 0 if there were none.
    `client_region`: the name of the region whose keys it covers, for residency rules; empty if that is not known.
    """

    at_ms: int
    database: int | None = None
    shard: int | None = None
    databases: tuple[int, ...] = ()
    region: int = 0
    client_region: str = ""


_DECODER: Final = msgspec.msgpack.Decoder(list[Flush])


def record_flush(store: Store, databases: Sequence[int], shard: int | None = None, view: int = 0) -> None:
    """Record that a flush is about to delete the keys with these database ids; several make it a FLUSHALL.

    `view`: `KeyMap.view(0)` in the region of the flush.
    """
    database, emptied = (databases[0], ()) if len(databases) == 1 else (None, tuple(databases))
    name = _PREFIX + f"{store.store_id:012x}/{'all' if database is None else database}".encode()
    with suppress(EverwriteError):  # the deletes report a store that refuses writes
        flushes = _DECODER.decode(record) if (record := system_get(store, name)) else []
        entry = system_get(store, origin_register(store.origin))
        region = msgspec.msgpack.decode(entry, type=OriginEntry).region if entry else ""
        flushes.append(Flush(take_timestamp(store) >> 16, database, shard, emptied, region_tag(view), region))
        system_set(store, name, msgspec.msgpack.encode(flushes[-_KEPT:]))


def recent_flushes(store: Store) -> list[Flush]:
    """The recorded flushes of all nodes, in no order."""
    return [flush for _, record in system_items(store, _PREFIX) for flush in _DECODER.decode(record)]
