"""Collects the key states that have overtaken the logs, before a generation is copied.

A write at GLOBAL_QUORUM or SERIAL reaches a majority of the regions as a state. No applied vector shows it, so a copy
that only waited for log positions would leave out a write that must survive the loss of a region.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from functools import partial
from typing import TYPE_CHECKING, Final

import msgspec
import trio
from msgspec.structs import replace

from everwrite.crdt.clock import merge
from everwrite.crdt.database_keys import RECORD_MARK, database_prefix, recorded_key
from everwrite.errors import ReadTimeout
from everwrite.replica.updated_keys import updated_keys
from everwrite.server.control.config_sync.config_agent import refused
from everwrite.server.control.database_moves.messages import Ahead, Copy, States
from everwrite.server.replication.protocol.request_kinds import INSTANCES
from everwrite.server.requests.quorum.rpc import InTurn, Request, call_peers, everybody

if TYPE_CHECKING:
    from everwrite.api.database import Database
    from everwrite.server.replication.replicator.arrivals import Arrivals
    from everwrite.server.requests.quorum.coordinator import Coordination
    from everwrite.server.requests.quorum.rpc import Call

__all__ = ["EarlyStates"]

ASK_SECONDS: Final = 60.0
TRANSACTION_SECONDS: Final = 2.0
_USER_SPACE: Final = b"\2"

_STATES: Final = msgspec.msgpack.Decoder(States)


class EarlyStates:
    """`regions()` gives the other regions with their reachable nodes."""

    def __init__(
        self,
        store: Database,
        coordination: Coordination,
        arrivals: Arrivals,
        call: Call,
        *,
        region: str,
        regions: Callable[[], Mapping[str, Sequence[str]]],
    ) -> None:
        self._store, self._coordination, self._arrivals, self._call = store, coordination, arrivals, call
        self._region, self._regions = region, regions

    async def fetch(self, job: Copy) -> None:
        """Join what the witnesses of a copy have in its partitions. Unless it is forced, each has to answer."""
        payload = msgspec.msgpack.encode(Ahead(job.database, job.positions))
        request = Request(self._call, INSTANCES, payload, _STATES.decode, ASK_SECONDS)
        for region in job.witnesses:
            nodes = [self._coordination.node] if region == self._region else self._regions().get(region, ())
            if (found := (await call_peers(request, InTurn(partial(list, nodes)))).first) is None:
                if job.force:
                    continue
                raise refused(f"region {region} does not answer")
            # The only holder of the transaction's log may be the lost region.
            with suppress(ReadTimeout):
                await self._arrivals.reach_transactions(found.transactions, TRANSACTION_SECONDS)
            own = [state for key, state in found.states if self._coordination.partition_of(key) in job.partitions]
            self._store.join_states(own)

    async def answer(self, asked: Ahead) -> States:
        """The states of this node and, unless the request was passed on, of the others in its region."""
        payload = msgspec.msgpack.encode(replace(asked, passed_on=True))
        request = Request(self._call, INSTANCES, payload, _STATES.decode, ASK_SECONDS / 2)
        neighbours = () if asked.passed_on else self._coordination.living_neighbours()
        parts = [await self._own(asked), *(await call_peers(request, everybody(neighbours))).answers.values()]
        transactions = merge({}, *(part.transactions for part in parts))
        return States(sorted({each for part in parts for each in part.states}), dict(transactions))

    async def _own(self, asked: Ahead) -> States:
        prefix = database_prefix(asked.database)
        after = dict.fromkeys(self._store.applied, 0) | asked.positions
        found: list[tuple[bytes, bytes]] = []
        for scanned in (prefix, RECORD_MARK):
            start: bytes | None = scanned
            while start is not None and start.startswith(scanned):
                keys, start = updated_keys(self._store, after, b"\1", 0, start)
                keys = [key for key in keys if key.startswith(scanned) and recorded_key(key).startswith(prefix)]
                found += [(key, self._store.key_state(_USER_SPACE + key)) for key in keys]
                await trio.lowlevel.checkpoint()
        return States(found, self._store.transaction_positions([state for _, state in found]) if found else {})
