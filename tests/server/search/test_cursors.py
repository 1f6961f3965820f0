"""The cursors of FT.AGGREGATE."""

import sys

import pytest

from everwrite.server.commands.resp.arguments import CommandError
from everwrite.server.search.querying.options import parse_options
from everwrite.server.search.schema.definitions import Definition
from everwrite.server.search.serving import cursors
from everwrite.server.search.serving.replies import Results
from everwrite.server.search.steps import Allowance
from tests.cluster.processes import running_node
from tests.support.differential import decode
from tests.support.search import decoded, finish
from tests.support.serving import Peer

OWNER = b"user", 0, b"i"


def opening(table, values, count=1, options=None):
    options = options or parse_options([*b"FT.AGGREGATE i * WITHCURSOR COUNT".split(), b"%d" % count])
    results = Results(len(values), [{b"n": each} for each in values], [])
    return table.open(OWNER, Definition(), options, results, 2, table.generation)


def test_a_cursor_ends_with_its_rows_its_time_or_its_deletion(monkeypatch):
    monkeypatch.setattr(cursors, "CURSORS_MAX", 3)
    now, pool = 0, Allowance()
    table = cursors.Cursors(pool, lambda: now)

    def opened():
        options = parse_options(b"FT.AGGREGATE i * WITHCURSOR COUNT 2 MAXIDLE 1000".split())
        return decoded(finish(opening(table, [b"%d" % n for n in range(7)], options=options)))

    def read(number, count=0, owner=OWNER):
        (_, *rows), following = decoded(finish(table.read(owner, number, count, 2)))
        return "".join(value for _, value in rows), following

    (page, finished), (_, idle), (_, deleted) = opened(), opened(), opened()
    assert page == [7, ["n", "0"], ["n", "1"]]
    with pytest.raises(CommandError, match="may have 3 cursors"):
        opened()
    with pytest.raises(CommandError, match="not found"):
        read(finished, owner=(b"other", 0, b"i"))
    table.delete(OWNER, deleted)
    now = 0.9
    assert read(finished) == ("23", finished)
    now = 1.5
    table.expire()
    assert (read(finished, 1), read(finished, 9)) == (("4", finished), ("56", 0))
    for number in (finished, idle, deleted):
        with pytest.raises(CommandError, match="not found"):
            read(number)
    assert pool.used == 0


@pytest.mark.parametrize(("reads", "steps"), [(False, 0), (False, 1), (False, 2), (False, 3), (True, 1), (True, 2)])
def test_an_erasure_closes_a_cursor_that_is_in_use(reads, steps):
    table = cursors.Cursors(pool := Allowance(), lambda: 0)
    work = opening(table, [b"erased"] * 3)
    if reads:
        work = table.read(OWNER, decoded(finish(work))[1], 0, 2)
    for _ in range(steps):
        next(work)
    table.expire(everything=True)
    with pytest.raises(CommandError, match="an erasure has closed"):
        finish(work)
    assert pool.used == 0
    assert decoded(finish(opening(table, [b"new"] * 2)))[1]


def test_small_cursors_take_at_most_half_of_the_pool():
    table = cursors.Cursors(pool := Allowance(most=2 << 20), lambda: 0)
    values = [b"small", bytes(100_000)]
    numbers = [decoded(finish(opening(table, values)))[1] for _ in range(10)]
    with pytest.raises(CommandError, match=r"OVERLOADED .* 1 MiB"):
        finish(opening(table, values))
    assert 1_000_000 < pool.used <= 1 << 20
    assert decoded(finish(opening(table, values, count=2)))[1] == 0, "a single page needs no cursor"
    table.delete(OWNER, numbers[0])
    assert decoded(finish(opening(table, values)))[1]


def test_a_cursor_does_not_keep_its_parameters():
    table, value = cursors.Cursors(Allowance(), lambda: 0), bytes(100_000)
    references = sys.getrefcount(value)
    options = parse_options([*b"FT.AGGREGATE i * WITHCURSOR COUNT 1 PARAMS 2 p".split(), value])
    assert decoded(finish(opening(table, [b"a", b"b"], options=options)))[1]
    del options
    assert sys.getrefcount(value) == references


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
