"""The steps of a move of ownership. Sans-I/O; docs/internals/protocols/moves.md has the protocol.

A planned move, an election, a takeover and a hand-back all `begin` a move, collect positions from the nodes that have
stopped writing, and `complete` it. They differ in who has to answer.

Invariants:
- Nobody writes under a move without a cut, and the new owner only once it has applied the cut.
- A fence is inherited until it is closed, also by a move to its own region.
"""

import shlex
from collections.abc import Collection, Mapping
from typing import Final

import msgspec
from msgspec.structs import replace

from everwrite.crdt.database_keys import (
    DATABASES,
    client_key,
    database_number,
    database_of,
    database_prefix,
    instance_id,
    is_regional_id,
    without_generation,
)
from everwrite.server.common.settings.global_config import is_witness

__all__ = [
    "ORDER_MARK",
    "Fence",
    "Intent",
    "Move",
    "Order",
    "Owner",
    "begin",
    "complete",
    "database_with",
    "is_of_instance",
    "is_order",
    "keys_prefix",
    "move_command",
    "name_of",
]

Order = tuple[int, int, bool]
# Begins the prefix of an order row; see order_table.py.
ORDER_MARK: Final = b"\0ew.order\0"


class Fence(msgspec.Struct, array_like=True, frozen=True):
    """The move `epoch` has deposed `region` without its help, so its writes beyond `cut` are late.

    `ends`: by store id, the timestamps up to which they are, as far as a later move has known them.
    """

    region: str
    epoch: int
    cut: dict[int, int] | None = None
    ends: dict[int, int] = {}


class Owner(msgspec.Struct, array_like=True, frozen=True):
    """These fields of a complete move."""

    region: str | None
    voters: tuple[str, ...]
    manual: bool = False
    pinned: bool = False


class Intent(msgspec.Struct, array_like=True, frozen=True):
    """What another node needs to finish or cancel an operator's move, which the node `coordinator` has begun.

    `voters`: those of the complete move. `forced_with`: the regions that a forced move has reached; empty if every node
    has to take part. `former`: the owner before it, unless another move was unfinished.
    """

    coordinator: tuple[str, str]
    voters: tuple[str, ...]
    forced_with: tuple[str, ...]
    former: Owner | None


class Move(msgspec.Struct, array_like=True, frozen=True):
    """The owner of the keys that begin with `prefix` is `region`, once it has applied `cut`.

    An empty region: they have none; None: that of the next shorter prefix. `by`: the store that began the move, to
    break ties. `drained`: a region; then the move is about all writes of its clients, the prefix is empty, and the
    region None ends the drain. `voters`: the regions that grant its leases, if it is automatic. `acknowledged`: every
    node has stopped writing under earlier moves. `seal_ms`: when release 0.3 last deposed the database's home `former`.
    `last_writer`: the region that wrote under the last complete move before it. Only a move without a cut has
    an `intent`. `manual`: an operator has chosen manual failover, so it gets no voters.
    `pinned`: an order row that does not follow the use.
    """

    prefix: bytes
    epoch: int
    by: int
    region: str | None
    cut: dict[int, int] | None = None
    drained: str = ""
    voters: tuple[str, ...] = ()
    acknowledged: bool = False
    seal_ms: int = 0
    former: str = ""
    fences: tuple[Fence, ...] = ()
    last_writer: str = ""
    intent: Intent | None = None
    manual: bool = False
    pinned: bool = False

    @property
    def order(self) -> Order:
        """The highest one counts."""
        return self.epoch, self.by, self.cut is not None

    @property
    def last_home(self) -> str:
        """Its region once it is complete, and until then its `last_writer`."""
        return self.last_writer if self.cut is None else self.region or ""

    @property
    def next_voters(self) -> tuple[str, ...]:
        """Its voters once it is complete."""
        return self.voters if self.intent is None else self.intent.voters

    @property
    def voting_regions(self) -> list[str]:
        """Its `voters` without a witness."""
        return [name for name in self.voters if not is_witness(name)]

    @property
    def has_witness(self) -> bool:
        """Whether a witness is among its `voters`. Its name has its store id, so a replacement is another voter."""
        return any(map(is_witness, self.voters))

    @property
    def is_at_own_region(self) -> bool:
        """Whether it gives a regional instance to the region that it belongs to."""
        if not (self.region and is_of_instance(self.prefix)):
            return False
        database = database_of(self.prefix)
        return instance_id(database_number(database), self.region) == without_generation(database)


def begin(
    before: Move, region: str | None, timestamp: int, by: int, fences: Collection[Fence], writer: str, *, fenced: bool
) -> Move:
    """The unfinished move that follows `before`, whose open `fences` it inherits.

    `writer`: the region that writes under `before`. `fenced`: keep the late writes of the last writer apart.
    """
    epoch, last = max(timestamp, before.epoch + 1), writer if before.cut is not None else before.last_writer
    if fenced and last and all(fence.region != last or fence.cut is not None for fence in fences):
        fences = [*fences, Fence(last, epoch)]
    move = Move(before.prefix, epoch, by, region, fences=tuple(fences), last_writer=last)
    return replace(move, seal_ms=before.seal_ms, former=before.former)


def complete(move: Move, applied: Mapping[int, int]) -> Move:
    """The move with a cut, from what the answering nodes have `applied`."""
    cut = dict(applied)
    # An owner that succeeds itself needs no new fence.
    kept = [fence for fence in move.fences if move.region and (fence.cut is not None or fence.region != move.region)]
    # An earlier owner may never have reached its own cut.
    fences = tuple(replace(each, cut=cut if each.cut is None else _within(each.cut, cut)) for each in kept)
    return replace(move, cut=cut, fences=fences, intent=None)


def _within(vector: Mapping[int, int], limit: Mapping[int, int]) -> dict[int, int]:
    return {origin: min(at, limit[origin]) for origin, at in vector.items() if limit.get(origin)}


def database_with(prefix: bytes) -> int | None:
    """The number of the global database whose moves have this prefix, if there is one."""
    number = database_of(prefix)
    return number if 0 < number < DATABASES and prefix == database_prefix(number) else None


def is_of_instance(prefix: bytes) -> bool:
    """Whether this is the prefix of a regional instance."""
    database = database_of(prefix)
    return is_regional_id(database) and prefix == database_prefix(database)


def is_order(prefix: bytes) -> bool:
    """Whether this is the prefix of an order row."""
    return prefix.startswith(ORDER_MARK)


def keys_prefix(prefix: bytes) -> bytes:
    """The stored prefix of the keys of a row."""
    return prefix.removeprefix(ORDER_MARK)


def move_command(prefix: bytes, region: str) -> str:
    """The command that moves a bucket or database to a region."""
    if is_order(prefix):
        return f"everwrite home move --ordered all {region}"
    number = database_with(prefix)
    return f"everwrite home move {f'--database {number}' if number else shlex.quote(name_of(prefix))} {region}"


def name_of(prefix: bytes) -> str:
    """A prefix as messages name it: its text, or its database."""
    number = database_number(database_of(keys_prefix(prefix)))
    if is_order(prefix):
        bucket = client_key(keys_prefix(prefix)).decode(errors="backslashreplace")
        return "ordered commands" + f" on {bucket}" * bool(bucket) + f" in database {number}" * bool(number)
    if is_of_instance(prefix):
        return f"an instance of database {number}"
    return f"database {number}" if database_with(prefix) else prefix.decode(errors="backslashreplace")
