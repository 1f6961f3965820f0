"""A store's identity: its id, its incarnation, and whether it stopped cleanly.

The file IDENTITY decides which origin a start gets. docs/internals/formats/identity.md has the format, the rules and
the assumptions about disks.
"""

import enum
import os
from collections.abc import Callable, Mapping
from pathlib import Path
from typing import NamedTuple

import msgpack

from everwrite.util.checksum import checksum
from everwrite.util.framed_file import framed, unframed

__all__ = [
    "INCARNATION_MAX",
    "AskPeers",
    "Identity",
    "NodeStart",
    "PeerAnswers",
    "PlacementState",
    "Predecessor",
    "closed_identity",
    "decode_identity",
    "encode_identity",
    "has_same_inodes",
    "is_copy",
    "next_identity",
    "node_start",
    "place_of",
    "renaming_name",
    "rollback_name",
    "start_slot",
]

_MAGIC = b"EWRTIDNT"
# Version 2 adds the placement rule. It is written only if needed, and keeps 0.1.0 from misplacing the store's keys.
_VERSION = 2
_FIELDS = ("store_id", "incarnation", "clean", "log_end", "clock", "clock_bound_ms", "place", "log_id")
INCARNATION_MAX = 0xFFFF
# More slots make a clash after a rollback rarer, and skip more incarnations. Only the lower half has slots.
_SLOTS = 256
_SLOT_MS = 500
_SLOTTED_MAX = 0x8000
# A store with so many origins that wrote within this time is in a crash loop, and skips no incarnations.
_LOOP_ORIGINS = 4
_LOOP_MS = 3_600_000


class PlacementState(enum.IntEnum):
    """How firmly a store is bound to its placement rule."""

    FINAL = 0
    PROVISIONAL = 1  # a new node's default, which yields to the rule of an existing cluster
    EXPORTED = 2  # a migration has copied the keys that move; the rule is still the old one
    IMPORTING = 3  # the rule is the new one, but keys may be missing


class Predecessor(NamedTuple):
    """The store's previous run, according to its directory. Unless that was rolled back, nothing of it is newer."""

    origin: int = 0  # 0: the store id is new
    timestamp_max: int = 0
    clean: bool = False  # it was closed, and its log is whole
    has_peers: bool = False  # this run is a node's, whose peers can show a rollback
    held: tuple[tuple[int, int], ...] = ()  # the positions in the store's origins that peers had during the open


class PeerAnswers(NamedTuple):
    """What the peers have told a node that is opening its store."""

    held: Mapping[int, int] = {}  # the highest position that any has of each origin of the store
    is_complete: bool = False  # all have answered, and none knows another process of the node


# Takes the previous run's origin, and the timestamp up to which the log has it.
AskPeers = Callable[[int, int], PeerAnswers]


class NodeStart(NamedTuple):
    """How a node's start chooses its origin."""

    newest_origin: int = 0  # the store's highest origin that is known
    is_confirmed: bool = False  # no peer has more of the previous run than the log
    slot: int | None = None  # of `start_slot`, if a forgotten run may have taken the next incarnation
    held: tuple[tuple[int, int], ...] = ()  # see `Predecessor`


class Identity(NamedTuple):
    """What the IDENTITY file says.

    `store_id`: 48 bits; `incarnation`: 16 bits, from 1; `clean`: the store was closed, with its
    log ending at `log_end` and its clock at `clock`; `clock_bound_ms`: no timestamp was issued
    at or beyond this wall-clock time (Unix ms); `place`: which directory it was written in;
    `log_id`: the store id that the log's segments carry (the first one, also after a copy);
    `placement`: the encoded `PlacementRule`. `predecessor` is not stored.
    """

    store_id: int
    incarnation: int
    clean: bool
    log_end: int
    clock: int
    clock_bound_ms: int
    place: str
    log_id: int
    placement: bytes = b""
    placement_state: PlacementState = PlacementState.FINAL
    predecessor: Predecessor = Predecessor()

    @property
    def origin(self) -> int:
        """The 64-bit origin: store id and incarnation."""
        return self.store_id << 16 | self.incarnation


def encode_identity(identity: Identity) -> bytes:
    """Magic, version, checksum, then a msgpack array of the fields."""
    placement = [identity.placement, int(identity.placement_state)]
    extra = placement if any(placement) else []
    payload: bytes = msgpack.packb([*(getattr(identity, name) for name in _FIELDS), *extra])
    return framed(_MAGIC, _VERSION if extra else 1, payload)


def decode_identity(data: bytes, path: str) -> Identity:
    """Raises CorruptionError or FormatError, naming `path`."""
    payload = unframed(data, _MAGIC, _VERSION, path, "an identity file", "restore the file from a backup")
    identity = Identity(*msgpack.unpackb(payload))
    return identity._replace(placement_state=PlacementState(identity.placement_state))


def is_copy(old: Identity, place: str, *, is_node: bool) -> bool:
    """Whether the directory has to become a new store.

    The same inodes on another device are a moved volume or its clone. Only peers can tell which, so only a node's store
    keeps its id then.
    """
    return old.place != place and not (is_node and has_same_inodes(old.place, place))


def node_start(
    old: Identity, applied: Mapping[int, int], rolled_back_origin: int, answers: PeerAnswers, now_ms: int, place: str
) -> NodeStart:
    """Judge the start of a node whose log has `applied`. `rolled_back_origin`: the value of `rollback_name`, or 0."""
    own = {origin: timestamp for origin, timestamp in applied.items() if origin >> 16 == old.store_id}
    held = {origin: timestamp for origin, timestamp in answers.held.items() if origin >> 16 == old.store_id}
    newest_origin = max(rolled_back_origin, 0, *own, *held)
    if answers.is_complete:
        has_all = held.get(old.origin, 0) <= own.get(old.origin, 0)
        return NodeStart(newest_origin, has_all and rolled_back_origin < old.origin, held=(*held.items(),))
    recent = sum(timestamp >> 16 > now_ms - _LOOP_MS for timestamp in own.values())
    # Two clones would take the same next incarnation, so a stopped or moved directory always gets a slot.
    is_looping = not old.clean and old.place == place and (recent >= _LOOP_ORIGINS or old.origin not in own)
    return NodeStart(newest_origin, slot=None if is_looping else start_slot(now_ms, place), held=(*held.items(),))


def next_identity(
    old: Identity,
    *,
    place: str,
    log_end: int,
    fresh_store_id: int,
    is_node: bool = False,
    start: NodeStart | None = None,
) -> Identity:
    """The identity for this start. A copy is a new store (`fresh_store_id`).

    A rolled-back directory looks like one that was just stopped. So a store with peers, which has a `start`, keeps its
    origin only if they have confirmed it.
    """
    is_clean = old.clean and old.log_end == log_end
    incarnation = max(old.incarnation, start.newest_origin & INCARNATION_MAX if start else 0)
    is_current = start.is_confirmed if start else old.place == place
    if incarnation > old.incarnation or not (is_clean and is_current):
        incarnation += 1
        if start and start.slot is not None and old.incarnation and incarnation < _SLOTTED_MAX:
            incarnation += (start.slot - incarnation) % _SLOTS
    if is_copy(old, place, is_node=is_node) or incarnation > INCARNATION_MAX:
        return Identity(fresh_store_id, 1, False, 0, 0, 0, place, old.log_id, old.placement, old.placement_state)
    timestamp_max = old.clock if old.clean else old.clock_bound_ms << 16
    predecessor = Predecessor()
    if old.incarnation:
        predecessor = Predecessor(old.origin, timestamp_max, is_clean, start is not None, start.held if start else ())
    return old._replace(clean=False, incarnation=incarnation, place=place, predecessor=predecessor)


def closed_identity(identity: Identity, *, log_end: int, clock: int, has_written: bool) -> Identity:
    """The identity after a clean stop. A node's start that has written nothing, as on a busy port, leaves no trace."""
    last = identity.predecessor
    if has_written or not last.has_peers:
        return identity._replace(clean=True, log_end=log_end, clock=clock)
    identity = identity._replace(incarnation=last.origin & INCARNATION_MAX, clean=last.clean, log_end=log_end)
    if last.clean:
        return identity._replace(clock=last.timestamp_max)
    return identity._replace(clock_bound_ms=last.timestamp_max >> 16)


def start_slot(now_ms: int, place: str) -> int:
    """A number that tells this start from others of the same snapshot.

    It differs between two starts in one place that are 0.5 to 127 seconds apart, and otherwise in 255 of 256 cases.
    """
    machine = checksum(f"{os.uname().nodename} {place}".encode(errors="replace")) if ":" in place else 0
    return (now_ms // _SLOT_MS + machine) % _SLOTS


def place_of(folder: str) -> str:
    """The device and inode numbers that tell a directory from its copies."""
    here = Path(folder).stat()
    lock = Path(folder, "LOCK").stat()
    return f"{here.st_dev}:{here.st_ino}:{lock.st_ino}"


def has_same_inodes(place: str, other: str) -> bool:
    """Whether two places differ at most in the device number, which changes when a volume is attached again."""
    return place.split(":", 1)[-1] == other.split(":", 1)[-1]


def rollback_name(store_id: int) -> bytes:
    """The system register with a store's highest origin, in msgpack, from before its last known rollback."""
    return b"rollback/%012x" % store_id


def renaming_name(store_id: int) -> bytes:
    """The system register that maps a store's clashing origins to their replacements, in msgpack."""
    return b"renaming/%012x" % store_id
