"""Deleting the unused generations in data of release 0.3, in virtual time."""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from types import SimpleNamespace
from typing import Any
from unittest.mock import AsyncMock, Mock

import hiredis
import msgspec
import pytest
import trio
import trio.testing

from everwrite.crdt.database_keys import ALL_REGIONS, database_prefix, instance_id
from everwrite.errors import Unavailable
from everwrite.server.common.settings.global_settings import changed
from everwrite.server.common.settings.instance_settings import Instance, instance_in
from everwrite.server.control.config_sync.config_agent import Wish
from everwrite.server.control.database_moves.key_jobs import KeyJobs
from everwrite.server.control.database_moves.late_sets import LateSet, LateSets
from everwrite.server.control.database_moves.messages import Clear, Discard
from everwrite.server.control.database_moves.transfers import InstanceMoves
from everwrite.server.replication.replicator.arrivals import Arrivals
from everwrite.server.requests.homes.home_table import HomeTable
from everwrite.server.requests.homes.moves import Move
from everwrite.server.requests.homes.regional_databases import Findings
from everwrite.server.requests.rpc.rpc import Outcome
from tests.support.stores import open_store

SEALED = Instance(2, ALL_REGIONS, generation=1, sealed_ms=9)


class Node:
    """A node of the region `b`, with one key in the `unused` generation of an instance."""

    def __init__(self, instance: Instance, unused: int) -> None:
        self.store, self._name = open_store(1), instance[:2]
        self.key = database_prefix(instance_id(*self._name, unused)) + b"k"
        self.store[self.key] = b"late"
        self.document = SimpleNamespace(settings=changed({}, instance.changes()), leader="b", version=1)
        self.table, self.late_sets, self.is_stalled = HomeTable(self.store, "b", {}), LateSets(self.store, bool), False
        self.late_sets.add(LateSet(*self._name, unused, "a", 9, {}))
        node: Any = self
        others: Any = SimpleNamespace(
            node="b0", shares=self._shares,
            partition_of=lambda _key: 0, table=self.table, drained=dict, announce=AsyncMock(),
            survey=AsyncMock(return_value=Findings()),
        )  # fmt: skip
        self._jobs = KeyJobs(self.store, others, node, Arrivals(self.store))
        self.transfers = InstanceMoves(
            node, others, others, self._jobs, self.late_sets, region="b", regions=lambda: {"a": ["a/a0"]},
            expelled=list, check_change=AsyncMock(), intents=Mock(), now_ms=int,
        )  # fmt: skip

    def _shares(self, partitions=(0,), without=()):
        return {"b0": frozenset(partitions)} if partitions else {}

    @property
    def instance(self) -> Instance:
        return instance_in(self.document.settings, *self._name)

    async def discard(self) -> int:
        return await self.transfers.discard(Discard(*self._name))

    async def change(self, wish: Wish) -> None:
        self.document.settings = changed(self.document.settings, wish.changes)
        self.document.version += 1

    async def ask(self, _node: str, _kind: int, payload: bytes, _seconds: float) -> Outcome:
        job = msgspec.msgpack.decode(payload, type=Clear)
        try:
            return Outcome(msgspec.msgpack.encode(await self._jobs.run_here(job)))
        except Unavailable as error:
            return Outcome(None, str(error))

    async def run_anywhere(self, text: bytes, _level: int, _protocol: int, seconds: float) -> bytes:
        reader = hiredis.Reader()
        reader.feed(text)
        _, key = reader.gets()
        if self.is_stalled:
            await trio.sleep(seconds)
            return b"-UNAVAILABLE the key is blocked\r\n"
        del self.store[key]
        return b":1\r\n"


def play(main: Callable[[], Awaitable[object]]) -> object:
    return trio.run(main, clock=trio.testing.MockClock(autojump_threshold=0))


@pytest.mark.parametrize("instance", [SEALED, Instance(2, "b", generation=1)])
def test_a_discard_needs_no_majority_of_the_regions(instance: Instance) -> None:
    node = Node(instance, 0)
    assert (play(node.discard), node.document.version) == (1, 1)
    assert (node.key in node.store, node.late_sets.of(instance)) == (False, [])


def test_an_interrupted_copy_is_deleted() -> None:
    node = Node(SEALED._replace(latest=2, moving=True, opened=instance_id(2, ALL_REGIONS, 2)), 2)
    node.table.take(move := Move(SEALED.move_prefix, 7, 1, "b", {}, seal_ms=10, former="a"))
    play(lambda: node.transfers.waive_copy(move))
    assert (node.key in node.store, node.instance) == (False, SEALED._replace(latest=2, sealed_ms=10))


def test_a_blocked_discard_ends_with_what_it_waited_for() -> None:
    node = Node(SEALED, 0)
    node.is_stalled = True
    with pytest.raises(Unavailable, match=r"b0: waited 3\d s for the leaders .* DEL: UNAVAILABLE the key is blocked"):
        play(node.discard)
    assert (len(node.late_sets.of(SEALED)), node.instance) == (1, SEALED)
