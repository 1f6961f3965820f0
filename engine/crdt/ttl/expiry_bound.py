"""Which expired keys are safe to remove, according to the members' reports. Sans-I/O.

A replica that has seen a key's TTL, and whose clock has passed the expiry time, treats the key as absent: it can
neither extend nor update it any more. Once every member has reported both in its own log stream, all extensions and
updates made in time have arrived.
"""

from collections.abc import Mapping
from typing import NamedTuple

import msgpack

from everwrite.crdt.stability import InStreamReport, decode_report, stable_horizon

__all__ = ["ONLY_HIDE", "ClockReport", "ExpiryBound", "decode_clock_report", "expiry_bound"]


class ExpiryBound(NamedTuple):
    """A key may be removed if it expired by `before_ms` (Unix time) and `seen` covers the update that set its TTL.

    `seen` is None for a store without other members.
    """

    before_ms: int
    seen: Mapping[int, int] | None


ONLY_HIDE = ExpiryBound(0, {})  # removes nothing, but lifetimes still end beside longer ones


class ClockReport(NamedTuple):
    """The fields of a report that concern expiry. In a report of release 0.1.0 both times are 0.

    `seen`: the writer's version vector, including updates that were not durable yet.
    `clock_ms`: its wall clock. `wanted_ms`: it asks every member for a report with at least this clock.
    """

    seen: Mapping[int, int]
    clock_ms: int
    wanted_ms: int


def decode_clock_report(value: bytes, held: Mapping[int, int] = {}) -> ClockReport | None:
    """Decode the value of a report for a reader that has applied `held`; None if `decode_report` gives that."""
    applied = decode_report(value, held)
    if applied is None:
        return None
    fields = msgpack.unpackb(value, strict_map_key=False)
    try:
        unsynced = {int(origin): int(stamp) for origin, stamp in fields.get("unsynced", {}).items()}
        return ClockReport(applied | unsynced, int(fields.get("clock_ms", 0)), int(fields.get("wanted_ms", 0)))
    except AttributeError, TypeError, ValueError, OverflowError:
        return None


def expiry_bound(
    own: int, applied: Mapping[int, int], now_ms: int, reports: Mapping[int, tuple[int, int, bytes] | None]
) -> ExpiryBound | None:
    """Return the bound for the store with origin `own`, or None while a member has no report that counts.

    `applied`: the store's version vector. `now_ms`: its wall clock. `reports`: for the store id of every other member,
    the (origin, timestamp, value) of its newest report, or None.
    """
    if not reports:
        return ExpiryBound(now_ms, None)
    in_stream = {}
    for member, written in reports.items():
        report = None if written is None else decode_clock_report(written[2], applied)
        if written is None or report is None:
            return None
        in_stream[member] = InStreamReport(written[0], written[1], report.seen)
        now_ms = min(now_ms, report.clock_ms)
    stability = stable_horizon(own, applied, reports.keys(), in_stream)
    return None if stability.silent else ExpiryBound(now_ms, stability.horizon)
