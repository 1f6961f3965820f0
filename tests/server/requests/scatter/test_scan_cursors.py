"""Cursors that are looked up at other nodes; the calls between the nodes are made up."""

from types import SimpleNamespace

import pytest
import trio

from everwrite.errors import ProtocolError
from everwrite.server.commands.resp.cursors import CursorTable
from everwrite.server.requests.rpc.rpc import Outcome
from everwrite.server.requests.scatter.scan_cursors import Scan, ScanCursors

SCAN = Scan((("a", b"\x0f\x00"), ("b", b"\xf0\xff")), b"77")
STORE_CURSOR = 12345


@pytest.fixture
def nodes():
    """The cursors of `a`, `b` and `c`. `down` does not answer, and the store of `b` has one cursor."""

    async def ask(node, _kind, payload, _seconds):
        return Outcome(found[node].serve(payload) if node in found else None)

    def cursors_of(name):
        others = [each for each in ("down", "a", "b", "c") if each != name]
        return ScanCursors(SimpleNamespace(ask=ask), lambda: others, ({STORE_CURSOR: SCAN} if name == "b" else {}).get)

    found = {name: cursors_of(name) for name in "abc"}
    return found


def find(cursors, cursor):
    return trio.run(cursors.find, cursor, 1.0)


def test_every_node_finds_a_cursor_as_often_as_it_is_asked(nodes):
    for cursor in (nodes["a"].add(SCAN, 0), STORE_CURSOR):
        assert [find(nodes[name], cursor) for name in "abcabc"] == [SCAN] * 6


@pytest.mark.parametrize("cursor", [5, 1 << 53, 10**20 - 1])
def test_no_node_finds_a_cursor_that_was_never_issued(nodes, cursor):
    assert find(nodes["a"], cursor) is None


@pytest.mark.soak
@pytest.mark.trio
async def test_a_long_scan_through_several_nodes_does_not_evict_one_that_waits(nodes):
    waiting, cursor = nodes["a"].add(SCAN, 0), nodes["b"].add(SCAN, 0)
    for name in "ab" * 10_000:
        cursor = nodes[name].add(await nodes[name].find(cursor, 1.0), cursor)
    assert await nodes["c"].find(waiting, 1.0) == SCAN


def test_finished_scans_do_not_evict_one_that_waits():
    table = CursorTable(2**64 - 5)
    waiting = table.add(b"outer", 0)
    for _ in range(300_000):
        table.find(last := table.add(b"inner", 0))
    assert (table.find(waiting), table.find(last)) == (b"outer", b"inner")


def test_abandoned_scans_evict_the_oldest_open_cursor_and_no_spent_one():
    table = CursorTable(0)
    table.find(spent := table.add(b"spent", 0))
    cursors = [table.add(b"%d" % number, 0) for number in range(250_001)]
    assert [table.find(each) for each in (spent, *cursors[:2], cursors[-1])] == [b"spent", None, b"1", b"250000"]


@pytest.mark.parametrize("payload", [b"", b"\xff", b"\xa1x", b"\xcf" + b"\xff" * 8])
def test_a_malformed_request_is_refused(nodes, payload):
    with pytest.raises(ProtocolError, match="malformed cursor request"):
        nodes["a"].serve(payload)
