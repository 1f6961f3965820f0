"""The system entry `ring-change/REGION`: the nodes from before a ring change, which the ring document does not keep."""

from dataclasses import replace
from typing import TYPE_CHECKING, Final

import msgspec

from everwrite.server.common.placement.plan import Change, changed_nodes, retarget
from everwrite.server.common.placement.ring import Ring, RingNode

if TYPE_CHECKING:
    from everwrite.api.database import Database

__all__ = ["former_nodes", "nodes_after", "record_change"]

# A request may be undecided or lose, so the goal before it counts too.
GOALS_MAX: Final = 4

Nodes = tuple[RingNode, ...]


class _Entry(msgspec.Struct, array_like=True, frozen=True):
    """The ring had the nodes `former` when it was last stable, if it is now on its way to one of the `goals`."""

    former: Nodes
    goals: tuple[Nodes, ...]


def record_change(store: Database, ring: Ring, change: Change) -> bool:
    """Call this before requesting a change. Returns whether it has written. Raises `ValueError` or `StorageError`."""
    following = retarget(ring, changed_nodes(ring, change))
    entry = _Entry(nodes_after(ring), ()) if ring.target is None else _entry_of(store, ring)
    if following is None or entry is None:
        return False
    entry = _Entry(entry.former, (*entry.goals, nodes_after(following))[-GOALS_MAX:])
    store.system_set(_name(ring), msgspec.msgpack.encode(entry))
    store.commit()
    return True


def former_nodes(store: Database, ring: Ring) -> Nodes:
    """The nodes from before the change under way; none if that was not recorded."""
    entry = _entry_of(store, ring)
    return entry.former if entry else ()


def nodes_after(ring: Ring) -> Nodes:
    """The nodes that stay, without their addresses, which nodes may know differently."""
    return tuple(replace(node, address="") for node in changed_nodes(ring, Change()))


def _entry_of(store: Database, ring: Ring) -> _Entry | None:
    stored = store.system_get(_name(ring))
    entry = msgspec.msgpack.decode(stored, type=_Entry) if stored else None
    return entry if entry and nodes_after(ring) in entry.goals else None


def _name(ring: Ring) -> bytes:
    return b"ring-change/" + ring.region.encode()
