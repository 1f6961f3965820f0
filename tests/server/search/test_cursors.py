"""The cursors of FT.AGGREGATE."""

import pytest

from everwrite.server.commands.resp.arguments import CommandError
from everwrite.server.search.querying.options import parse_options
from everwrite.server.search.serving import cursors
from everwrite.server.search.serving.replies import Results
from everwrite.server.search.steps import Allowance
from tests.cluster.processes import running_node
from tests.support.differential import decode
from tests.support.search import decoded, finish
from tests.support.serving import Peer

OWNER = b"user", 0, b"i"


def test_a_cursor_ends_with_its_rows_its_time_or_its_deletion(monkeypatch):
    monkeypatch.setattr(cursors, "CURSORS_MAX", 3)
    now, pool = 0, Allowance()
    table = cursors.Cursors(pool, lambda: now)

    def opened():
        options = parse_options(b"FT.AGGREGATE i * WITHCURSOR COUNT 2 MAXIDLE 1000".split())
        return decoded(finish(table.open(OWNER, options, Results(7, [{b"n": b"%d" % n} for n in range(7)], []), 2)))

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
        ask("ACL SETUSER default allkeys")
        while cursor:
            (_, *more), cursor = ask(f"FT.CURSOR READ i {cursor}")
            rows += more
        assert rows == [[b"__key", b"k%02d" % number] for number in range(25)]
        assert b"module:name=search,ver=" in ask("INFO")
