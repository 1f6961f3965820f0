"""This node's own log beside what others have of it: a folder that was set back in place must not go on.

A copy of a folder elsewhere begins as a new store by itself (docs/internals/formats/identity.md). One that is put back
where it was, by a snapshot of the machine, takes itself for what it was then: it lacks what it has written since, and
has forgotten its votes. Others show it, since they have more of its log than it has.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import TYPE_CHECKING, Final

import msgspec

from everwrite.errors import PeerError, StaleStoreError
from everwrite.replica.store import take_timestamp
from everwrite.server.replication.protocol.effects import Effect, Fail
from everwrite.server.replication.protocol.messages import Hello
from everwrite.server.replication.protocol.replicated_store import ReplicatedStore

if TYPE_CHECKING:
    from everwrite.api.database import Database

__all__ = ["OwnLog", "check_folder"]

_PREFIX: Final = b"stale/"


def check_folder(store: ReplicatedStore) -> None:
    """Raise `StaleStoreError` when it was noted before that the store's folder was set back."""
    noted = store.system_get(_PREFIX + b"%012x" % store.store_id)
    if noted is not None:
        region, node, held = msgspec.msgpack.decode(noted, type=tuple[str, str, int])
        raise StaleStoreError(
            f"peer {region}/{node} holds updates of this node up to {held} that this node doesn't know: the data "
            "directory is an older copy of itself; keep it, and start with an empty one"
        )


class OwnLog:
    """See the module. To be made before the node writes anything; `emit` takes the effect that ends it.

    Invariant: all that this store's origin has written is up to `_held`, or newer than `_begun`.
    """

    def __init__(self, store: ReplicatedStore, database: Database | None, emit: Callable[[Effect], None]) -> None:
        self.store: Final = store
        self._emit = emit
        self._held = store.applied.get(store.origin, 0)
        self._begun = take_timestamp(database) if database is not None else 0

    def check(self, hello: Hello) -> None:
        """Raise `PeerError`, and end the node, when the peer has updates of it that it doesn't know, or one had before.

        That is written down, for after the next start it couldn't be told any more.
        """
        store = self.store
        held = hello.applied.get(store.origin, 0)
        if held > max(store.last_timestamp, store.applied.get(store.origin, 0)) or self._held < held < self._begun:
            name = _PREFIX + b"%012x" % store.store_id
            store.system_set(name, msgspec.msgpack.encode([hello.region, hello.node, held]))
        try:
            check_folder(store)
        except StaleStoreError as error:
            self._emit(Fail(error))
            raise PeerError(str(error), cause="stale_store") from None
