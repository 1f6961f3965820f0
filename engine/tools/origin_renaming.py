"""Renames the origins that a rolled-back node shares with runs that it has forgotten, so that both runs replicate.

Each node that holds the later run notes the replacements in its store when it finds such a clash.
docs/internals/formats/identity.md has the rules.
"""

from collections.abc import Callable

import msgpack

from everwrite.api.database import Database
from everwrite.errors import StorageError
from everwrite.replica.identity import renaming_name
from everwrite.replica.restamp import Restamper

__all__ = ["open_renamed"]


def open_renamed(open_node: Callable[[], Database], open_offline: Callable[[], Database]) -> Database:
    """Open a node's store, after the renaming that it has noted, if any. Raises what opening a store raises.

    `open_offline` opens the same store without peers and background threads. An interrupted renaming starts again.
    """
    store = open_node()
    if not _pending(store):
        return store
    store.close()
    with open_offline() as store:
        new_origins = _pending(store)
        restamper = Restamper(store, min(_begun(store, origin) for origin in new_origins))
        restamper.rename(new_origins)
        restamper.commit()
        restamper.discard_old()
    return open_node()


def _begun(store: Database, origin: int) -> int:
    """A timestamp before the origin's first write. It is at least 1, or `Restamper` would take `True` for one."""
    entry = store.system_get(b"origin/%016x" % origin)
    begun: int = 1 if entry is None else msgpack.unpackb(entry).get("begun", 1)
    return begun


def _pending(store: Database) -> dict[int, int]:
    """The register is renamed with everything else, and then maps each origin to itself."""
    try:
        noted = store.system_get(renaming_name(store.store_id))
    except StorageError:
        noted = None  # the node repairs the table, and opens the store again
    new_origins: dict[int, int] = {} if noted is None else msgpack.unpackb(noted, strict_map_key=False)
    return {old: new for old, new in new_origins.items() if old != new}
