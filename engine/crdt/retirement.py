"""Retires the earlier incarnations of stores from session tokens and reports. Sans-I/O.

A *retirement vector* has, for some stores, the stable positions of earlier incarnations and then an *anchor*: the dot
of a report in which a later incarnation of that store has claimed those positions.

Invariant: a store whose applied vector covers an anchor also has the positions before it. The report follows them in
its writer's log, and every stream carries all incarnations of a store in that order. This holds for new and rolled-back
stores too, so a vector that covers an anchor means the same without those positions.
"""

import struct
from collections.abc import Mapping
from itertools import groupby

from everwrite.util.checksum import checksum

__all__ = ["by_store", "fold", "unfold", "without_retired"]


def by_store(vector: Mapping[int, int]) -> dict[int, dict[int, int]]:
    """The entries of each store id, in ascending order."""
    return {store: dict(dots) for store, dots in groupby(sorted(vector.items()), lambda dot: dot[0] >> 16)}


def without_retired(positions: Mapping[int, int], retired: Mapping[int, int]) -> dict[int, int]:
    """`positions` without those that its anchors imply. `session_retire` in connections/client.pyx does the same."""
    anchors = {origin >> 16: origin for origin in sorted(retired)}
    reached = {store: anchor for store, anchor in anchors.items() if positions.get(anchor, 0) >= retired[anchor]}
    return {
        origin: timestamp
        for origin, timestamp in positions.items()
        if origin >= reached.get(origin >> 16, 0) or timestamp > retired.get(origin, 0)
    }


def fold(vector: Mapping[int, int], retired: Mapping[int, int]) -> tuple[dict[int, int], dict[int, int]]:
    """Split a report's vector into the entries to list, and a checksum for the leading retired ones of each store.

    The checksums are keyed by the first origin that they do not include.
    """
    listed, folded = dict(vector), {}
    kept = without_retired(vector, retired)
    for dots in by_store(vector).values():
        first = min(origin for origin in dots if origin in kept)
        if earlier := {origin: listed.pop(origin) for origin in dots if origin < first}:
            folded[first] = _checksum(earlier)
    return listed, folded


def unfold(listed: dict[int, int], folded: Mapping[int, int], applied: Mapping[int, int]) -> dict[int, int] | None:
    """The vector that `fold` was given; None unless the reader's `applied` has exactly the folded positions."""
    stores = by_store(applied) if folded else {}
    for first, expected in folded.items():
        earlier = {origin: at for origin, at in stores.get(first >> 16, {}).items() if origin < first}
        if _checksum(earlier) != expected:
            return None
        listed = earlier | listed
    return listed


def _checksum(dots: Mapping[int, int]) -> int:
    return checksum(b"".join(struct.pack("<QQ", *dot) for dot in dots.items()))
