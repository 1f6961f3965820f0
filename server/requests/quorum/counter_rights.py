"""Rights of bounded counters: who runs out of them gets some of another node's, before or when somebody is refused.

A node takes from a counter what it has rights for, and nobody can ever take too much
(engine/types/bounded_counters/). How rights are spread decides only whether somebody is refused while others have
some left. So a node that is about to run out asks the one with the most, which gives half of what it has, or more if
that is what is wanted at once. After a restart the rights of a node's former incarnation are its own again once
all that it had given away has come back.

A *quota* is a bounded counter with a deadline, of which each node that holds the key makes its share when it first
takes from it. So regions needn't agree on who makes it, and the shares of all add up to the limit.
"""

import logging
from collections.abc import Callable, Iterator, Mapping, Sequence
from typing import TYPE_CHECKING, Final

import msgspec
import trio

from everwrite.errors import EverwriteError, Unavailable
from everwrite.server.commands.types.bounded_counters.bounded_commands import (
    Want,
    open_quota,
    quota_shares,
    reclaimable,
    rights_wanted,
)
from everwrite.server.replication.protocol.wire.request_kinds import RIGHTS
from everwrite.types.bounded_counters.bounded_access import bounded_keys, bounded_reclaim
from everwrite.types.table import types_with

if TYPE_CHECKING:
    from everwrite.api.database import Database
    from everwrite.server.requests.rpc.remote import Remote

__all__ = ["Rights"]

logger = logging.getLogger("everwrite.rights")

ANSWER_SECONDS: Final = 2.0
# For what was given to come by the log, before the same is asked for again.
ARRIVAL_SECONDS: Final = 0.5
WANTED_MAX: Final = 10_000
# A hand-over goes on for so long at a time, and pauses so that requests have most of the time.
PORTION_SECONDS: Final = 0.001
PAUSE_SECONDS: Final = 0.003
# Places that it looks at in one go. Each may have to be read from the disk.
LOOKS: Final = 10


class _Asked(msgspec.Struct, array_like=True, frozen=True):
    """To a node that holds rights of a counter: hand over at least `needed` (0: as many as there are to spare) to
    `origin`.

    `limit`: of a quota, which ends at `until_ms`; 0: it is none.
    """

    key: bytes
    origin: int
    needed: int
    limit: int = 0
    until_ms: int = 0


class Rights:
    """Transfers rights between nodes. `place` is this node's region and name, `holders` gives those of a key's nodes.

    `recovered`: nothing is missing any more that this node's store had before it ended. `changed` is called after a
    write. `apart` is `Gate.apart`. `allows(region, key)`: whether a region may store a key. `closed_origin`: see
    `Replicator.closed_origin`.
    """

    def __init__(
        self,
        store: Database,
        remote: Remote,
        *,
        place: tuple[str, str],
        holders: Callable[[bytes], Sequence[tuple[str, str]]],
        names: Callable[[], Mapping[int, tuple[str, str]]],
        recovered: Callable[[], bool],
        changed: Callable[[], object],
        apart: Callable[[Callable[[], bool]], Callable[[], bool]],
        allows: Callable[[str, bytes], bool],
        closed_origin: Callable[[], int | None] = lambda: None,
    ) -> None:
        self._closed_origin = closed_origin
        self._allows = allows
        self.asked = 0
        self.received = 0
        self.given = 0
        self._store = store
        self._remote = remote
        self._place = place
        self._holders = holders
        self._names = names
        self._recovered = recovered
        self._changed = changed
        self._apart = apart
        self._wanted: dict[bytes, Want] = {}
        self._event = trio.Event()
        remote.servers[RIGHTS] = self._serve
        rights_wanted[store.store_id] = self._want
        quota_shares[store.store_id] = self._share
        reclaimable[store.store_id] = self._reclaimable

    async def run(self) -> None:
        """Ask for rights that are wanted, until cancelled."""
        try:
            async with trio.open_nursery() as nursery:
                under_way: set[bytes] = set()

                async def fetch(key: bytes, want: Want) -> None:
                    await self._fetch(key, want)
                    under_way.discard(key)

                while True:
                    await self._event.wait()
                    self._event = trio.Event()
                    wanted, self._wanted = self._wanted, {}
                    for key, want in wanted.items():
                        if key not in under_way:
                            under_way.add(key)
                            nursery.start_soon(fetch, key, want)
        finally:
            rights_wanted.pop(self._store.store_id, None)
            quota_shares.pop(self._store.store_id, None)
            reclaimable.pop(self._store.store_id, None)

    def _want(self, key: bytes, want: Want) -> None:
        """Called in the middle of a command: ask later."""
        if len(self._wanted) < WANTED_MAX and want.needed >= self._wanted.get(key, want).needed:
            self._wanted[key] = want
            self._event.set()

    def _reclaimable(self) -> int | None:
        """The origin from which on all spending of earlier incarnations is known here; None: of none."""
        return 0 if self._recovered() else self._closed_origin()

    def _reclaim(self, key: bytes) -> int:
        since = self._reclaimable()
        return 0 if since is None else bounded_reclaim(self._store, key, since)

    def _share(self, key: bytes, limit: int) -> int:
        """What of a limit is this node's to give out."""
        places = sorted({*self._holders(key), self._place})
        return limit // len(places) + (places.index(self._place) < limit % len(places))

    async def _fetch(self, key: bytes, want: Want) -> None:
        """Ask others for rights, those with the most first, until there are enough."""
        self.asked += 1
        needed, received = want.needed, 0
        try:
            counter = self._store.bounded_counter(key)
            if self._reclaim(key):
                self._changed()
                return
            for node in self._others(key, counter.rights_by_origin, anybody=want.limit > 0):
                payload = msgspec.msgpack.encode(_Asked(key, self._store.origin, needed, want.limit, want.until_ms))
                outcome = await self._remote.ask(node, RIGHTS, payload, ANSWER_SECONDS)
                if outcome.data is not None:
                    given = msgspec.msgpack.decode(outcome.data, type=int)
                    received += given
                    needed = max(0, needed - given)
                    if given and not needed:
                        break
        except EverwriteError as error:
            # Deleted, or another type by now.
            logger.debug("no rights of %r: %s", key, error)
            return
        self.received += received
        await trio.sleep(ARRIVAL_SECONDS if received else 0.0)

    async def hand_over(self, region: str, note: Callable[[], object], wanted: Callable[[], bool]) -> bool:
        """Give all rights of this node to one of another region, which is to write in its place; whether that was done.

        `note` is called for each counter that had some. It goes on for as long as it takes, beside requests, and ends
        early once it isn't `wanted` any more.
        """
        return await self._give_away(lambda where, _key: where == region, note, wanted)

    async def release(self) -> bool:
        """Give the rights for keys that this region no longer serves to nodes that do. False: try again later."""
        own = self._place[0]
        return self._recovered() and await self._give_away(
            lambda _where, key: not self._allows(own, key), lambda: None, lambda: True
        )

    async def _give_away(
        self, inherits: Callable[[str, bytes], bool], note: Callable[[], object], wanted: Callable[[], bool]
    ) -> bool:
        """Give each counter's rights to its first holder for which `inherits(region, key)`."""
        applied, heirs = self._store.applied, dict[tuple[str, str], int]()
        for origin, place in self._names().items():
            if applied.get(origin, 0) >= applied.get(heirs.get(place, 0), 0):
                heirs[place] = origin
        keys = self._bounded_keys()

        def portion() -> bool:
            """Go on for a moment; whether that was all."""
            over = False
            pause_at = trio.current_time() + PORTION_SECONDS
            for key in keys:
                if key is not None:
                    # Only who holds the key can make use of them.
                    able = [heirs[place] for place in self._holders(key) if place in heirs and inherits(place[0], key)]
                    if able and self._give_all(key, able[0]):
                        note()
                if trio.current_time() >= pause_at:
                    break
            else:
                over = True
            self._changed()
            return over

        go_on = self._apart(portion)
        while wanted():
            if go_on():
                return True
            await trio.sleep(PAUSE_SECONDS)
        return False

    def _bounded_keys(self) -> Iterator[bytes | None]:
        """The keys of all bounded counters; None now and then, while there are only others."""
        place: bytes | None = b""
        while place is not None:
            found, place = bounded_keys(self._store, place, LOOKS)
            yield from (key for key in found if self._store.kind(key) in types_with("rights"))
            yield None

    def _give_all(self, key: bytes, heir: int) -> int:
        """Give an origin all rights of this node for one counter; how many."""
        counter = self._store.bounded_counter(key)
        self._reclaim(key)
        holders = {origin for origin, rights in counter.rights_by_origin.items() if rights > 0} - {self._store.origin}
        if self._store.store_id in {origin >> 16 for origin in holders}:
            raise Unavailable(
                "it has restarted, and can give its earlier rights only once all its peers have answered",
                required=1, alive=0,
            )  # fmt: skip
        if (held := counter.rights) > 0:
            counter.transfer(heir, held)
            self.given += held
        return held

    def _others(self, key: bytes, rights: Mapping[int, int], *, anybody: bool) -> list[str]:
        """Who may have rights, as requests name them; the richest first."""
        names = self._names()
        held: dict[tuple[str, str], int] = dict.fromkeys(self._holders(key), 0) if anybody else {}
        for origin, amount in rights.items():
            if origin in names and self._allows(names[origin][0], key):
                held[names[origin]] = held.get(names[origin], 0) + amount
        held.pop(self._place, None)
        ordered = sorted(held, key=lambda place: (-held[place], place))
        return [node if region == self._place[0] else f"{region}/{node}" for region, node in ordered]

    async def _serve(self, payload: bytes, _seconds: float) -> bytes:
        """Hand rights over; how many."""
        asked = msgspec.msgpack.decode(payload, type=_Asked)
        # A region that has stopped serving the key may have released its rights already.
        places = self._place, self._names().get(asked.origin, self._place)
        if not all(self._allows(region, asked.key) for region, _ in places):
            return msgspec.msgpack.encode(0)
        if asked.limit:
            open_quota(self._store, asked.key, asked.limit, asked.until_ms)
        counter = self._store.bounded_counter(asked.key)
        self._reclaim(asked.key)
        held = counter.rights
        given = min(held, max(asked.needed, held // 2))
        if given > 0:
            counter.transfer(asked.origin, given)
            self.given += given
        self._changed()
        return msgspec.msgpack.encode(given)

    def statistics(self) -> dict[str, int]:
        """How many rights went from node to node."""
        return {
            "rights_asked_total": self.asked,
            "rights_received_total": self.received,
            "rights_given_total": self.given,
        }
