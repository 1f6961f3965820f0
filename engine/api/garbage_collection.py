"""Garbage collection of an embedded store: its reports to other stores, and the horizon that theirs allow."""

from collections.abc import Collection, Mapping
from functools import partial

from everwrite.api.expiry import expired_since
from everwrite.bindings import access
from everwrite.crdt.key_filter import KeyFilter
from everwrite.crdt.stability import (
    InStreamReport,
    Stability,
    decode_report,
    encode_report,
    holders,
    report_name,
    stable_horizon,
)
from everwrite.replica.store import Store

__all__ = ["collect", "collect_by", "newest_reports", "write_report"]


def write_report(store: Store, *, changed: bool) -> bool:
    """Log the store's durable applied vector, and return True, if there is news.

    That is when user keys `changed` or expired, or the vector has a new origin.
    """
    # Read first: the report must follow every update made before this time.
    clock_ms = store.wall_ms()
    held = store.durable_vector_now()
    written = store.system_write(report_name(store.store_id))
    before = None if written is None else decode_report(written[2], held)
    # Not for reports alone: two idle stores would answer each other for ever.
    same = before is not None and not changed and held.keys() <= before.keys()
    if same and written is not None and not expired_since(store, written[2]):
        return False
    access.system_set(store, report_name(store.store_id), encode_report(held, clock_ms))
    return True


def collect(
    store: Store, members: Collection[int], wait: bool, upto: Mapping[int, int] | None, keys: KeyFilter | None = None
) -> Stability:
    """Raise the horizon to what all members have reported. `Database.collect` describes the arguments.

    With `keys` it rises only for these, and the `members` are the stores that hold them.
    """
    reports = newest_reports(store, members)
    applied = store.durable_vector_now() if wait else store.durable_applied
    return collect_by(store, members, reports, applied, wait=wait, upto=upto, keys=keys)


def newest_reports(store: Store, members: Collection[int]) -> dict[int, InStreamReport]:
    """The newest report of each of the `members` that has one, by store id."""
    reports = {}
    for member in set(members):
        written = store.system_write(report_name(member))
        vector = None if written is None else decode_report(written[2], store.applied_dict())
        if written is not None and vector is not None:
            reports[member] = InStreamReport(written[0], written[1], vector)
    return reports


def collect_by(
    store: Store,
    members: Collection[int],
    reports: Mapping[int, InStreamReport],
    applied: Mapping[int, int],
    *,
    wait: bool,
    upto: Mapping[int, int] | None,
    keys: KeyFilter | None,
) -> Stability:
    """Raise the horizon from `reports` and the durable vector `applied`. `collect` has the other arguments."""
    stability = stable_horizon(store.origin, applied, members, reports)
    if not stability.silent:
        horizon = stability.horizon
        if upto is not None:
            horizon = {origin: min(stamp, upto.get(origin, 0)) for origin, stamp in horizon.items()}
        store.raise_horizon(horizon, partial(holders, store.origin, applied, members, reports), wait=wait, keys=keys)
    return stability
