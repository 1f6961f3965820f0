"""Checks of whether a store has lost acknowledged writes in a crash or a rollback."""

import msgspec

from everwrite.api.database import Database
from everwrite.replica.identity import rollback_name

__all__ = ["has_kept_log", "rolled_back_origin"]


def has_kept_log(store: Database, origin: int) -> bool:
    """Whether a store is known to have all that it has acknowledged since it wrote as `origin`."""
    if origin == store.origin:
        return True
    was_closed = store.predecessor.clean and origin == store.predecessor.origin
    was_synced = store.durability == "always" and origin > store.damaged_origin
    return (was_closed or was_synced) and origin > rolled_back_origin(store)


def rolled_back_origin(store: Database) -> int:
    """The store's highest origin from before its last known rollback; 0 if there was none."""
    return msgspec.msgpack.decode(store.system_get(rollback_name(store.store_id)) or b"\0", type=int)
