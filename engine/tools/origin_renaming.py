"""Renames the origins that a rolled-back node shares with runs that it has forgotten, so that its writes replicate.

The node finds such a clash before it has sent any of these writes, and notes the replacements in its store.
docs/internals/formats/identity.md has the rules.
"""

from __future__ import annotations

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
        first, applied = min(new_origins), store.applied_dict()
        earlier = [applied[origin] for origin in applied if origin >> 16 == store.store_id and origin < first]
        restamper = Restamper(store, max(earlier, default=0))
        restamper.rename(new_origins)
        restamper.commit()
        restamper.discard_old()
    return open_node()


def _pending(store: Database) -> dict[int, int]:
    """The register is renamed with everything else, and then maps each origin to itself."""
    try:
        noted = store.system_get(renaming_name(store.store_id))
    except StorageError:
        noted = None  # the node repairs the table, and opens the store again
    new_origins: dict[int, int] = {} if noted is None else msgpack.unpackb(noted, strict_map_key=False)
    return {old: new for old, new in new_origins.items() if old != new}
