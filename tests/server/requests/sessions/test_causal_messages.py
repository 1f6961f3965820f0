"""Messages between regions wait for the writes that preceded them."""

from contextlib import asynccontextmanager
from types import SimpleNamespace

import pytest
import trio

from everwrite.server.replication.protocol.effects import PubSubReceived
from everwrite.server.replication.protocol.wire.messages import Preceding
from everwrite.server.requests.homes.forwarding.frontiers import Frontier
from everwrite.server.requests.pubsub.router import Router
from everwrite.server.requests.pubsub.topics import CHANNEL
from everwrite.server.requests.sessions import causal_messages
from everwrite.server.requests.sessions.causal_messages import STALL_SECONDS, CausalMessages

pytestmark = pytest.mark.trio


class Node:
    """`applied`: what reads find in its region. `written`: its leader's position, which takes 0.1 s to learn."""

    def __init__(self):
        self.applied, self.written, self.partial, self.heard, self.sent = {}, 0, False, [], []
        self.router = Router("here")
        self.router.subscribe((CHANNEL, b"c"), 1)
        logs = SimpleNamespace(frontier=self._frontier, reach=self._reach, own=Frontier)
        self.messages = CausalMessages(self, "here", self, logs, lambda: True, lambda _region: self.partial)

    async def _frontier(self, _level, _deadline):
        frontier = Frontier({9: self.written})
        await trio.sleep(0.1)
        return frontier

    async def _reach(self, frontier, _level, deadline):
        if frontier.beyond(self.applied).positions:
            await trio.sleep_until(deadline)
        return not frontier.beyond(self.applied).positions

    def publish_abroad(self, _tag, messages, preceding):
        self.sent += [(payload, preceding.leaders) for _, _, payload in messages]

    def received(self, effect):
        self.heard += [payload for _, _, payload in effect.messages]

    def arrive(self, payload, leaders, others=None, region="far"):
        self.messages.received(PubSubReceived([(CHANNEL, b"c", payload)], Preceding(region, leaders, others or {})))

    async def hears(self, seconds=1.0):
        await trio.sleep(seconds)
        heard, self.heard = self.heard, []
        return heard


@asynccontextmanager
async def running():
    async with trio.open_nursery() as nursery:
        nursery.start_soon((node := Node()).messages.run)
        await trio.sleep(0.01)
        yield node
        nursery.cancel_scope.cancel()


async def test_a_message_leaves_with_a_frontier_from_after_its_publication(autojump_clock):
    async with running() as node:
        for node.written in (1, 2):
            node.messages.send(0, [(CHANNEL, b"c", b"%d" % node.written)])
            await trio.sleep(0.05)
        await trio.sleep(1)
        assert node.sent == [(b"1", {9: 1}), (b"2", {9: 2})]


async def test_a_regions_messages_wait_in_order_and_hold_up_no_other_region(autojump_clock):
    async with running() as node:
        node.arrive(b"first", {1: 10}, {3: 5})
        node.arrive(b"second", {1: 0})
        node.arrive(b"third", {1: 20})
        node.arrive(b"other", {2: 0}, region="other")
        node.applied = {1: 10}
        assert await node.hears() == [b"other"]
        node.applied = {1: 10, 3: 5}
        assert await node.hears() == [b"first", b"second"]


async def test_messages_wait_for_a_backlog_and_a_resync_but_not_for_a_log_that_has_stopped(autojump_clock):
    async with running() as node:
        node.arrive(b"late", {1: 100})
        for position in range(1, 20):
            node.applied = {1: position}
            assert not await node.hears(1.1)
        node.partial = True
        assert not await node.hears(60)
        node.partial = False
        assert await node.hears(STALL_SECONDS + 1) == [b"late"]
        node.arrive(b"next", {1: 101})
        assert await node.hears() == [b"next"]
        node.applied = {1: 50}
        node.arrive(b"last", {1: 102})
        assert not await node.hears()


async def test_the_lost_tail_of_a_failed_leader_is_not_awaited(autojump_clock):
    async with running() as node:
        node.applied = {1: 8, 2: 20}
        node.arrive(b"old", {1: 10})
        node.arrive(b"new", {2: 20}, {1: 8})
        assert await node.hears() == [b"old", b"new"]


async def test_a_full_buffer_releases_the_oldest_messages_of_the_longest_backlog(monkeypatch, autojump_clock):
    monkeypatch.setattr(causal_messages, "BACKLOG_BYTES", 3500)
    async with running() as node:
        node.arrive(b"other", {2: 1}, region="other")
        for number in range(5):
            node.arrive(b"%d" % number, {1: number + 1})
            await trio.sleep(0.1)
        assert await node.hears() == [b"0", b"1", b"2"]
        node.applied = {1: 4, 2: 1}
        assert sorted(await node.hears()) == [b"3", b"other"]
