"""Which error ends a connection, and the short cause by which both sides count it."""

from __future__ import annotations

from typing import Final

from everwrite.errors import (
    ClockDriftError,
    CorruptionError,
    EverwriteError,
    GapError,
    LogCutError,
    PeerError,
    ProtocolError,
    ReadOnlyError,
    TooLargeError,
)
from everwrite.storage.checked_table import is_damage, is_unreadable_table
from everwrite.util.resources import out_of_descriptors

__all__ = ["REPAIR_RETRY_SECONDS", "awaits_repair", "cause_of"]

# Until a resync that has met damage starts its scan again.
REPAIR_RETRY_SECONDS: Final = 1.0

_CAUSES: Final[tuple[tuple[type[EverwriteError], str], ...]] = (
    (ClockDriftError, "clock_drift"),
    (GapError, "gap"),
    (ProtocolError, "bad_batch"),
    (TooLargeError, "bad_batch"),
    (LogCutError, "log_cut"),
    (CorruptionError, "corruption"),
    # The peer sends it again; until there is space, dialling again is put off more and more.
    (ReadOnlyError, "disk_full"),
)


def awaits_repair(error: EverwriteError, failed_with: BaseException | None) -> bool:
    """Whether a read should be repeated, on the same link, after a table repair. `failed_with` is the store's."""
    return is_damage(error) and failed_with is None


def cause_of(error: EverwriteError) -> str | None:
    """The cause of a `Goodbye`; None when the error isn't one of a connection alone: the store has failed."""
    if isinstance(error, PeerError):
        return error.cause
    if out_of_descriptors(error):
        return "descriptors"
    if is_unreadable_table(error):
        return "corruption"
    return next((cause for kind, cause in _CAUSES if isinstance(error, kind)), None)
