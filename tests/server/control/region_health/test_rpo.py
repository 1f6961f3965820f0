"""Which writes had not left a region when it ended."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from pathlib import Path
from typing import Any

import msgspec
import pytest
import trio
from trio.testing import MockClock

from everwrite.api.database import Database
from everwrite.crdt.batch import CHANGES, encode_batch
from everwrite.server.control.region_health.rpo import KEYS_MAX, NOTICE_SECONDS, WORD_SECONDS, Account, Missed, Phase
from everwrite.server.control.region_health.rpo_agent import MissedAgent
from everwrite.server.replication.protocol.protocol import Identity
from everwrite.server.replication.protocol.reports import announce_origin
from everwrite.server.replication.protocol.wire.messages import Batch
from tests.support.stores import open_store

ENDED_MS = 1_700_000_000_000


class Regions:
    """The region `far`, and a node elsewhere to which its log is sent."""

    def __init__(self) -> None:
        self.far, self.near = open_store(1), open_store(2)
        self.at(ENDED_MS - 1000)
        announce_origin(self.far, Identity("shop", "far", "far-0"))
        self.far.put(b"left", b"1")
        self.send(None)

    def at(self, now_ms: int) -> None:
        """What the clocks show from now on."""
        for store in (self.far, self.near):
            store.set_time(now_ms)

    def account(self) -> Account:
        """As it is begun when the region ends."""
        stores = frozenset({self.far.store_id})
        return Account(Missed("far", ENDED_MS, stores, dict(self.near.applied)), lambda: self.near.applied)

    def send(self, account: Account | None, now: float = 0.0) -> list[bytes]:
        """All that is new, which the account sees before it is applied, twice."""
        batches = list(self.far.changes(self.near.applied))
        for batch in batches:
            if account is not None:
                account.take(now, batch)
                account.take(now, batch)
            self.near.apply(batch)
        return batches


def keys(account: Account) -> list[bytes]:
    return [write.key for write in account.missed.writes]


def test_what_comes_when_a_region_is_back_had_not_left_it() -> None:
    regions = Regions()
    account = regions.account()
    for key in (b"a", b"b", b"a"):
        regions.far.put(key, b"x")
    regions.far.system_set(b"report", b"is no write of anybody")
    regions.at(ENDED_MS)
    regions.far.put(b"afterwards", b"x")
    account.look(0.0, heard=True)
    assert account.waits_for_word
    account.told(regions.far.applied)
    assert not account.is_complete()
    regions.send(account)
    assert account.is_complete()
    assert (keys(account), account.missed.count, account.missed.exact) == ([b"a", b"b", b"a"], 3, True)
    assert [write.timestamp >> 16 for write in account.missed.writes] == [ENDED_MS - 1000] * 3


def test_what_comes_while_it_is_away_had_left_it() -> None:
    regions = Regions()
    account = regions.account()
    regions.far.put(b"by others", b"x")
    regions.send(account, now=1.0)
    account.look(2.0 + NOTICE_SECONDS, heard=False)
    regions.far.put(b"a moment before it was heard", b"x")
    regions.send(account, now=50.0)
    account.look(50.5, heard=True)
    assert keys(account) == [b"a moment before it was heard"]


def test_a_region_that_ends_again_before_all_has_come() -> None:
    regions = Regions()
    account = regions.account()
    regions.far.put(b"a", b"x")
    account.look(0.0, heard=True)
    regions.send(account)
    account.ended_again(ENDED_MS + 5000)
    regions.at(ENDED_MS + 1000)
    regions.far.put(b"b", b"x")
    account.look(9.0, heard=True)
    regions.send(account, now=9.0)
    assert keys(account) == [b"a", b"b"]


def test_a_region_that_never_says_how_far_it_is_isnt_waited_for_for_ever() -> None:
    regions = Regions()
    account = regions.account()
    regions.far.put(b"a", b"x")
    for now in (0.0, 1.0, WORD_SECONDS):
        account.look(now, heard=True)
    regions.send(account)
    assert (account.is_complete(), account.missed.exact) == (False, True)
    account.look(WORD_SECONDS + 1, heard=True)
    assert (account.is_complete(), account.missed.exact, keys(account)) == (True, False, [b"a"])


def test_the_list_is_bounded_and_the_count_is_not() -> None:
    regions = Regions()
    account = regions.account()
    account.look(0.0, heard=True)
    with regions.far.batch() as batch:
        for number in range(KEYS_MAX + 5):
            batch[b"%d" % number] = b"x"
    regions.send(account)
    assert (len(keys(account)), account.missed.count) == (KEYS_MAX, KEYS_MAX + 5)


def test_whole_states_make_it_inexact() -> None:
    regions = Regions()
    account = regions.account()
    account.look(0.0, heard=True)
    regions.far.put(b"a", b"x")
    for batch in regions.far.resync_batches(regions.near.applied):
        account.take(0.0, batch)
        regions.near.apply(batch)
    assert (account.missed.count, account.missed.exact) == (0, False)
    regions.far.put(b"b", b"x")
    regions.send(account)
    assert keys(account) == [b"b"]


def test_batches_that_do_not_follow_come_again() -> None:
    regions = Regions()
    account = regions.account()
    account.look(0.0, heard=True)
    before = dict(regions.far.applied)
    regions.far.put(b"a", b"x")
    after = dict(regions.far.applied)
    regions.far.put(b"b", b"x")
    for batch in regions.far.changes(after):
        account.take(0.0, batch)
    assert (keys(account), before != after) == ([], True)
    regions.send(account)
    assert (keys(account), account.missed.exact) == ([b"a", b"b"], True)


@pytest.mark.parametrize("body", [b"\xff" * 9, b"\x05abc", b"\x03\x02ab", b"\x1b\x1a" + b"\x01" * 25 + b"\x00"])
def test_malformed_batches_are_left_to_the_store(body: bytes) -> None:
    regions = Regions()
    account = regions.account()
    account.look(0.0, heard=True)
    origin = regions.far.origin
    held = regions.near.applied[origin]
    for batch in (b"", b"\x91\x01" + b"0000", encode_batch(CHANGES, [(origin, held, held + 1)], 1, body)):
        account.take(0.0, batch)
    assert (account.missed.count, account.missed.positions[origin]) == (0, held)


@pytest.fixture
def inline_threads(monkeypatch: pytest.MonkeyPatch) -> None:
    """Run thread work in the calling task: a mock clock would jump ahead while a thread writes."""

    async def run_sync(function: Callable[[], object]) -> object:
        await trio.lowlevel.checkpoint()
        return function()

    monkeypatch.setattr(trio.to_thread, "run_sync", run_sync)


class Follower:
    """The shell, with a region that is heard when the test says so."""

    def __init__(self, regions: Regions, folder: Path) -> None:
        self.heard: bool | None = False
        self.complete: list[Missed] = []
        self.handlers: list[Any] = []
        self._far: Database = regions.far
        self.agent = MissedAgent(
            regions.near, folder, handlers=self.handlers, hears=lambda _region: self.heard, positions=self.positions,
            complete=self.complete.append,
        )  # fmt: skip

    async def positions(self, _region: str) -> Mapping[int, int] | None:
        return self._far.applied if self.heard else None

    def receive(self, batches: list[bytes]) -> None:
        for batch in batches:
            for handle in self.handlers:
                assert not handle(trio.current_time(), None, Batch(1, 1, 1, batch))


@pytest.mark.usefixtures("inline_threads")
def test_a_node_remembers_it_across_restarts_and_looks_at_nothing_when_all_is_well(tmp_path: Path) -> None:
    async def run() -> None:
        regions = Regions()
        regions.near.set_time(ENDED_MS)
        first = Follower(regions, tmp_path)
        async with trio.open_nursery() as nursery:
            nursery.start_soon(first.agent.run)
            await trio.sleep(1)
            assert (first.handlers, first.agent.shown()) == ([], [])
            first.agent.begin("far")
            await trio.sleep(1)
            assert [each["state"] for each in first.agent.shown()] == ["away"]
            nursery.cancel_scope.cancel()
        second = Follower(regions, tmp_path)
        async with trio.open_nursery() as nursery:
            nursery.start_soon(second.agent.run)
            await trio.sleep(1)
            regions.far.put(b"late", b"x")
            second.heard = True
            await trio.sleep(1)
            assert second.complete == []
            second.receive(regions.send(None))
            await trio.sleep(1)
            nursery.cancel_scope.cancel()
        assert [(missed.region, missed.count) for missed in second.complete] == [("far", 1)]
        assert (second.handlers, dict(second.agent.counts)) == ([], {"far": 1})
        [shown] = Follower(regions, tmp_path).agent.shown()
        assert (shown["state"], shown["exact"], shown["writes"]) == ("complete", True, 1)
        assert [(each["key"], each["node"]) for each in shown["keys"]] == [({"text": "late"}, "far-0")]
        await second.agent.forget(b"late".__eq__)

    trio.run(run, clock=MockClock(autojump_threshold=0))
    assert [b"late" in path.read_bytes() for path in tmp_path.iterdir()] == [False, False]


@pytest.mark.usefixtures("inline_threads")
def test_a_region_that_is_given_up_is_waited_for_no_more(tmp_path: Path) -> None:
    async def run() -> None:
        regions = Regions()
        follower = Follower(regions, tmp_path)
        async with trio.open_nursery() as nursery:
            nursery.start_soon(follower.agent.run)
            follower.agent.begin("far")
            assert follower.handlers
            follower.heard = None
            await trio.sleep(2)
            nursery.cancel_scope.cancel()
        assert (follower.handlers, follower.complete) == ([], [])
        assert [each["state"] for each in follower.agent.shown()] == [Phase.GIVEN_UP.value]

    trio.run(run, clock=MockClock(autojump_threshold=0))


def test_a_file_without_a_checksum_gets_one_after_the_upgrade(tmp_path: Path) -> None:
    path = tmp_path / "missed"
    path.write_bytes(plain := msgspec.msgpack.encode([Missed("far", 1, frozenset(), {})]))

    async def run() -> None:
        Follower(Regions(), tmp_path)
        assert path.read_bytes() != plain
        for _ in range(2):
            assert [each["region"] for each in Follower(Regions(), tmp_path).agent.shown()] == ["far"]
            path.write_bytes(path.read_bytes().replace(b"far", b"fas"))

    trio.run(run)


def test_a_damaged_file_is_begun_anew(tmp_path: Path, caplog: pytest.LogCaptureFixture) -> None:
    (tmp_path / "missed").write_bytes(b"\xc1")

    async def run() -> None:
        assert Follower(Regions(), tmp_path).agent.shown() == []

    trio.run(run)
    assert "is unreadable" in caplog.text
