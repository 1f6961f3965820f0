"""Deleting unused generations at a leader that may run release 0.3, in virtual time."""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from types import SimpleNamespace
from typing import Any
from unittest.mock import AsyncMock

import hiredis
import msgspec
import pytest
import trio
import trio.testing

from everwrite.crdt.database_keys import ALL_REGIONS, database_of, database_prefix, instance_id
from everwrite.errors import Unavailable
from everwrite.server.common.settings.global_settings import changed
from everwrite.server.common.settings.instance_settings import Instance, instance_in
from everwrite.server.control.config_sync.config_agent import Wish
from everwrite.server.control.database_moves.key_jobs import KeyJobs
from everwrite.server.control.database_moves.messages import Clear, Discard
from everwrite.server.control.database_moves.seals import Seal, Seals
from everwrite.server.control.database_moves.transfers import Transfers
from everwrite.server.replication.replicator.arrivals import Arrivals
from everwrite.server.requests.homes.home_table import HomeTable
from everwrite.server.requests.homes.moves import Move
from everwrite.server.requests.homes.regional_databases import Findings
from everwrite.server.requests.quorum.rpc import Outcome
from tests.support.stores import open_store

SEALED = Instance(2, ALL_REGIONS, generation=1, sealed_ms=9)


class Node:
    """An upgraded node of the region `b`, with one key in the `unused` generation of an instance.

    The region `older` has a node on 0.3, which then executes the deletes.
    """

    def __init__(self, instance: Instance, unused: int, older: str) -> None:
        self.store, self._older, self._name = open_store(1), older, instance[:2]
        self.key = database_prefix(instance_id(*self._name, unused)) + b"k"
        self.store[self.key] = b"late"
        self.document = SimpleNamespace(settings=changed({}, instance.changes()), leader="b", version=1)
        self.table, self.seals, self.is_stalled = HomeTable(self.store, "b", {}), Seals(self.store, bool), False
        self.seals.add(Seal(*self._name, unused, "a", 9, {}))
        self.replicas = ["b0"]
        node: Any = self
        others: Any = SimpleNamespace(
            node="b0", shares=self._shares,
            partition_of=lambda _key: 0, table=self.table, drained=dict, announce=AsyncMock(),
            older_nodes=lambda region: ["old"] * (region == older), survey=AsyncMock(return_value=Findings()),
        )  # fmt: skip
        self._jobs = KeyJobs(self.store, others, node, Arrivals(self.store))
        self.transfers = Transfers(
            node, others, others, self._jobs, self.seals, region="b", regions=lambda: {"a": ["a/a0"]}, expelled=list,
            now_ms=int,
        )  # fmt: skip

    def _shares(self, partitions=(0,), without=()):
        able = [each for each in self.replicas if each not in without]
        return {} if not partitions else {able[0]: frozenset(partitions)} if able else None

    @property
    def instance(self) -> Instance:
        return instance_in(self.document.settings, *self._name)

    async def discard(self) -> int:
        return await self.transfers.discard(Discard(*self._name))

    async def change(self, wish: Wish) -> None:
        self.document.settings = changed(self.document.settings, wish.changes)
        self.document.version += 1

    async def ask(self, node: str, _kind: int, payload: bytes, _seconds: float) -> Outcome:
        assert node != "old", "release 0.3 ignores the records of a job"
        job = msgspec.msgpack.decode(payload, type=Clear)
        try:
            return Outcome(msgspec.msgpack.encode(await self._jobs.run_here(job)))
        except Unavailable as error:
            return Outcome(None, str(error))

    async def run_anywhere(self, text: bytes, _level: int, _protocol: int, seconds: float) -> bytes:
        reader = hiredis.Reader()
        reader.feed(text)
        _, key = reader.gets()
        is_closed = self._older and self.instance.is_global and database_of(key) != self.instance.opened
        if is_closed or self.is_stalled:
            await trio.sleep(seconds)
            return b"-UNAVAILABLE the key is blocked\r\n"
        del self.store[key]
        return b":1\r\n"


def play(main: Callable[[], Awaitable[object]]) -> object:
    return trio.run(main, clock=trio.testing.MockClock(autojump_threshold=0))


@pytest.mark.parametrize("older", ["a", "b"])
def test_a_sealed_generation_is_opened_for_a_leader_on_release_0_3(older: str) -> None:
    node = Node(SEALED, 0, older)
    assert play(node.discard) == 1
    assert (node.key in node.store, node.seals.of(SEALED), node.instance) == (False, [], SEALED)


@pytest.mark.parametrize(("instance", "older"), [(SEALED, ""), (Instance(2, "b", generation=1), "b")])
def test_other_discards_need_no_majority_of_the_regions(instance: Instance, older: str) -> None:
    node = Node(instance, 0, older)
    assert (play(node.discard), node.document.version) == (1, 1)


def test_late_records_need_an_upgraded_replica():
    node, seal = Node(SEALED, 0, "b"), Seal(0, ALL_REGIONS, 0, "a", 9, {}, database_prefix(2), 7)
    node.replicas = ["old"]
    for step in (lambda: node.transfers.list_late(seal, b""), lambda: node.transfers._delete(seal, {}, force=True)):
        with pytest.raises(Unavailable, match="that runs this release: upgrade old"):
            play(step)


def test_an_interrupted_copy_is_opened_too() -> None:
    node = Node(SEALED._replace(latest=2, moving=True, opened=instance_id(2, ALL_REGIONS, 2)), 2, "b")
    node.table.take(move := Move(SEALED.move_prefix, 7, 1, "b", {}, seal_ms=10, former="a"))
    play(lambda: node.transfers.waive_copy(move))
    assert (node.key in node.store, node.instance) == (False, SEALED._replace(latest=2, sealed_ms=10))


def test_a_discard_does_not_close_the_generation_of_a_copy() -> None:
    node = Node(copying := SEALED._replace(latest=2, moving=True, opened=instance_id(2, ALL_REGIONS, 2)), 0, "a")
    node.table.take(Move(SEALED.move_prefix, 7, 1, "a", {}, seal_ms=10, former="b"))
    with pytest.raises(Unavailable, match="database 2 is being copied"):
        play(node.discard)
    assert node.instance == copying


def test_a_blocked_discard_ends_with_what_it_waited_for() -> None:
    node = Node(SEALED, 0, "b")
    node.is_stalled = True
    with pytest.raises(Unavailable, match=r"b0: waited 3\d s for the leaders .* DEL: UNAVAILABLE the key is blocked"):
        play(node.discard)
    assert (len(node.seals.of(SEALED)), node.instance) == (1, SEALED)
