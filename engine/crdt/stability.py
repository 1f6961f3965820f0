"""How far every member is known to have come: the reports that stores write into their own logs, and the horizon.

Sans-I/O. A report is a system register, `report/` and the store id in 12 hexadecimal digits, whose value is a msgpack
map: `applied` is the vector that its writer held durably. It counts only for a store that has applied it *in the
stream of its writer*: then whatever of that writer's is still to come was written after it.
"""

import struct
from collections.abc import Collection, Mapping
from typing import NamedTuple

import msgpack

from everwrite.crdt.clock import covers, physical_ms
from everwrite.crdt.retirement import unfold

__all__ = [
    "ANNOUNCEMENTS",
    "InStreamReport",
    "Stability",
    "announcement_name",
    "decode_announcement",
    "decode_report",
    "encode_announcement",
    "encode_report",
    "holders",
    "report_name",
    "scoped_announcement_name",
    "stable_horizon",
]

INCARNATION_BITS = 16
ANNOUNCEMENTS = b"horizon/"


class InStreamReport(NamedTuple):
    """A report, and the dot of the update that wrote it."""

    origin: int
    timestamp: int
    applied: Mapping[int, int]


class Stability(NamedTuple):
    """What is stable, and what keeps it from being more.

    `horizon`: version vector of the updates that every member holds. `silent`: store ids of members without a report
    that counts, or whose earlier incarnations may have left something that is still to come; with any of these, nothing
    is stable. `behind_ms`: of each other member whose report doesn't cover all that this store holds, how many
    milliseconds that report is older than the newest of it.
    """

    horizon: Mapping[int, int] = {}
    silent: tuple[int, ...] = ()
    behind_ms: Mapping[int, int] = {}


def report_name(store_id: int) -> bytes:
    """The name of a store's report among the system registers."""
    return b"report/%012x" % store_id


def encode_report(applied: Mapping[int, int], clock_ms: int = 0) -> bytes:
    """The value of a report. `clock_ms`: the writer's wall clock (see expiry_bound.py); 0 leaves it out."""
    clock = {"clock_ms": clock_ms} if clock_ms else {}
    packed: bytes = msgpack.packb({"applied": dict(sorted(applied.items())), **clock})
    return packed


def decode_report(value: bytes, applied: Mapping[int, int] = {}) -> dict[int, int] | None:
    """The vector of a report; None if it is malformed, or has folded other positions than the reader has `applied`."""
    try:
        fields = msgpack.unpackb(value, strict_map_key=False)
        listed = {int(origin): int(timestamp) for origin, timestamp in fields["applied"].items()}
        is_valid = all(0 <= each < 1 << 64 for dot in listed.items() for each in dot)
        return unfold(listed, fields.get("folded", {}), applied) if is_valid else None
    except ValueError, TypeError, KeyError, AttributeError, msgpack.exceptions.UnpackException:
        return None


def announcement_name(store_id: int) -> bytes:
    """The name of the system register in which a store announces its horizon."""
    return ANNOUNCEMENTS + b"%012x" % store_id


def scoped_announcement_name(store_id: int) -> bytes:
    """The same for its scopes. The value is a msgpack map from encoded key filters to announcements."""
    return b"scoped-horizon/%012x" % store_id


def encode_announcement(members: Collection[int], horizon: Mapping[int, int]) -> bytes:
    """The value of that register. `members`: the ids of the stores whose reports cover `horizon`."""
    dots = [*((member << INCARNATION_BITS, 0) for member in sorted(members)), *sorted(horizon.items())]
    return b"".join(struct.pack("<QQ", *dot) for dot in dots)


def decode_announcement(value: bytes) -> tuple[set[int], dict[int, int]]:
    """The members and the horizon of an announcement; both are empty if it is malformed."""
    dots = [] if len(value) % 16 else [*struct.iter_unpack("<QQ", value)]
    return {origin >> INCARNATION_BITS for origin, at in dots if not at}, {origin: at for origin, at in dots if at}


def stable_horizon(
    own: int, applied: Mapping[int, int], members: Collection[int], reports: Mapping[int, InStreamReport]
) -> Stability:
    """What all members hold, for the store with the origin `own` that durably holds `applied`.

    `members`: store ids; this store is one of them in any case. `reports`: one report of each that wrote any.
    """
    counted = _counted(own, applied, members, reports)
    silent = {member for member in members if member not in counted}
    silent |= {member for member in counted if not _settled(member, counted, applied)}
    newest_ms = physical_ms(max(applied.values(), default=0))
    behind = {
        member: max(0, newest_ms - physical_ms(report.timestamp))
        for member, report in counted.items()
        if not covers(report.applied, applied)
    }
    if silent:
        return Stability({}, tuple(sorted(silent)), behind)
    vectors = [report.applied for report in counted.values()]
    horizon = {origin: min(vector.get(origin, 0) for vector in vectors) for origin in applied}
    return Stability({origin: stamp for origin, stamp in horizon.items() if stamp}, (), behind)


def holders(
    own: int,
    applied: Mapping[int, int],
    members: Collection[int],
    reports: Mapping[int, InStreamReport],
    horizon: Mapping[int, int],
) -> dict[int, int]:
    """Of each member whose report says that it holds all of `horizon`: the origin that it writes as, by store id.

    What this origin, and the member's earlier ones, have yet to bring was written by somebody who knew all of that.
    The other arguments are those of `stable_horizon`, with which no member may have been silent.
    """
    counted = _counted(own, applied, members, reports)
    return {member: report.origin for member, report in counted.items() if covers(report.applied, horizon)}


def _counted(
    own: int, applied: Mapping[int, int], members: Collection[int], reports: Mapping[int, InStreamReport]
) -> dict[int, InStreamReport]:
    """The reports that count, by store id, with what this store itself holds."""
    own_id = own >> INCARNATION_BITS
    counted = {own_id: InStreamReport(own, applied.get(own, 0), applied)}
    for member in set(members) - {own_id}:
        report = reports.get(member)
        if report is not None and report.origin >> INCARNATION_BITS == member and _in_stream(applied, report):
            counted[member] = report
    return counted


def _in_stream(applied: Mapping[int, int], report: InStreamReport) -> bool:
    """Whether everything that the writer had written before the report has been applied."""
    return applied.get(report.origin, 0) >= report.timestamp


def _settled(member: int, counted: Mapping[int, InStreamReport], applied: Mapping[int, int]) -> bool:
    """Whether nothing that concerns the past can still come from earlier incarnations of a member.

    An incarnation may have lost the end of its log, which others hold. Whoever has seen the next one gets no
    more of it than others that have: all of these must have said so, and this store must hold as much.
    """
    current = counted[member].origin
    vectors = [report.applied for report in counted.values()]
    earlier = {
        origin for vector in vectors for origin in vector if origin >> INCARNATION_BITS == member and origin < current
    }
    if not earlier:
        return True
    if any(other != member and not report.applied.get(current) for other, report in counted.items()):
        return False
    return all(applied.get(origin, 0) >= max(vector.get(origin, 0) for vector in vectors) for origin in earlier)
