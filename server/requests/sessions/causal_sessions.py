"""Sessions: requests that see what their client has read and written before, at whatever node that was.

A session is a token (tokens.py) that its requests carry. The node that runs one first waits until it has applied all
that the token names, and afterwards the token names what the request has seen, too: the contexts of its keys. So a
session reads its own writes, never goes back behind what it has read, and its writes follow what it has read.

The reactor runs the commands whose token it has reached (routing/sessions.pxd). The others wait here.
"""

from collections.abc import Callable, Iterable, Mapping, Sequence
from typing import TYPE_CHECKING, Final

import trio

from everwrite.crdt.clock import merge
from everwrite.crdt.retirement import without_retired
from everwrite.crdt.tokens import lack_of, positions_in
from everwrite.errors import Behind
from everwrite.replica.repair.read_repair import seen_by_writers, write_after
from everwrite.server.common.placement.ring import Ring
from everwrite.server.common.util.spawning import map_concurrently
from everwrite.server.replication.protocol.identity.expulsions import is_over
from everwrite.server.requests.sessions.fetches import Fetches

if TYPE_CHECKING:
    from everwrite.api.database import Database
    from everwrite.server.replication.replicator.arrivals import Arrivals

__all__ = ["FETCH_AFTER_SECONDS", "Sessions"]

# After how long a read no longer waits for the logs alone.
FETCH_AFTER_SECONDS: Final = 0.02


class Sessions:
    """Waits for tokens and advances them. `ahead(origin, held)`: whether a peer has more of an origin's log."""

    def __init__(
        self,
        store: Database,
        arrivals: Arrivals,
        fetches: Fetches,
        rings: Callable[[], Mapping[str, Ring]] = dict,
        ahead: Callable[[int, int], bool] = lambda origin, held: False,
        retired: Callable[[], Mapping[int, int]] = dict,
    ) -> None:
        self._retired = retired
        self._store, self._arrivals, self.fetches, self.rings, self._ahead = store, arrivals, fetches, rings, ahead

    async def reach(self, positions: Mapping[int, int], keys: Sequence[bytes], deadline: float) -> None:
        """Wait until this node has applied the positions or, if there are `keys`, has fetched these up to there.

        Raises `Behind` at the deadline, in trio time.
        """
        if lack_of(self._store.applied, positions) is None:
            return
        with trio.move_on_at(deadline):
            async with trio.open_nursery() as nursery:
                if keys:
                    nursery.start_soon(self._fetch, positions, keys, nursery.cancel_scope.cancel)
                await self._arrivals.reach(positions)
                nursery.cancel_scope.cancel()
            return
        lack = lack_of(self._store.applied, positions)
        if lack is None:  # it has come in the same moment
            return
        raise Behind(
            "this node lacks updates that the session has seen; nothing was done: try again, or ask another node; "
            "if they never arrive, they were lost unacknowledged with the node that wrote them: begin a new session "
            f"(origin {lack.origin:016x}, wanted {lack.wanted}, held {lack.held})",
            origin=lack.origin, wanted=lack.wanted, held=lack.held,
        )  # fmt: skip

    async def _fetch(self, positions: Mapping[int, int], keys: Sequence[bytes], done: Callable[[], None]) -> None:
        await trio.sleep(FETCH_AFTER_SECONDS)
        await map_concurrently(lambda group: self.fetches.fetch(group, positions), self.groups_of(keys))
        done()

    def groups_of(self, keys: Sequence[bytes]) -> list[list[bytes]]:
        """Divide keys by the nodes that store them, since a node answers only if it has all keys of a fetch."""
        sharded = [ring for ring in self.rings().values() if ring.sharded]
        partition_of = self._store.placement.partition_of
        groups: dict[object, list[bytes]] = {}
        for key in keys:
            replicas = tuple(frozenset(ring.read_set(partition_of(key, ring.bits))) for ring in sharded)
            groups.setdefault((replicas, *self.fetches.regions_of([key])), []).append(key)
        return [*groups.values()]

    def seen(self, positions: Mapping[int, int], keys: Iterable[bytes]) -> dict[int, int]:
        """These positions, all that this node's states of some keys include, and what their writers had seen."""
        keys, applied, rings = list(keys), self._store.applied, self.rings()
        followed = {
            origin: timestamp
            for origin, timestamp in seen_by_writers(self._store, keys).items()
            if (held := applied.get(origin, 0)) >= timestamp
            or self._ahead(origin, held)
            or not is_over(self._store, origin, rings)
        }
        return self.merged(positions, positions_in(self._store.question(keys)), followed)

    def merged(self, *positions: Mapping[int, int]) -> dict[int, int]:
        """The union of tokens, without the entries of retired origins."""
        return without_retired(merge(*positions), self._retired())

    def write_after(self, positions: Mapping[int, int], keys: Sequence[bytes], *, creates: bool = True) -> None:
        """What is written of these keys next comes after these positions, for whoever reads it and wherever.

        `creates`: whether it may write a key that isn't there.
        """
        write_after(self._store, [key for key in keys if creates or key in self._store], positions)
