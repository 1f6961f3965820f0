"""Keeps commands from seeing part of a transaction, while a resync brings keys one by one.

As long as no command has used a key that is ahead of the logs, all see the state from before the resync. After that
the node is like one causal session: each command first gets its keys from a node that has those logs, and then runs
here, so that it also sees this region's writes. The commands of a tick wait together, as for a quorum read.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from contextlib import suppress
from typing import TYPE_CHECKING, Final

import trio

from everwrite.crdt.clock import merge
from everwrite.crdt.tokens import lack_of, positions_in
from everwrite.errors import EverwriteError
from everwrite.server.replication.protocol.stable_positions import missing_positions
from everwrite.server.requests.sessions.causal_sessions import FETCH_AFTER_SECONDS

if TYPE_CHECKING:
    from everwrite.api.database import Database
    from everwrite.server.replication.replicator.arrivals import Arrivals
    from everwrite.server.requests.reactor.frontend import Frontend
    from everwrite.server.requests.rpc.questions import Questions
    from everwrite.server.requests.sessions.causal_sessions import Sessions

__all__ = ["WholeReads"]

# Longer than a neighbour's health report of its resync takes to arrive.
REVIEW_SECONDS: Final = 5.0
# Of a request's time. The region stays available if the other one stops answering.
WAITED_PART: Final = 0.5


class WholeReads:
    """`is_partial()`: whether a node of this region reports a partial copy; see `PartialCopies`."""

    def __init__(
        self,
        store: Database,
        frontend: Frontend,
        questions: Questions,
        arrivals: Arrivals,
        sessions: Sessions,
        is_partial: Callable[[], object],
    ) -> None:
        self._store, self._frontend = store, frontend
        self._settlers = questions.settlers  # empty unless keys may be ahead
        self._arrivals, self._sessions, self._is_partial = arrivals, sessions, is_partial
        self._shown: dict[int, int] = {}  # covers every key that a command has seen ahead of its log
        self._plain: dict[int, int] = {}  # the missing part of each log has no transaction up to here
        self._waived: dict[int, int] = {}  # no node has supplied these since the last review
        self._joined = False  # states were joined ahead of their log since the last review
        self._review_at = 0.0

    def begin(self) -> None:
        """States are being joined ahead of their log. No command may run between that and this call."""
        self._joined, self._settlers[:] = True, [self.settle]
        self._tell_frontend()

    def review(self) -> None:
        """End the checks once the logs have caught up. Call it periodically."""
        if not self._settlers or trio.current_time() < self._review_at:
            return
        if not (self._joined or self._is_partial()):
            self._shown, self._plain, self._settlers[:] = {}, {}, []
        self._joined, self._waived, self._review_at = False, {}, trio.current_time() + REVIEW_SECONDS
        self._tell_frontend()

    async def settle(self, keys: Sequence[bytes], deadline: float) -> None:
        """Return when the keys show whole transactions, which lasts until the next await."""
        now, keys = trio.current_time(), [*dict.fromkeys(keys)]
        # What other commands see from now on is concurrent with these.
        wanted, whole = self._shown, dict[int, int]()
        with suppress(EverwriteError):  # the commands report the store's errors
            while lack := lack_of(whole, self._lacking(wanted := merge(wanted, self._positions_of(keys)))):
                positions = {lack.origin: lack.wanted}
                fetched = await self._obtain(keys, positions, now + (deadline - now) * WAITED_PART)
                if fetched is None:
                    self._waived = merge(self._waived, positions)
                whole = merge(whole, fetched or {}, positions)
        self._shown = self._lacking(merge(self._shown, wanted), waived=False)
        self._tell_frontend()

    def _positions_of(self, keys: Sequence[bytes]) -> dict[int, int]:
        return positions_in(self._store.question(keys))

    def _lacking(self, positions: dict[int, int], *, waived: bool = True) -> dict[int, int]:
        """Those of the positions before which this node may lack a transaction."""
        known = merge(self._plain, self._waived) if waived else self._plain
        missing = missing_positions(self._store, positions)
        return {origin: at for origin, at in missing.items() if at > known.get(origin, 0)}

    def _tell_frontend(self) -> None:
        self._frontend.set_partial(bool(self._settlers), bool(self._lacking(self._shown)))

    async def _obtain(self, keys: Sequence[bytes], positions: dict[int, int], until: float) -> dict[int, int] | None:
        """Bring the keys to these positions. Returns others that they have reached too; None if that has failed."""
        regions_of = self._sessions.fetches.regions_of
        if not (groups := [*filter(regions_of, self._sessions.groups_of(keys))]):
            return {} if regions_of(()) else None  # residency rules keep these keys here, or no region is reachable
        fetched: list[dict[int, int]] = []
        logged = False

        async def await_log() -> None:
            nonlocal logged
            await self._arrivals.reach(positions)
            logged = True
            nursery.cancel_scope.cancel()

        async def fetch(group: list[bytes]) -> None:
            if (reply := await self._sessions.fetches.fetch_ahead(group, positions, until)) is not None:
                self.begin()
                fetched.append(reply.applied)
                for origin, timestamp in reply.last_transactions.items():
                    if timestamp <= self._store.applied.get(origin, 0):
                        self._plain = merge(self._plain, {origin: reply.applied[origin]})

        with trio.move_on_at(until):
            async with trio.open_nursery() as nursery:
                # The log goes first: each fetch puts more keys ahead of it, so fetches alone would never end.
                nursery.start_soon(await_log)
                await trio.sleep(FETCH_AFTER_SECONDS)
                async with trio.open_nursery() as fetches:
                    for group in groups:
                        fetches.start_soon(fetch, group)
                nursery.cancel_scope.cancel()
        if logged or not fetched:
            return {} if logged else None
        # Release 0.6 tells no vector, and shards have one each. Each answer is a snapshot of its group all the same.
        return fetched[0] if len(groups) == 1 and fetched[0] else self._positions_of(keys)
