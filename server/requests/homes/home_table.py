"""Which region is the home of which keys, as one node knows it: by the configuration, and by moves since then.

A move has an *epoch*, a timestamp above all that were given before, and the higher one counts. It is told twice: first
without a *cut*, from when on no region takes writes of these keys; then, when every node has heard of it, with how far
all had come by then. The new home takes writes once it has applied as much. So at no time two regions do, whoever else
moves the same keys meanwhile, and the new one begins with all that the old one has written.

A move with `voters` is *automatic*: its region writes only under a lease from a majority of them, and another region
takes over when that expires (lease_holder.py).

A move of a database can *seal* the old home: the new one then writes only after it has copied the keys to a new
generation (database_moves/home_sealer.py). `routes` gives the database's home to the generation that clients select,
and fences the others.

A region that is drained writes nothing any more: what its clients write goes to another region, whatever the key.

Each node keeps what it was told in its own entries of the log, so that it counts after a restart, and whoever missed it
gets it that way, or sooner from move_sync.py.
"""

from __future__ import annotations

import math
import time
from collections.abc import Callable, Iterable, Mapping
from functools import cache
from typing import Final

import msgspec
from msgspec.structs import replace

from everwrite.crdt.buckets import Buckets
from everwrite.crdt.database_keys import (
    ALL_REGIONS,
    DATABASES,
    GENERATIONS,
    database_number,
    database_of,
    database_prefix,
    instance_id,
    instances_prefix,
    is_regional_id,
)
from everwrite.crdt.tokens import lack_of
from everwrite.errors import Unavailable
from everwrite.server.common.settings.instance_settings import Instance
from everwrite.server.replication.protocol.replicated_store import ReplicatedStore

__all__ = ["ARRIVING", "HERE", "HomeTable", "Move", "Order", "database_with", "name_of"]

_ENTRIES: Final = b"home/"
_DRAINS: Final = b"drain/"
# The numbers of homes: this region, or no home at all; this one, but not yet; others follow.
HERE: Final = 1
ARRIVING: Final = 2

Order = tuple[int, int, bool]


class Move(msgspec.Struct, array_like=True, frozen=True):
    """The home of the keys that begin with `prefix` is `region`, once `cut` is applied.

    An empty region: they have none; None: that of the next shorter prefix. `by`: the store whose node moves it, since
    two may do so in the same moment. `drained`: a region; then this is about what its clients write alone, the prefix
    is empty, and with `region` None it is as others again. `voters`: the regions that grant its leases, if it is
    automatic. `acknowledged`: every node has stopped writing under earlier moves. `seal_ms`: the time of this or an
    earlier move that seals the region `former`.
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

    @property
    def order(self) -> Order:
        """The highest one counts."""
        return self.epoch, self.by, self.cut is not None


def database_with(prefix: bytes) -> int | None:
    """The number of the database whose keys are exactly those with this prefix, if there is one."""
    number = database_of(prefix)
    return number if 0 < number < DATABASES and prefix == database_prefix(number) else None


def name_of(prefix: bytes) -> str:
    """A prefix as messages name it: its text, or `database N`."""
    number = database_with(prefix)
    return prefix.decode(errors="backslashreplace") if number is None else f"database {number}"


class HomeTable:
    """See the module. `configured`: region by prefix. `clock` times the leases, in seconds."""

    def __init__(
        self,
        store: ReplicatedStore,
        region: str,
        configured: Mapping[bytes, str],
        clock: Callable[[], float] = time.monotonic,
    ) -> None:
        self._clock = clock
        self._store = store
        self._region = region
        self._moves = {prefix: Move(prefix, 0, 0, name, {}) for prefix, name in configured.items()}
        self._drains: dict[str, Move] = {}
        # Homes that follow from the configuration of regional databases. They are neither stored nor listed.
        self.assigned: dict[bytes, Move] = {}
        # By number, the global databases that have generations; and those of them whose copy is still on its way here.
        self.generations: dict[int, Instance] = {}
        self.copying: set[int] = set()
        self._routes: dict[bytes, int] = {}
        self._entries: dict[bytes, bytes] = {}
        self._names: list[str] = []
        self._buckets = self._lapsed = Buckets({})
        # By prefix: the move that this node has a lease for, and its end. They apply from the next `refresh`.
        self.leases: dict[bytes, tuple[Order, float]] = {}
        # False on a node that executes no writes.
        self.needs_leases = True
        # The prefixes that are written here under a lease, and the end of the first of these leases.
        self._leased: list[bytes] = []
        self.expires_at = math.inf
        self._automatic: list[Move] = []
        # False while the node may have missed a move. It is then the home only of the `forced` prefixes and, once it
        # has given up waiting, of buckets.
        self.confirmed = True
        self.buckets_resumed = False
        self.forced: set[bytes] = set()
        # By prefix the number of its home; above HERE it isn't for this region to write such keys now.
        self.numbers: dict[bytes, int] = {}
        self.refresh()

    def home_of(self, key: bytes) -> str | None:
        """The region that writes of a key have to wait for, or go to; None: they are for this one to carry out."""
        lapsed = self._leased and self._clock() >= self.expires_at
        number = (self._lapsed if lapsed else self._buckets).level_of(key)
        return self._names[number] if number > HERE else None

    def home_of_all(self, keys: Iterable[bytes]) -> str | None:
        """The same of keys that are written together."""
        return next((home for key in keys if (home := self.home_of(key)) is not None), None)

    def has_own(self, key: bytes) -> bool:
        """Whether a key is in a bucket that says where it is written."""
        return self._buckets.level_of(key) > 0

    def has_database_home(self, key: bytes) -> bool:
        """Whether one region writes the whole database of a key."""
        database = database_of(key)
        if is_regional_id(database):
            return True
        return bool(database and self.newest(database_prefix(database_number(database))).region)

    def newest(self, prefix: bytes) -> Move:
        """The newest move of a prefix."""
        return self._moves.get(prefix, Move(prefix, 0, 0, None, {}))

    def moves(self) -> list[tuple[Move, bool]]:
        """The newest move of each prefix, and whether this region may write such keys now."""
        listed = sorted(self.numbers.keys() - self.assigned.keys() - {b""})
        return [(self._moves[prefix], self.numbers[prefix] == HERE) for prefix in listed]

    def known(self) -> list[Move]:
        """The newest move of each prefix and drain of each region, without the configured homes."""
        return [move for move in (*self._moves.values(), *self._drains.values()) if move.epoch]

    def automatic(self) -> list[Move]:
        """The newest moves that are automatic, as of the last `refresh`."""
        return self._automatic

    def holds_lease(self, move: Move) -> bool:
        """Whether this node has an unexpired lease for a move."""
        order, until = self.leases.get(move.prefix, (None, 0.0))
        return order == move.order and self._clock() < until

    def lacks_seal(self, move: Move) -> bool:
        """Whether the writes under a move wait for the new generation that its seal demands."""
        instance = self.generations.get(database_with(move.prefix) or 0)
        return move.seal_ms > (0 if instance is None else instance.sealed_ms)

    def with_seal(self, move: Move) -> Move:
        """A new move of a database as one that seals the current home; that of a bucket unchanged."""
        if database_with(move.prefix) is None:
            return move
        before = self.newest(move.prefix)
        former = before.former if self.lacks_seal(before) else before.region or ""
        return replace(move, seal_ms=max(move.epoch >> 16, before.seal_ms + 1), former=former)

    def served(self) -> list[Move]:
        """The newest moves whose keys this node may write, at least once their seal is complete."""
        return [move for move in self._moves.values() if move.region == self._region and self._has_taken_over(move)]

    def is_fenced(self) -> bool:
        """Whether writes of some prefix wait for the table to be confirmed."""
        return any(self._is_unconfirmed(move) for move in self._moves.values())

    def obstacle(self, keys: Iterable[bytes]) -> str:
        """Why this region, the home of some of these keys, may not write them yet."""
        keys, moves = list(keys), list(self._moves.values())
        if any(key.startswith(tuple(self.assigned)) for key in keys):
            return "the database is being moved or changing its scope, or this node has just started"
        for at, database in enumerate(map(database_of, keys)):
            number = database_number(database)
            if number in self.generations and not is_regional_id(database):
                if database != self.generations[number].id or number in self.copying:
                    return f"the home of database {number} has moved, and its new keys have not reached every node"
                keys[at] = database_prefix(number)
        places = Buckets({move.prefix: at for at, move in enumerate(moves, 1) if move.prefix in self.numbers})
        homes = [moves[at - 1] for key in keys if (at := places.level_of(key))]
        if any(move.region == self._region and self._lacks_lease(move) for move in homes):
            return f"{self._region}, the home of the key, has no lease from a majority of the regions"
        if any(map(self._is_unconfirmed, homes)):
            return (
                f"{self._region} has restarted, and too few regions have confirmed that it is still the home of the "
                "key (`everwrite home move --force` overrides this)"
            )
        if any(map(self.lacks_seal, homes)):
            return f"{self._region} is becoming the home of the key, and is still copying the database"
        return f"{self._region} is becoming the home of the key, but still lacks writes from other regions"

    def drained(self) -> dict[str, str]:
        """The regions that are drained, each with the one that writes for it."""
        return {region: move.region for region, move in self._drains.items() if move.region}

    def drain_of(self, region: str) -> Move | None:
        """The move by which a region is drained, if it is."""
        move = self._drains.get(region)
        return move if move is not None and move.region else None

    def has_ended(self, drain: Move) -> bool:
        """Whether the region of a drain is known to have been restored since, or drained to another one."""
        newest = self._drains.get(drain.drained, drain)
        return newest.region != drain.region and newest.order > drain.order

    def awaited(self) -> list[Mapping[int, int]]:
        """What has to be applied before this region may write keys whose home it is to be, of each prefix."""
        moves = self._moves | self.assigned
        arriving = (moves[prefix] for prefix, number in self.numbers.items() if number == ARRIVING)
        return [move.cut for move in arriving if move.cut is not None and not self._has_arrived(move)]

    def take(self, move: Move) -> None:
        """Go by a move that somebody has begun, and write that down, durably with the next commit.

        Raises `Unavailable` when there is a newer one.
        """
        newest = self._drains.get(move.drained, move) if move.drained else self.newest(move.prefix)
        if newest.order[:2] > move.order[:2]:
            raise Unavailable("the home of these keys has since been moved again", required=1, alive=0)
        kind, what = (_DRAINS, move.drained.encode()) if move.drained else (_ENTRIES, move.prefix)
        name = kind + b"%012x/" % self._store.store_id + what
        self._store.system_set(name, msgspec.msgpack.encode(move))
        self.refresh()

    def learn(self, moves: Iterable[Move]) -> None:
        """Keep those of these moves that are newer, in memory only. They apply from the next `refresh`."""
        for move in moves:
            if move.drained:
                self._drains[move.drained] = max(self._drains.get(move.drained, move), move, key=_order)
            elif self.newest(move.prefix).order < move.order:
                self._moves[move.prefix] = move

    def is_outdated(self) -> bool:
        """Whether the stored moves have changed since the last `refresh`."""
        return self._stored_entries() != self._entries

    def _stored_entries(self) -> dict[bytes, bytes]:
        return dict([*self._store.system_items(_ENTRIES), *self._store.system_items(_DRAINS)])

    def refresh(self) -> bool:
        """Take in what others have written down, and what has been applied since; whether anything is different."""
        entries = self._stored_entries()
        if entries != self._entries:
            self._entries = entries
            self.learn(msgspec.msgpack.decode(entry, type=Move) for entry in entries.values())
        # A prefix falls back to the homes of other prefixes only once its last home's writes are here.
        named = {
            prefix: move
            for prefix, move in self._moves.items()
            if move.region is not None or not self._has_arrived(move)
        } | self.assigned
        self._names = ["", self._region, self._region]
        stand_in = self.drained().get(self._region, "")
        self._names += sorted({stand_in, *(move.region or "" for move in named.values())} - {"", self._region})
        numbers = {prefix: self._number(move, stand_in) for prefix, move in named.items()}
        if stand_in:
            numbers[b""] = self._names.index(stand_in, ARRIVING + 1)
        automatic = [move for move in self._moves.values() if move.voters]
        leased = [move.prefix for move in automatic if numbers[move.prefix] == HERE and self.needs_leases]
        expires_at = min((self.leases[prefix][1] for prefix in leased), default=math.inf)
        routes = self._routes_of(numbers)
        if (numbers, routes, automatic, expires_at) == (self.numbers, self._routes, self._automatic, self.expires_at):
            return False
        self.numbers, self._automatic, self._leased, self.expires_at = numbers, automatic, leased, expires_at
        self._routes = routes
        self._buckets, self._lapsed = Buckets(routes), Buckets(self.lapsed_routes())
        return True

    def routes(self) -> dict[bytes, int]:
        """The number of the home of each stored prefix, as of the last `refresh`."""
        return self._routes

    def lapsed_routes(self) -> dict[bytes, int]:
        """What replaces `routes` at `expires_at`."""
        return self._routes_of(self.numbers | dict.fromkeys(self._leased, ARRIVING))

    def _routes_of(self, numbers: Mapping[bytes, int]) -> dict[bytes, int]:
        if not (numbers or self.generations):
            return {}
        # Regional databases are exempt from the homes of buckets, but not from a drain.
        stand_in = self.drained().get(self._region)
        local = self._names.index(stand_in, ARRIVING + 1) if stand_in else HERE
        routes = {instances_prefix(each): local for each in range(DATABASES) if each not in self.generations}
        routes |= numbers
        for number, instance in self.generations.items():
            routes |= _generation_fences(number)
            if instance.opened:
                routes[database_prefix(instance.opened)] = local
            del routes[current := database_prefix(instance.id)]
            if home := ARRIVING if number in self.copying else numbers.get(database_prefix(number)):
                routes[current] = home
        return routes | {prefix: numbers[prefix] for prefix in self.assigned.keys() & numbers.keys()}

    def _number(self, move: Move, stand_in: str) -> int:
        region = move.region or stand_in
        if region and region != self._region:
            return self._names.index(region, ARRIVING + 1)
        return HERE if self._has_taken_over(move) and not self.lacks_seal(move) else ARRIVING

    def _has_taken_over(self, move: Move) -> bool:
        return self._has_arrived(move) and not (self._is_unconfirmed(move) or self._lacks_lease(move))

    def _lacks_lease(self, move: Move) -> bool:
        return bool(move.voters) and self.needs_leases and not self.holds_lease(move)

    def _has_arrived(self, move: Move) -> bool:
        return move.cut is not None and lack_of(self._store.applied, move.cut) is None

    def _is_unconfirmed(self, move: Move) -> bool:
        # The voters of an automatic move tell of newer ones when they refuse its lease.
        exempt = bool(move.voters) or move.prefix in self.forced or move.prefix in self.assigned
        exempt |= self.buckets_resumed and database_with(move.prefix) is None
        return not self.confirmed and move.region == self._region and not exempt


@cache
def _generation_fences(number: int) -> Mapping[bytes, int]:
    return {database_prefix(instance_id(number, ALL_REGIONS, each)): ARRIVING for each in range(GENERATIONS)}


def _order(move: Move) -> Order:
    return move.order
