"""Which error ends a connection, the short cause by which both sides count it, and which causes refuse a peer."""

import re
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

__all__ = ["REPAIR_RETRY_SECONDS", "awaits_repair", "cause_of", "refusal_kind"]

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

# The causes that recur until an operator acts, by what is wrong.
_REFUSALS: Final = {
    "certificate": ("identity",),
    "cluster": ("wrong_cluster",),
    "version": ("release", "protocol_version"),
    "clock": ("clock_drift",),
    "directory": ("same_store", "stale_store", "duplicate_node", "expelled"),
    "configuration": ("region_mismatch", "placement_mismatch", "self", "too_many"),
}
# OpenSSL's reasons when this node rejects a certificate, and the alerts with which a peer rejects this node's.
_CERTIFICATE_FAILURE: Final = re.compile(r": TLS: .*(certificate|unknown ca|decrypt error)")


def refusal_kind(cause: str, message: str) -> str:
    """What is wrong if a connection's error shows that this node or its peer refuses the other; otherwise ""."""
    if cause in ("unreachable", "disconnected"):
        return "certificate" if _CERTIFICATE_FAILURE.search(message) else ""
    return next((kind for kind, causes in _REFUSALS.items() if cause.removeprefix("peer_") in causes), "")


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
