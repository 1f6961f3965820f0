"""Automatic failover of homes on one node: the I/O shell of lease_holder.py and lease_grantor.py."""

import logging
from collections.abc import Callable, Collection
from contextlib import suppress
from functools import partial
from typing import TYPE_CHECKING, Final

import msgspec
import trio

from everwrite.errors import ConfigError, EverwriteError, Unavailable
from everwrite.replica.store import take_timestamp
from everwrite.server.common.planning.changes import VOTERS_MIN, failover_obstacle
from everwrite.server.common.settings.global_config import WITNESS_NODE, is_witness, region_of, voter
from everwrite.server.common.util.cadence import beat_after, next_poll
from everwrite.server.replication.protocol.wire.request_kinds import HOME_BROADCAST
from everwrite.server.requests.homes.broadcast import LEASES, Broadcast
from everwrite.server.requests.homes.in_sync import LAG_SECONDS_MAX
from everwrite.server.requests.homes.lease_grantor import HomeGrantor, HomeLeaseRequest, HomeVote
from everwrite.server.requests.homes.lease_holder import (
    ROUND_SECONDS,
    TICK_SECONDS,
    HomeHolder,
    Round,
    Standing,
    with_next_voters,
)
from everwrite.server.requests.homes.moves import Move, is_of_instance, move_command, name_of
from everwrite.util.quantities import plural

if TYPE_CHECKING:
    from everwrite.api.database import Database
    from everwrite.server.requests.homes.homes import Homes
    from everwrite.server.requests.homes.move_sync import MoveSync
    from everwrite.server.requests.homes.mover import Mover
    from everwrite.server.requests.rpc.witness_link import WitnessLink

__all__ = ["LeaseAgent"]

logger = logging.getLogger("everwrite.homes")

VOTERS_SECONDS: Final = 1.0


class LeaseAgent:
    """Votes on home leases and, on a node that `stores` keys, holds them.

    `data_nodes()` gives the data nodes of this region, and `living()` the other ones that are reachable.
    `tunnelled(region)`: whether a region is reached through Kafka. `faults(node)`: see `Fitness`.
    """

    def __init__(
        self,
        store: Database,
        homes: Homes,
        broadcast: Broadcast,
        sync: MoveSync,
        *,
        stores: bool,
        data_nodes: Callable[[], Collection[str]],
        living: Callable[[], Collection[str]],
        tunnelled: Callable[[str], bool],
        witness: WitnessLink,
        faults: Callable[[str], int],
    ) -> None:
        self._witness, self._faults = witness, faults
        self._mover: Mover | None = None
        self._store, self._homes, self._broadcast, self._sync = store, homes, broadcast, sync
        self._stores, self._data_nodes, self._living, self._tunnelled = stores, data_nodes, living, tunnelled
        self._grantor = HomeGrantor(store, homes.table, trio.current_time(), homes.apply_stored)
        self._holder = HomeHolder(
            store,
            homes.table,
            self._grantor,
            region=broadcast.region,
            timestamp=partial(take_timestamp, store),
            changed=homes.refresh,
            elected=_log_election,
        )
        homes.table.needs_leases = stores
        homes.refresh()
        broadcast.handlers[LEASES] = self._vote

    def follow_voters_with(self, mover: Mover) -> None:
        """From now on, turn automatic failover on wherever it is possible and not declined, and off elsewhere."""
        self._mover = mover

    async def run(self) -> None:
        """Renew leases and stand for election, until cancelled."""
        async with trio.open_nursery() as nursery:
            if self._stores:
                nursery.start_soon(self._follow_regions)
            while self._stores:
                active = bool(self._homes.table.automatic())
                if active and (sent := self._holder.tick(trio.current_time(), self._standing())) is not None:
                    payload = msgspec.msgpack.encode(sent.request)
                    for region in sent.regions:
                        nursery.start_soon(self._ask, sent, region, payload)
                with trio.move_on_at(beat_after(self._holder.tick_seconds) if active else float("inf")):
                    await self._homes.table_changed()

    async def electorate(self, prefix: bytes) -> tuple[str, ...]:
        """The regions that vote on the home of a prefix if that becomes automatic now.

        Raises `ConfigError` if they are too few or lack direct links, and `Unavailable` unless all their nodes answer.
        """
        if obstacle := self._obstacle(prefix):
            raise ConfigError(obstacle)
        await self._fetch_moves()
        return self._voters(prefix)

    def _obstacle(self, prefix: bytes) -> str:
        electors = [*map(region_of, self._electors(prefix))]
        if obstacle := failover_obstacle(electors, [*filter(self._tunnelled, self._broadcast.regions())]):
            return obstacle
        if len(self._allowed(prefix)) < 2:
            return f"no second region may store {name_of(prefix)}: allow one, or choose manual failover"
        return ""

    async def _fetch_moves(self) -> None:
        # The witness need not answer: it never writes, and a candidate stores its candidacy before any voter does.
        for region in self._regions():
            answers = await self._sync.fetch(region)
            if answers is None or answers.silent:
                who = f"region {region}" if answers is None else f"{region}/{answers.silent[0]}"
                raise Unavailable(f"all nodes must acknowledge the move, but {who} is unreachable", required=1, alive=0)

    def _allowed(self, prefix: bytes) -> list[str]:
        return [region for region in self._regions() if self._homes.table.may_store(region, prefix)]

    def _voters(self, prefix: bytes) -> tuple[str, ...]:
        """The regions that store a prefix. Two of them need a third voter, which gets no keys."""
        if self._obstacle(prefix):
            return ()
        allowed = self._allowed(prefix)
        others = [region for region in self._electors(prefix) if region not in allowed]
        return tuple(sorted([*allowed, *others][: max(len(allowed), VOTERS_MIN)]))

    def problems(self) -> list[str]:
        """The automatic homes that the loss of one region would leave without a majority of voters or a successor."""
        stale, found = self._grantor.stale() | (self._witness.stale if self._witness.is_up else {}), []
        for move in self._homes.table.automatic():
            regions = self._electors(move.prefix)
            left = [name for name in move.voters if name in regions]
            if 2 * (len(left) - 1) > len(move.voters):
                if cause := self._without_successor(move) or _staleness(stale.get(move.prefix)):
                    found.append(f"the home of {name_of(move.prefix)} cannot fail over: {cause}")
                continue
            remedy = "its voters change once all nodes are reachable"
            if 2 * len(left) <= len(move.voters) or not self._mover:
                remedy = f"run `{move_command(move.prefix, move.region or '')}`"
            found.append(
                f"the home of {name_of(move.prefix)} cannot fail over, with {plural(len(left), 'voting region')} "
                f"left: {remedy}"
            )
        return found

    def _without_successor(self, move: Move) -> str:
        """Why no other region would stand for election; empty if one would."""
        if not (others := [region for region in self._allowed(move.prefix) if region != move.region]):
            return "no other region may store it"
        if not (serving := [region for region in others if region not in self._homes.table.drained()]):
            return (
                f"every other region that may store it is drained: run `everwrite region restore {others[0]}`, or "
                "during maintenance add `--ignore failover`"
            )
        if not any(region in move.voters for region in serving):
            return f"{serving[0]} may store it, but is no voter yet: make all nodes reachable, or move the home again"
        return ""

    async def _follow_regions(self) -> None:
        """Keep the voters of this region's homes in step with the regions and the residency rules."""
        while True:
            await next_poll(VOTERS_SECONDS)
            if not (outdated := self._outdated()):
                continue
            # By then a poll that was won among earlier voters has become a candidacy, which `_fetch_moves` learns.
            await trio.sleep(ROUND_SECONDS + TICK_SECONDS)
            for move in outdated:
                with suppress(EverwriteError, msgspec.MsgspecError):  # it is retried
                    await self._fetch_moves()
                    if move in self._outdated():
                        await self._change_voters(move, self._voters(move.prefix))

    async def _change_voters(self, move: Move, voters: tuple[str, ...]) -> None:
        if move.voters and voters:
            self._grantor.adopt(changed := with_next_voters(move, voters, self._store.store_id))
            voters = changed.voters
        else:
            assert self._mover is not None
            await self._mover.set_voters(move, voters)
        logger.info(
            "the voters on the home of %s are now %s [event=home_voters]",
            name_of(move.prefix), ", ".join(voters) or "none",
        )  # fmt: skip

    def _outdated(self) -> list[Move]:
        """The moves under which this node writes, and whose voters are for it to change."""
        table = self._homes.table
        own = (move for move in table.served() if move.region == table.region and not is_of_instance(move.prefix))
        outdated = [move for move in own if not table.is_manual(move) and move.voters != self._voters(move.prefix)]
        if not outdated or (standing := self._standing()).rank:
            return []

        def is_due(move: Move) -> bool:
            if (voters := self._voters(move.prefix)) and move.voters:
                return True
            # A witness that has never answered would only make the home depend on the other region.
            return self._mover is not None and {*voters} <= {*standing.reachable}

        return [move for move in outdated if is_due(move) and not table.lacks_adoption(move)]

    def _regions(self) -> list[str]:
        return sorted({self._broadcast.region, *self._broadcast.regions()})

    def _electors(self, prefix: bytes) -> list[str]:
        """The data regions, and then the witness."""
        if not (link := self._witness).region:
            return self._regions()
        # Only a store that answers replaces the present one. Store 0 never votes: it holds the place until one does.
        present = [name for name in self._homes.table.newest(prefix).voters if region_of(name) == link.region]
        name = present[0] if present and not link.is_up else voter(link.region, WITNESS_NODE, link.store_id or 0)
        return [*self._regions(), name]

    def _standing(self) -> Standing:
        region, node = self._broadcast.region, self._broadcast.node
        reachable = {name for name, nodes in self._broadcast.regions().items() if nodes}
        if self._witness.is_up:
            reachable.add(self._witness.voter)
        living = sorted({node, *self._living()}, key=lambda name: (self._faults(name), name))
        if 2 * len(living) > len(self._data_nodes()) and not self._store.read_only_because:
            reachable.add(region)
        eligible = region not in self._homes.table.drained() and node in self._data_nodes()
        return Standing(reachable, eligible, living.index(node))

    async def _collect(self, sent: Round, region: str, payload: bytes) -> dict[str, bytes] | None:
        """The encoded votes of a region, by node; None if it does not answer."""
        if not is_witness(region):
            answers = await self._broadcast.ask(region, LEASES, payload, ROUND_SECONDS, one=sent.is_probe)
            return None if answers is None else answers.by_node
        if not (self._witness.is_up and self._witness.voter == region):
            return None
        vote = (await self._witness.ask(HOME_BROADCAST, payload, ROUND_SECONDS)).data
        return None if vote is None else {WITNESS_NODE: vote}

    async def _ask(self, sent: Round, region: str, payload: bytes) -> None:
        if (answers := await self._collect(sent, region, payload)) is None:
            return
        try:
            votes = {node: msgspec.msgpack.decode(data, type=HomeVote) for node, data in answers.items()}
            self._holder.receive(trio.current_time(), sent, region, votes)
        except (EverwriteError, msgspec.MsgspecError) as error:
            logger.warning("the votes of region %s were not counted: %s [event=home_votes_failed]", region, error)

    def _vote(self, payload: bytes) -> bytes:
        request = msgspec.msgpack.decode(payload, type=HomeLeaseRequest)
        members = sorted(self._data_nodes())
        return msgspec.msgpack.encode(self._grantor.answer(trio.current_time(), request, members))


def _staleness(region: str | None) -> str:
    """Why the voters would not elect the `region`, and what to do; empty without one."""
    if region is None:
        return ""
    return f"{region} is not known to be within {LAG_SECONDS_MAX:g} s of the home's writes: start or reconnect it"


def _log_election(move: Move) -> None:
    logger.warning(
        "%s takes over as the home of %s, whose lease has expired [event=home_failover epoch=%d]",
        move.region, name_of(move.prefix), move.epoch,
    )  # fmt: skip
