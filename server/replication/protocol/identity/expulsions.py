"""Regions that are gone for good: what is left of them doesn't come back, and nobody waits for them.

An operator expels a region. Each of its stores is named in the log, and from then on no node exchanges anything with
it: others forget what deletes have left behind without its consent, so an old write of its could bring deleted keys
back. What some have of its last updates they tell the others. A region that comes back with new stores is like any,
unless these have got what the old ones have written since.
"""

from collections import defaultdict
from collections.abc import Collection, Iterable, Mapping
from typing import TYPE_CHECKING, Final

import msgspec

from everwrite.api.database import Database
from everwrite.errors import ExpelledError, PeerError
from everwrite.server.common.placement.ring import Ring
from everwrite.server.replication.protocol.effects import Effect, Fail
from everwrite.server.replication.protocol.reports import origin_names
from everwrite.server.replication.protocol.system_entries import Expelled
from everwrite.server.replication.protocol.wire.messages import Goodbye, Hello

if TYPE_CHECKING:
    from everwrite.server.replication.protocol.peer import Peer

__all__ = [
    "EXPELLED",
    "check_expelled",
    "consequences",
    "expel",
    "expelled_stores",
    "is_over",
    "is_over_for_good",
    "nodes_out",
    "places_of_stores",
    "regions_out",
    "stores_of",
    "stores_over",
]

# The cause with which a node refuses an expelled one.
EXPELLED: Final = "expelled"
_PREFIX: Final = b"expelled/"
# How long after a region was expelled others may have had something new of it: one that had yet to hear of it.
HEARD_MS: Final = 60_000


def expelled_stores(store: Database) -> dict[int, Expelled]:
    """The stores that were expelled, by id."""
    return {
        int(name.removeprefix(_PREFIX), 16): msgspec.msgpack.decode(value, type=Expelled)
        for name, value in store.system_items(_PREFIX)
    }


def _is_expelled(store: Database, store_id: int) -> bool:
    """Whether a store was expelled."""
    return store.system_get(_PREFIX + b"%012x" % store_id) is not None


def is_over_for_good(store: Database, origin: int) -> bool:
    """Whether nothing more can come of an origin, from anybody: it was expelled, or followed by a newer one."""
    return _is_expelled(store, origin >> 16) or any(
        other >> 16 == origin >> 16 and other > origin for other in store.applied
    )


def is_over(store: Database, origin: int, rings: Mapping[str, Ring]) -> bool:
    """Whether nobody writes as an origin any more: it is over for good, or its node has begun anew with another store,
    or left its region's ring.

    Others may still have more of its log, and send it. `rings`: those that are known, by region.
    """
    if is_over_for_good(store, origin):
        return True
    applied, names = store.applied, origin_names(store)
    place = names.get(origin)
    if place is None:
        return False
    region, node = place
    return (region in rings and node not in rings[region].nodes) or any(
        other >> 16 != origin >> 16 and name == place and applied.get(other, 0) > applied.get(origin, 0)
        for other, name in names.items()
    )


def stores_over(
    places: Mapping[int, tuple[str, str]], there: Collection[int], applied: Mapping[int, int], rings: Mapping[str, Ring]
) -> frozenset[int]:
    """The stores that nobody writes with any more, though they weren't expelled; see `is_over`.

    `places`: region and node of each store; `there`: those of nodes that are connected, and this one's.
    """
    if all(store in there for store in places):
        return frozenset()
    stores: defaultdict[tuple[str, str], list[int]] = defaultdict(list)
    for store, place in places.items():
        stores[place].append(store)
    over: set[int] = set()
    for (region, node), found in stores.items():
        if region in rings and node not in rings[region].nodes:
            over.update(found)
        elif len(found) > 1:
            # Who is connected knows best, then the log.
            last = {store: max((at for o, at in applied.items() if o >> 16 == store), default=0) for store in found}
            newest = max(found, key=lambda store: (store in there, last[store]))
            over.update(store for store in found if store != newest)
    return frozenset(over.difference(there))


def places_of_stores(store: Database, peers: Iterable[Peer] = ()) -> dict[int, tuple[str, str]]:
    """Region and name of the node of each store that is known. One that has gone on under another name has that alone.

    Who is connected knows best, then the log.
    """
    away: dict[int, tuple[str, str]] = {}
    there: dict[int, tuple[str, str]] = {}
    for peer in peers:
        if peer.origin is not None and peer.node is not None:
            linked = peer.receiver is not None or peer.sender is not None
            (there if linked else away)[peer.origin] = peer.region, peer.node
    return {origin >> 16: place for origin, place in sorted((away | origin_names(store) | there).items())}


def stores_of(store: Database, region: str, peers: Iterable[Peer] = ()) -> dict[int, str]:
    """All stores that nodes of a region have ever written with, as far as is known, each with its node's name; see
    `places_of_stores`."""
    return {store_id: node for store_id, (where, node) in places_of_stores(store, peers).items() if where == region}


def expel(store: Database, region: str, stores: Mapping[int, str]) -> None:
    """Expel stores of a region, by id, each with its node's name. One that was expelled before stays so since then."""
    for store_id, node in sorted(stores.items()):
        if _is_expelled(store, store_id):
            continue
        entry = Expelled(region, node, store.now_ms())
        store.system_set(_PREFIX + b"%012x" % store_id, msgspec.msgpack.encode(entry))


def check_expelled(hello: Hello, store: Database) -> None:
    """Raise `PeerError` when the peer's store was expelled, or has got its content from such stores since.

    One that has replaced a node of a region that went on by itself isn't known to the others, and has all that is old
    there. It has updates of the expelled stores from after their end, which nobody has whom the others talk to.
    """
    expelled = expelled_stores(store)
    if hello.store_id in expelled:
        raise PeerError(
            f"the store of peer {hello.region}/{hello.node} was expelled with its region: other nodes have collected "
            "tombstones since. Keep its directory, and start it with an empty one; `everwrite conflicts restore "
            "--expelled` recovers its unreplicated writes",
            cause=EXPELLED,
        )
    for origin, held in hello.applied.items():
        entry = expelled.get(origin >> 16)
        if entry is None or entry.region != hello.region or held <= store.applied.get(origin, 0):
            continue
        if held >> 16 > entry.at_ms + HEARD_MS:
            raise PeerError(
                f"the store of peer {hello.region}/{hello.node} was filled by that of {entry.node}, which was expelled "
                "with its region: other nodes have collected tombstones since. Keep its data, start it with an empty "
                "directory; `everwrite conflicts restore --expelled` recovers its unreplicated writes",
                cause=EXPELLED,
            )


def consequences(goodbye: Goodbye) -> list[Effect]:
    """What a node does that was turned away so: one that was expelled must not take writes any more."""
    return [Fail(ExpelledError(goodbye.message))] if goodbye.cause == EXPELLED else []


def nodes_out(store: Database, region: str, there: Mapping[int, str]) -> frozenset[str]:
    """The nodes of a region of which nothing but expelled stores is known. `there`: who is connected, by origin."""
    expelled = expelled_stores(store)
    if not expelled:
        return frozenset()
    known = stores_of(store, region) | {origin >> 16: node for origin, node in there.items()}
    return frozenset(known.values()) - {node for store_id, node in known.items() if store_id not in expelled}


def regions_out(expelled: Mapping[int, Expelled], stores: Iterable[tuple[str, int]]) -> frozenset[str]:
    """The regions of which nothing but expelled stores is known. `stores`: of each node the region and newest store."""
    known: dict[str, set[int]] = {}
    for region, store_id in stores:
        known.setdefault(region, set()).add(store_id)
    return frozenset(region for region, ids in known.items() if ids <= expelled.keys())
