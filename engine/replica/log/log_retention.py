"""The position index of the retained log, and the part of that log that members may still lack.

An entry of the index is a log position with the applied vector there. Streams start at an entry.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Final

from everwrite.crdt.clock import covers

__all__ = ["INDEX_ENTRIES_MAX", "LOG_KEEP_BYTES_MIN", "stable_position", "thinned"]

# Without `log_keep_bytes`, this much is retained even if no member lacks it: feeds and log archives read it.
LOG_KEEP_BYTES_MIN: Final = 1 << 30
# Every checkpoint holds the index, so its size must not depend on the log's.
INDEX_ENTRIES_MAX: Final = 1024

Entry = tuple[int, Mapping[int, int]]


def thinned(index: Sequence[Entry]) -> list[Entry]:
    """Return about three quarters of `INDEX_ENTRIES_MAX` entries at most: the newest, and others evenly spaced.

    The first entry stays, so the log reaches back as far as before.
    """
    recent = INDEX_ENTRIES_MAX // 4
    older, kept = index[1:-recent], [index[0]]
    spacing = (index[-recent][0] - index[0][0]) // (INDEX_ENTRIES_MAX // 2) + 1
    for entry in older:
        if entry[0] - kept[-1][0] >= spacing:
            kept.append(entry)
    return [*kept, *index[-recent:]]


def stable_position(index: Sequence[Entry], horizon: Mapping[int, int]) -> int | None:
    """Return the last position before which every member has the log; None if the log was cut past some member."""
    found = None
    for position, applied in index:
        if not covers(horizon, applied):
            break
        found = position
    return found
