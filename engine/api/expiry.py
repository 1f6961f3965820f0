"""When an embedded store removes expired keys. A server's node decides that in `replicator/cleanup/expiry.py`."""

from collections.abc import Collection

from everwrite.bindings import access
from everwrite.crdt.stability import INCARNATION_BITS, report_name
from everwrite.crdt.ttl.expiry_bound import ONLY_HIDE, decode_clock_report, expiry_bound
from everwrite.replica.store import Store

__all__ = ["expired_since", "reap_if_alone", "reap_stable", "repair_all", "tend"]

_PORTION = 1000


def tend(store: Store) -> bool:
    """Do one portion of the background work on expired keys. Returns whether there is more."""
    if store.simulates_time or not (store.reap_due or store.repair_queue) or _is_node(store):
        return False
    if store.run_repairs(_PORTION) >= _PORTION:
        return True
    return store.reap_expired(_PORTION, bound=None if _is_alone(store) else ONLY_HIDE) >= _PORTION


def repair_all(store: Store) -> bool:
    """Make all queued repairs. Returns whether there were any."""
    repaired = False
    while store.run_repairs(_PORTION):
        repaired = True
    return repaired


def reap_if_alone(store: Store) -> None:
    """Remove all expired keys, unless the store knows of other replicas."""
    if store.reap_due and _is_alone(store) and not _is_node(store):
        while store.reap_expired(_PORTION) >= _PORTION:
            pass


def reap_stable(store: Store, members: Collection[int]) -> None:
    """Remove the expired keys that none of `members` (store ids) can still extend or update."""
    repair_all(store)
    reports = {member: store.system_write(report_name(member)) for member in members if member != store.store_id}
    bound = expiry_bound(store.origin, store.applied_dict(), store.wall_ms(), reports)
    while bound is not None and store.reap_expired(_PORTION, bound=bound, defer_foreign=False) >= _PORTION:
        pass


def expired_since(store: Store, report: bytes) -> bool:
    """Whether a key has expired since the store wrote `report`: other members need a new one to remove it."""
    decoded = decode_clock_report(report, store.applied_dict())
    expiry_ms = store.next_expiry_ms(0 if decoded is None else decoded.clock_ms)
    return expiry_ms is not None and expiry_ms <= store.wall_ms()


def _is_alone(store: Store) -> bool:
    return all(origin >> INCARNATION_BITS == store.store_id for origin in store.applied_dict())


def _is_node(store: Store) -> bool:
    """Whether a server has run on this store: every node records its name under `origin/`."""
    return bool(access.system_items(store, b"origin/"))
