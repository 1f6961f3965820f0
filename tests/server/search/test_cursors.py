"""The cursors of FT.AGGREGATE."""

from contextlib import nullcontext
from functools import partial
from types import SimpleNamespace

import hiredis
import msgspec
import pytest
import trio
from trio.testing import MockClock

from everwrite.bindings import access
from everwrite.crdt.key_filter import KeyFilter
from everwrite.server.commands.resp.arguments import CommandError
from everwrite.server.commands.resp.resp import encode
from everwrite.server.search.messages import Context, Partial
from everwrite.server.search.serving import cursors
from everwrite.server.search.serving.scheduler import Scheduler
from everwrite.server.search.steps import Allowance
from tests.cluster.processes import running_node
from tests.support.differential import decode
from tests.support.search import SHARES, decoded, encoded, finish
from tests.support.serving import Peer

KEYS = "LOAD 1 @__key"


class Region:
    """The cursors of two nodes, `a` and `b`. Queries run at `a`. The answers to the verbs in `lost` do not arrive."""

    def __init__(self, searcher, *, sharded=False, chunk_bytes=20_000, pool_bytes=1 << 30, finalized=True):
        self.searcher, self.shares, self.chunk_bytes = searcher, SHARES if sharded else [b""], chunk_bytes
        self.clock, self.lost, self.fetches, self.before_fetch = MockClock(), set(), 0, lambda: None
        self.scheduler = Scheduler(pool_bytes)
        self.nodes = {name: cursors.Cursors(self._host(name, finalized), self.scheduler) for name in "ab"}

    def _host(self, name, finalized):
        return SimpleNamespace(
            is_finalized=lambda: finalized,
            coordination=SimpleNamespace(node=name, members=SimpleNamespace(names=[name, *{"a", "b"} - {name}])),
            residency=self.searcher.gate,
            directory=SimpleNamespace(users=self.searcher.users),
            logging_denials=nullcontext,
            remote=SimpleNamespace(ask=self._ask),
            timeout_seconds=1,
        )

    async def _ask(self, node, _kind, text, _seconds, **_how):
        (reader := hiredis.Reader()).feed(text)
        _, context, *command = reader.gets()
        reply = await self.nodes[node].use(_client(), command, msgspec.msgpack.decode(context, type=Context))
        return SimpleNamespace(data=None if command[1] in self.lost else reply)

    async def _fetch(self, command, pages):
        self.fetches += 1
        if error := self.before_fetch():
            return error
        shard, partials = self.searcher.shard, []
        options = msgspec.structs.replace(shard.options_of(command), after=pages.after, chunk_bytes=self.chunk_bytes)
        for share in self.shares:
            try:
                found, _ = finish(shard.answer(0, command, options, Context(b"", 2, 1.0, share), Allowance()))
            except CommandError as refusal:
                return encode(refusal.reply)
            partials.append(msgspec.msgpack.decode(msgspec.msgpack.encode(found), type=Partial))
        finish(pages.add_chunk(partials, Allowance()))
        return b"+OK\r\n"

    def _run(self, task):
        async def main():
            async with trio.open_nursery() as nursery:
                nursery.start_soon(self.scheduler.run)
                try:
                    reply = await task()
                except CommandError as error:
                    reply = encode(error.reply)
                nursery.cancel_scope.cancel()
            return reply

        reply = decoded(trio.run(main, clock=self.clock))
        return reply if isinstance(reply, list) else str(reply)

    def open(self, steps=KEYS, cursor="COUNT 2"):
        command = encoded(f"FT.AGGREGATE i * {steps} WITHCURSOR {cursor}".split())
        options, fetch = self.searcher.shard.options_of(command), partial(self._fetch, command)
        return self._run(partial(self.nodes["a"].open, _client(), command, options, 1.0, fetch))

    def use(self, text, node="a", **client):
        return self._run(partial(self.nodes[node].use, _client(**client), encoded(f"FT.CURSOR {text}".split())))

    def expire(self):
        async def expire():
            self.nodes["a"].expire()

        trio.run(expire, clock=self.clock)

    def rest(self, reply):
        """The rows of this page and of all later ones, which the nodes read in turn."""
        (_, *rows), number = reply
        while number:
            (_, *more), number = self.use(f"READ i {number}", "ab"[len(rows) % 2])
            rows += more
        return rows


def _client(**fields):
    return SimpleNamespace(**{"user": b"", "database": 0, "protocol": 2, "closed": False} | fields)


def keys_of(rows):
    return [int(row[1][1:]) for row in rows]


def fill(searcher, count=7):
    searcher.create("SCHEMA n NUMERIC g TAG")
    for number in range(count):
        searcher.hset(f"k{number:03}", n=number * 7 % 11, **{"g": number % 4} if number % 5 else {})


@pytest.mark.slow
@pytest.mark.parametrize("how", [{}, {"sharded": True}, {"finalized": False}], ids=str)
def test_the_pages_are_the_rows_of_the_query(searcher, how):
    fill(searcher, 600)
    for steps, is_streamed in {
        KEYS: True,
        "LOAD * APPLY @n+1 AS n FILTER @n>3 LIMIT 140 250": True,
        f"{KEYS} LIMIT 3 550 FILTER @n>3 LIMIT 1 900": True,
        f"{KEYS} APPLY @n+1 AS n FILTER @n>2 SORTBY 4 @g DESC @n ASC LIMIT 50 900 APPLY @n*2 AS m": True,
        f"{KEYS} SORTBY 1 @n LIMIT 0 0": False,
        f"ADDSCORES {KEYS} SORTBY 1 @__score MAX 500": False,
        f"{KEYS} SORTBY 1 @n MAX 500 SORTBY 1 @g": False,
        f"{KEYS} GROUPBY 1 @__key REDUCE COUNT 0 SORTBY 1 @__key MAX 500": False,
    }.items():
        region = Region(searcher, **how)
        expected = searcher.run(*f"FT.AGGREGATE i * {steps}".split(), protocol=2)[1:]
        assert region.rest(region.open(steps, "COUNT 97")) == expected, steps
        assert (region.fetches > 1) == (is_streamed and "finalized" not in how), steps
        assert region.scheduler.memory.used == 0


@pytest.mark.parametrize("steps", [KEYS, f"{KEYS} SORTBY 1 @__key MAX 900"])
def test_a_stream_holds_one_chunk_and_follows_writes(searcher, steps):
    fill(searcher, 300)
    region = Region(searcher)
    first = region.open(steps, "COUNT 10")
    assert first[0][0] == 300
    assert region.scheduler.memory.used < 50_000
    access.delete(searcher.store, b"k001")
    access.delete(searcher.store, b"k250")
    searcher.hset("k260", n=99)
    assert keys_of(region.rest(first)) == [*range(250), *range(251, 300)]


@pytest.mark.parametrize(
    ("schema", "error"),
    [("SCHEMA g TAG", "has changed"), ("SCHEMA n NUMERIC g TAG added TAG", "has changed"), ("", "No such index")],
)
def test_a_failed_chunk_can_be_read_again_but_not_from_another_index(searcher, schema, error):
    fill(searcher, 300)
    region = Region(searcher)
    _, number = region.open(cursor="COUNT 100")
    region.before_fetch = lambda: b"-LOADING\r\n"
    assert region.use(f"READ i {number}", "b") == region.open() == "LOADING"
    region.before_fetch = lambda: None
    assert keys_of(region.use(f"READ i {number}")[0][1:]) == [*range(100, 200)]
    searcher.create(schema)
    assert error in region.use(f"READ i {number}")
    assert region.use(f"READ i {number}") == "Cursor not found"
    assert region.scheduler.memory.used == 0


@pytest.mark.parametrize(
    ("lost", "node", "closed"), [(b"READ", "b", False), (None, "b", True), (None, "a", True)], ids=str
)
def test_a_cursor_does_not_continue_after_a_lost_page(searcher, lost, node, closed):
    fill(searcher)
    region = Region(searcher)
    _, number = region.open()
    region.lost = {lost}
    assert closed or region.use(f"READ i {number}", node).startswith("UNAVAILABLE")
    region.lost = set()
    region.use(f"READ i {number}", node, closed=closed)
    assert region.use(f"READ i {number}", "a") == region.use(f"READ i {number}", "b") == "Cursor not found"


@pytest.mark.parametrize("node", ["a", "b"])
def test_a_cursor_ends_with_its_rows_its_time_or_its_deletion(searcher, monkeypatch, node):
    monkeypatch.setattr(cursors, "CURSORS_MAX", 3)
    fill(searcher)
    region = Region(searcher)
    (page, finished), (_, idle), (_, deleted) = (region.open(cursor="COUNT 2 MAXIDLE 1000") for _ in range(3))

    def read(options=""):
        (_, *rows), following = region.use(f"READ i {finished} {options}", node)
        return keys_of(rows), following

    assert page == [7, ["__key", "k000"], ["__key", "k001"]]
    assert "may have 3 cursors" in region.open()
    assert region.open(cursor="COUNT 7")[1] == 0, "a single page needs no cursor"
    assert region.use(f"READ i {finished}", node, user=b"other") == "Cursor not found"
    assert region.use(f"READ other {finished}", node) == "Cursor not found"
    assert "ACK" in region.use(f"ACK i {finished}", node)
    assert [region.use(f"DEL i {deleted}", node) for _ in range(2)] == ["OK", "Cursor does not exist"]
    region.clock.jump(0.9)
    assert read() == ([2, 3], finished)
    region.clock.jump(0.6)
    assert (read("COUNT 1"), read("COUNT 9")) == (([4], finished), ([5, 6], 0))
    for number in (finished, idle, deleted):
        assert region.use(f"READ i {number}", node) == "Cursor not found"
    region.expire()
    assert region.scheduler.memory.used == 0


@pytest.mark.parametrize("cause", ["erasure", "residency"])
@pytest.mark.parametrize("reads", [False, True])
def test_an_erasure_or_a_residency_rule_closes_a_cursor_that_is_in_use(searcher, cause, reads):
    fill(searcher, 200)
    region = Region(searcher)
    work = partial(region.use, f"READ i {region.open(cursor='COUNT 100')[1]}", "b") if reads else region.open
    region.before_fetch = {
        "erasure": partial(region.nodes["a"].expire, everything=True),
        "residency": partial(setattr, searcher.gate, "barred", KeyFilter([b"x"], [], lambda *keys: keys[2] == b"x")),
    }[cause]
    assert "has closed the cursor" in work()
    assert region.scheduler.memory.used == 0
    region.before_fetch = lambda: None
    assert region.open()[1]


def test_small_cursors_and_their_parameters_take_at_most_half_of_the_pool(searcher):
    fill(searcher, 2)
    region, steps = Region(searcher, pool_bytes=2 << 20), f"PARAMS 2 p {'x' * 100_000}"
    numbers = [region.open(steps, "COUNT 1")[1] for _ in range(10)]
    assert region.open(steps, "COUNT 1").startswith("OVERLOADED a node's cursors may hold 1 MiB")
    assert 1_000_000 < region.scheduler.memory.used <= 1 << 20
    assert region.open(steps, "COUNT 2")[1] == 0, "a single page needs no cursor"
    region.use(f"DEL i {numbers[0]}")
    assert region.open(steps, "COUNT 1")[1]


@pytest.mark.slow
def test_a_cursor_pages_through_the_rows_of_its_query(tmp_path):
    with running_node(tmp_path) as node, Peer(node.redis_port) as peer:

        def ask(command):
            return decode(peer.ask(*command.split()))

        ask("FT.CREATE i SCHEMA n NUMERIC")
        for number in range(25):
            ask(f"HSET k{number:02} n {number}")
        (_, *rows), cursor = ask("FT.AGGREGATE i * LOAD 1 @__key WITHCURSOR COUNT 10")
        ask("DEL k20")
        ask("ACL SETUSER default resetkeys")
        assert ask(f"FT.CURSOR READ i {cursor}").startswith(b"NOPERM")
        # The rights to the rows count, whatever the name means by now.
        ask("ACL SETUSER default allkeys")
        assert ask("FT.DROPINDEX i") == ask("ACL SETUSER default resetkeys ~other:*") == b"OK"
        assert ask(f"FT.CURSOR READ i {cursor}").startswith(b"NOPERM")
        assert ask("FT.CREATE i PREFIX 1 other: SCHEMA n NUMERIC") == b"OK"
        assert ask(f"FT.CURSOR READ i {cursor}").startswith(b"NOPERM")
        ask("ACL SETUSER default allkeys")
        while cursor:
            (_, *more), cursor = ask(f"FT.CURSOR READ i {cursor}")
            rows += more
        assert rows == [[b"__key", b"k%02d" % number] for number in range(25)]
        assert b"module:name=search,ver=" in ask("INFO")
