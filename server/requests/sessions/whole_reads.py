"""Keeps commands from seeing part of a transaction, while a resync brings keys one by one.

The node is then like one causal session, whose token is how far the other region's transactions go. A command gets its
keys from a node that has those logs, and then runs here, so that it also sees this region's writes. The commands of a
tick wait together, as for a quorum read. A listing names no keys, so it waits for the logs that can arrive.

Every node polls the other region for that token, so a new leader covers what its predecessor has shown.
"""

import math
from collections.abc import Callable, Collection, Mapping, Sequence
from contextlib import suppress
from typing import TYPE_CHECKING, Final

import trio

from everwrite.crdt.clock import merge
from everwrite.crdt.tokens import lack_of, positions_in
from everwrite.errors import EverwriteError
from everwrite.server.common.util.spawning import map_concurrently
from everwrite.server.replication.protocol.stable_positions import missing_positions
from everwrite.server.requests.sessions.causal_sessions import FETCH_AFTER_SECONDS

if TYPE_CHECKING:
    from everwrite.api.database import Database
    from everwrite.server.replication.replicator.arrivals import Arrivals
    from everwrite.server.requests.reactor.frontend import Frontend
    from everwrite.server.requests.rpc.questions import Questions
    from everwrite.server.requests.rpc.region_calls import StatesReply
    from everwrite.server.requests.sessions.causal_sessions import Sessions

__all__ = ["WholeReads"]

# Longer than a neighbour's health report of its resync takes to arrive.
REVIEW_SECONDS: Final = 5.0
POLL_SECONDS: Final = 0.5
# One poll may time out behind the batches of a resync.
SILENT_SECONDS: Final = 3.0
# Of a request's time. The region stays available if the other one stops answering.
WAITED_PART: Final = 0.5
# Giving up affects all commands, so one that is about to time out must not cause that.
WAITED_SECONDS_MIN: Final = 1.0


class WholeReads:
    """Makes commands wait for whole transactions while this region has a partial copy; see `PartialCopies`."""

    def __init__(
        self,
        store: Database,
        frontend: Frontend,
        questions: Questions,
        arrivals: Arrivals,
        sessions: Sessions,
        partial_copies: Callable[[], Collection[str]],  # the regions of which a local node reports a partial copy
    ) -> None:
        self._store, self._frontend = store, frontend
        self._settlers = questions.settlers  # empty unless keys may be ahead
        self._arrivals, self._sessions, self._partial_copies = arrivals, sessions, partial_copies
        self._shown: dict[int, int] = {}  # covers every key that a command may have seen ahead of its log
        self._ahead: dict[int, int] = {}  # covers the transactions in all such keys, if a reachable node has them
        self._plain: dict[int, int] = {}  # the missing part of each log has no transaction up to here
        self._waived: dict[int, int] = {}  # no node has supplied these since the last review
        self._joined = trio.Event()  # states were joined ahead of their log since the last review
        self._resyncing = False  # a resync has brought states since the last poll
        self._polled = False  # the last poll has reached the source of a partial copy
        self._silent_since = math.inf  # the start of the first of the latest polls that no source has answered
        self._stranded_since: dict[int, float] = {}  # likewise by origin, for polls that found no sender of its log

    @property
    def is_supplied(self) -> bool:
        """Whether the source of a partial copy answers, so that a wait for its transactions will end."""
        return trio.current_time() < self._silent_since + SILENT_SECONDS

    def is_checking(self) -> bool:
        """Whether keys may be ahead of their logs."""
        return bool(self._settlers)

    def begin(self, positions: Mapping[int, int] | None) -> None:
        """States with these transactions (None: of a resync) are being joined. No command may run before this call."""
        self._settlers[:], self._ahead = [self.settle], merge(self._ahead, positions or {})
        if positions is None:
            self._resyncing, self._silent_since = True, math.inf
        self._joined.set()
        self._tell_frontend()

    async def run(self) -> None:
        """Poll while keys may be ahead, and end the checks once the logs have caught up. Runs until cancelled."""
        while True:
            await self._joined.wait()
            while self._joined.is_set() or self._partial_copies():
                self._joined, self._waived = trio.Event(), {}
                for _ in range(round(REVIEW_SECONDS / POLL_SECONDS)):
                    await trio.sleep(POLL_SECONDS)
                    await self._poll()
            self._shown, self._ahead, self._plain, self._settlers[:], self._polled = {}, {}, {}, [], False
            self._tell_frontend()

    async def settle_all(self, seconds: float) -> bool:
        """Whether all keys show whole transactions, after waiting at most so long for the logs."""
        if self.is_checking() and not self._awaited():
            await self._poll()
        with trio.move_on_after(seconds):
            while lacking := self._awaited():
                await self._arrivals.reach_writes(lacking)
            if self._awaits_poll:
                await trio.sleep_forever()
        return not (self._awaited() or self._awaits_poll)

    def _awaited(self) -> dict[int, int]:
        """The positions that a listing waits for."""
        since, limit = self._stranded_since, trio.current_time() - SILENT_SECONDS
        return {origin: at for origin, at in self._lacking(self._ahead).items() if since.get(origin, math.inf) > limit}

    @property
    def _awaits_poll(self) -> bool:
        """Whether a resync has begun whose transactions are still unknown."""
        return self._resyncing and not self._polled

    async def _poll(self) -> None:
        regions, resyncing, began = self._partial_copies(), self._resyncing, trio.current_time()
        sources: list[dict[int, int]] = []
        if regions or resyncing or self._lacking(self._ahead):
            replies = await self._sessions.fetches.poll_regions(2 * POLL_SECONDS)
            # The first report of a resync may still be on its way.
            heard = [each.applied for region, each in replies if region in regions or not regions]
            sources = heard if regions or resyncing else []
            wanted = self._sessions.merged(*sources)
            for _, reply in replies:
                self._note_plain(reply)
                wanted |= {origin: at for origin, at in reply.last_transactions.items() if origin in wanted}
            self._silent_since = math.inf if heard else min(self._silent_since, began)
            if heard or not (self.is_supplied and self._sessions.fetches.regions_of(())):
                offered = merge(*(each.applied for _, each in replies))
                self._ahead = {origin: at for origin, at in self._ahead.items() if at <= offered.get(origin, 0)}
                self._resyncing &= not resyncing
            self._ahead, self._shown = merge(self._ahead, wanted), merge(self._shown, wanted)
            # A node of a sharded region sends no log but its own.
            sharded = {region for region, ring in self._sessions.rings().items() if ring.sharded or ring.moving()}
            relayed = merge({}, *(each.applied for region, each in replies if region not in sharded))
            authored = {origin for _, each in replies for origin in each.last_transactions}
            stranded = {origin for origin, at in self._ahead.items() if relayed.get(origin, 0) < at} - authored
            self._stranded_since = {origin: self._stranded_since.get(origin, began) for origin in stranded}
        else:
            self._silent_since, self._stranded_since = math.inf, {}
        self._polled = bool(sources)
        self._tell_frontend()

    async def settle(self, keys: Sequence[bytes], deadline: float) -> None:
        """Return when the keys show whole transactions, which lasts until the next await."""
        now, keys = trio.current_time(), [*dict.fromkeys(keys)]
        until = now + max((deadline - now) * WAITED_PART, WAITED_SECONDS_MIN)
        # What other commands see from now on is concurrent with these.
        wanted, whole = self._shown, dict[int, int]()
        with suppress(EverwriteError):  # the commands report the store's errors
            while lack := lack_of(whole, self._lacking(wanted := merge(wanted, self._positions_of(keys)))):
                positions = {lack.origin: lack.wanted}
                fetched = await self._obtain(keys, positions, until)
                if fetched is None:
                    self._waived = merge(self._waived, positions)
                whole = merge(whole, fetched or {}, positions)
        self._shown = self._lacking(merge(self._shown, wanted), waived=False)
        self._ahead = merge(self._ahead, self._lacking(self._shown))
        self._tell_frontend()

    def _note_plain(self, reply: StatesReply) -> None:
        for origin, timestamp in reply.last_transactions.items():
            if timestamp <= self._store.applied.get(origin, 0):
                self._plain = merge(self._plain, {origin: reply.applied[origin]})

    def _positions_of(self, keys: Sequence[bytes]) -> dict[int, int]:
        return positions_in(self._store.question(keys))

    def _lacking(self, positions: dict[int, int], *, waived: bool = True) -> dict[int, int]:
        """Those of the positions before which this node may lack a transaction."""
        known = merge(self._plain, self._waived) if waived else self._plain
        missing = missing_positions(self._store, positions)
        return {origin: at for origin, at in missing.items() if at > known.get(origin, 0)}

    def _tell_frontend(self) -> None:
        any_ahead = self._awaits_poll or (self.is_supplied and bool(self._awaited()))
        self._frontend.client_control.set_partial(self.is_checking(), bool(self._lacking(self._shown)), any_ahead)

    async def _obtain(self, keys: Sequence[bytes], positions: dict[int, int], until: float) -> dict[int, int] | None:
        """Bring the keys to these positions. Returns others that they have reached too; None if that has failed."""
        sources = self._sessions.fetches
        if not (groups := [each for each in self._sessions.groups_of(keys) if sources.has_source(each, positions)]):
            return {} if sources.regions_of(()) else None  # residency keeps the keys here, or no region is reachable
        fetched: list[dict[int, int]] = []
        logged = False

        async def await_log() -> None:
            nonlocal logged
            await self._arrivals.reach(positions)
            logged = True
            nursery.cancel_scope.cancel()

        async def fetch(group: list[bytes]) -> None:
            if (reply := await sources.fetch_ahead(group, positions, until)) is not None:
                self.begin({})
                fetched.append(reply.applied)
                self._note_plain(reply)

        with trio.move_on_at(until):
            async with trio.open_nursery() as nursery:
                # The log goes first: each fetch puts more keys ahead of it, so fetches alone would never end.
                nursery.start_soon(await_log)
                await trio.sleep(FETCH_AFTER_SECONDS)
                await map_concurrently(fetch, groups)
                nursery.cancel_scope.cancel()
        if logged or not fetched:
            return {} if logged else None
        # Release 0.6 tells no vector, and shards have one each. Each answer is a snapshot of its group all the same.
        return fetched[0] if len(groups) == 1 and fetched[0] else self._positions_of(keys)
