"""Commands see whole transactions of a region whose keys arrive ahead of its log."""

from contextlib import AsyncExitStack, asynccontextmanager
from types import SimpleNamespace
from unittest.mock import AsyncMock

import msgspec
import pytest
import trio

from everwrite.replica.repair.read_repair import keys_in
from everwrite.server.replication.protocol.wire.request_kinds import FETCH
from everwrite.server.replication.replicator.arrivals import Arrivals
from everwrite.server.requests.rpc.rpc import Outcome
from everwrite.server.requests.sessions.causal_sessions import Sessions
from everwrite.server.requests.sessions.fetches import Fetches
from everwrite.server.requests.sessions.whole_reads import POLL_SECONDS, REVIEW_SECONDS, WholeReads
from tests.support.doubles.leased import Leased
from tests.support.doubles.leveled import Leveled, silent
from tests.support.serving import request, ticking
from tests.support.stores import open_store, send_changes


def fetches_of(store, ask=None):
    remote = SimpleNamespace(servers={}, ask=ask)
    coordination = SimpleNamespace(node="n", coordinators_of=lambda _: [], serves=lambda _: True, loading=False)
    fetches = Fetches(
        store, coordination, remote, Arrivals(store), regions=lambda: {"far": ["far/n"]}, holders=lambda _: (),
        timeout_seconds=2.0, check_owned=AsyncMock(),
    )  # fmt: skip
    return fetches, remote.servers[FETCH]


class Resync:
    """`here` has the key `a` of `there`, which has also written `b`."""

    def __init__(self, here, there, *, atomic):
        self.here, self.there, self.asked, self.answers, self.partial = here, there, 0, True, ["far"]
        if atomic:
            with there.batch() as batch:
                batch.put(b"a", b"new")
                batch.put(b"b", b"new")
        else:
            there[b"a"] = there[b"b"] = b"new"
        here.join_states(there.answer(here.question([b"a"])))
        self.arrivals, (fetches, _), (_, self._serve) = Arrivals(here), fetches_of(here, self._ask), fetches_of(there)
        frontend = SimpleNamespace(
            client_control=SimpleNamespace(set_partial=lambda *mode: setattr(self, "mode", mode))
        )
        sessions, questions = Sessions(here, self.arrivals, fetches), SimpleNamespace(settlers=[])
        self.reads = WholeReads(here, frontend, questions, self.arrivals, sessions, lambda: self.partial)
        self.reads.begin(None)

    async def _ask(self, _node, _kind, payload, seconds):
        self.asked += bool(msgspec.msgpack.decode(payload)[0])
        await trio.sleep(0.1 if self.answers else seconds)
        return Outcome(await self._serve(payload, seconds) if self.answers else None)

    async def get(self, key):
        await self.reads.settle([key], trio.current_time() + 2)
        return self.here.get(key)

    async def review(self):
        await trio.sleep(3.1 * REVIEW_SECONDS)

    def catch_up(self):
        for batch in self.there.changes({}):
            self.here.apply(batch)
        self.arrivals.log_grew()


@asynccontextmanager
async def resync(*, atomic=True):
    with open_store(1) as here, open_store(2) as there:
        async with trio.open_nursery() as nursery:
            nursery.start_soon((node := Resync(here, there, atomic=atomic)).reads.run)
            yield node
            nursery.cancel_scope.cancel()


@pytest.mark.trio
async def test_keys_are_fetched_from_the_first_read_of_a_new_one_until_the_log_arrives(autojump_clock):
    async with resync() as node:
        assert (await node.get(b"b"), node.asked, node.mode) == (None, 0, (True, False, True))
        assert (await node.get(b"a"), node.mode) == (b"new", (True, True, True))
        await node.review()
        assert await node.get(b"b") == b"new"
        node.catch_up()
        assert (await node.get(b"c"), node.asked, node.mode) == (None, 2, (True, False, False))
        node.partial = []
        await node.review()
        assert node.mode == (False, False, False)


@pytest.mark.trio
async def test_a_node_that_has_shown_nothing_covers_what_its_leader_may_have_shown(autojump_clock):
    async with resync() as node:
        await trio.sleep(2 * POLL_SECONDS)
        assert await node.get(b"b") == b"new"


@pytest.mark.trio
async def test_a_request_that_is_out_of_time_makes_the_node_give_up_nothing(autojump_clock):
    async with resync() as node:
        await node.reads.settle([b"a"], trio.current_time() + 0.001)
        assert await node.get(b"b") == b"new"


@pytest.mark.trio
async def test_a_listing_needs_the_log_of_the_transactions(autojump_clock):
    async with resync() as node:
        assert not await node.reads.settle_all(30)
        node.catch_up()
        assert await node.reads.settle_all(0)


@pytest.mark.trio
@pytest.mark.parametrize("silent", [False, True])
async def test_a_listing_waits_neither_for_plain_writes_nor_for_a_silent_region(autojump_clock, silent):
    async with resync(atomic=silent) as node:
        await trio.sleep(2 * POLL_SECONDS)
        node.answers = not silent
        await trio.sleep(REVIEW_SECONDS)
        assert await node.reads.settle_all(0)


@pytest.mark.trio
@pytest.mark.parametrize("answered_seconds", [0, 2 * POLL_SECONDS])
async def test_one_unanswered_poll_does_not_end_the_wait_of_a_listing(autojump_clock, answered_seconds):
    async with resync() as node:
        await trio.sleep(answered_seconds)
        node.answers = False
        assert not await node.reads.settle_all(3 * POLL_SECONDS)
        assert node.reads.is_supplied


@pytest.mark.trio
@pytest.mark.parametrize(("sharded", "is_author"), [(True, True), (True, False), (False, False)])
async def test_a_listing_waits_only_for_a_log_that_some_node_can_send(autojump_clock, sharded, is_author):
    async with resync() as node, AsyncExitStack() as stack:
        ring = SimpleNamespace(sharded=sharded, moving=bool, bits=4, read_set=lambda _: ("n",))
        node.reads._sessions.rings = lambda: {"far": ring}
        if not is_author:
            send_changes(node.there, neighbour := stack.enter_context(open_store(3)))
            _, node._serve = fetches_of(neighbour)
        assert not await node.reads.settle_all(3 * POLL_SECONDS)
        await trio.sleep(REVIEW_SECONDS)
        waits = is_author or not sharded
        assert (await node.reads.settle_all(0), node.mode[2]) == (not waits, waits)
        assert await node.get(b"b") == b"new"


@pytest.mark.trio
async def test_a_listing_does_not_wait_in_a_single_region(autojump_clock):
    async with resync() as node:
        node.reads._sessions.fetches._regions, node.partial = dict, []
        assert await node.reads.settle_all(0)


@pytest.mark.trio
async def test_an_enclosed_listing_waits_from_the_start_of_a_second_resync(autojump_clock):
    async with resync() as node:
        await trio.sleep(2 * POLL_SECONDS)
        node.catch_up()
        node.partial = []
        await trio.sleep(4 * POLL_SECONDS)
        assert node.mode == (True, False, False)
        node.reads.begin(None)
        assert node.mode == (True, False, True)


@pytest.mark.trio
async def test_a_resync_without_transactions_costs_one_fetch(autojump_clock):
    async with resync(atomic=False) as node:
        assert [await node.get(key) for key in (b"a", b"a", b"b")] == [b"new", b"new", None]
        assert (node.asked, node.mode) == (1, (True, False, True))


@pytest.mark.trio
async def test_a_silent_region_delays_one_read_and_is_asked_again_later(autojump_clock):
    async with resync() as node:
        node.answers = False
        assert [await node.get(key) for key in (b"a", b"a")] == [b"new"] * 2
        assert trio.current_time() == pytest.approx(1.0)
        node.answers = True
        await node.review()
        assert await node.get(b"b") == b"new"


@pytest.mark.parametrize("nodes", [1, 3])
@pytest.mark.parametrize(
    ("commands", "questions"),
    [
        (["GET old", "SET ahead 1", "INCR ahead", "PING"], []),
        (["GET ahead", "GET old", "PING", "GET old"], [["ahead", "old"]]),
        (["SETNX ahead 1"], [["ahead"]]),
        (["EW.CONSISTENCY ONE", "MGET ahead old"], [["ahead", "old"]]),
        (["MULTI", "GET ahead", "SET old 1", "EXEC"], [["ahead", "old"]]),
        (["EVAL return(redis.call('GET','ahead')) 1 old"], [["ahead", "old"]]),
        (["EVAL return(redis.call('GET','old')) 0"], []),
    ],
    ids=str,
)
def test_the_reactor_asks_without_a_quorum_about_keys_that_are_ahead(tmp_path, nodes, commands, questions):
    with ticking(tmp_path) as host, host.connect() as peer, open_store(2) as there:
        node, asked, replies = Leveled(host) if nodes == 1 else Leased(host), [], []
        there[b"ahead"] = b"1"
        host.store.join_states(there.answer(host.store.question([b"ahead"])))
        host.frontend.client_control.set_partial(True, False, False)
        if nodes > 1:
            node.lead()

        def serve():
            while node.asked:
                [(mask, _, question)] = node.asked[0][2]
                asked.append((mask, sorted({key.decode() for key in keys_in(question) if key})))
                node.answer_all()
            if nodes > 1:
                node.acknowledge()
            replies.extend(peer.arrived())
            return len(replies) == len(commands)

        peer.send(b"".join(request(*command.split()) for command in commands))
        node.tick(serve)
        assert asked == [(0, keys) for keys in questions]
        assert silent(peer)
        assert not any(reply.startswith(b"-") for reply in replies)


@pytest.mark.parametrize(("command", "runs"), [("SET", True), ("SETNX", False), ("GETSET", False), ("SADD", True)])
def test_a_script_with_new_names_in_every_run_may_only_write_them_plainly(tmp_path, command, runs):
    script = f"return redis.call('{command}', table.concat(redis.call('TIME'), '.'), 1)"
    with ticking(tmp_path) as host, host.connect() as peer:
        node, replies, questions = Leveled(host), [], []
        host.frontend.client_control.set_partial(True, True, True)

        def serve():
            if node.asked:
                questions.extend(node.asked)
                node.answer_all()
            replies.extend(peer.arrived())
            return replies or len(questions) > 10

        peer.send(request("EVAL", script, 0))
        node.tick(serve)
        assert (bool(replies), host.store.key_count()) == (runs, runs)
