"""`everwrite conflicts restore` gives a key the loser's TTL, or else leaves it its own."""

from itertools import count

import pytest
from click.testing import CliRunner

from everwrite.bindings import siblings
from everwrite.server.tools.cmdline.conflicts import conflicts
from tests.support.regions import Region, regions
from tests.support.stores import exchange, join_state, send_changes

pytestmark = pytest.mark.slow

HOUR, NUMBERS = 3600, count()
REPLACE = "sadd from {v} / expire from {ttl} / rename from {k}"
REPLACE_FOR_GOOD = "sadd from {v} / rename from {k}"


@pytest.fixture
def both(server, tmp_path):
    """The node, and another region."""
    with server.connect() as peer, regions(tmp_path, 1, shared=True) as (other,):
        siblings.set_peers(server.node.store, other_regions=True)
        yield Region(server.node, peer), other
        siblings.set_peers(server.node.store, other_regions=False, region_count=1)


def restore(server, key):
    server.node.core.journal.take()
    found = server.node.core.journal.find(prefix=key.encode())[-1]
    node = f"--node=127.0.0.1:{server.node.ports['http']}"
    assert CliRunner().invoke(conflicts, ["restore", node, found.id], catch_exceptions=False).exit_code == 0


@pytest.mark.parametrize("by_state", [False, True])
@pytest.mark.parametrize("loses_here", [False, True])
@pytest.mark.parametrize(
    ("lost", "won", "hours"),
    [
        ("set {k} {v} ex {ttl}", "set {k} {v} ex {ttl}", 1), ("set {k} {v} ex {ttl}", "set {k} {v}", 1),
        ("set {k} {v}", "set {k} {v} ex {ttl}", 2), ("set {k} {v}", "set {k} {v}", 0),
        ("set {k} {v} ex {ttl}", "set {k} {v} / del {k}", 1), (REPLACE, REPLACE_FOR_GOOD, 1),
        (REPLACE_FOR_GOOD, REPLACE, 2), ("sadd {k} {v}", "set {k} {v} ex {ttl}", 0),
    ],
)  # fmt: skip
def test_a_restored_value_expires(server, both, lost, won, hours, loses_here, by_state):
    (here, other), key = both, f"login{next(NUMBERS)}:"
    loser, winner = both if loses_here else reversed(both)
    loser.run(lost.format(k=key, v="lost", ttl=HOUR).replace("from", f"from{key}"))
    winner.after(loser).run(won.format(k=key, v="won", ttl=2 * HOUR).replace("from", f"other{key}"))
    if by_state:
        join_state(other.store, here.store, key.encode())
    else:
        send_changes(other.store, here.store)
    restore(server, key)
    assert (here("get", key) if lost.startswith("set") else b"".join(here("smembers", key))) == b"lost"
    assert round(here("ttl", key) / HOUR) == hours


def test_a_restored_path_leaves_the_ttl_of_its_document(server, both):
    here, other = both
    here.run(f"json.set document $ [0] / expire document {HOUR}")
    exchange(here.store, other.store)
    here("json.set", "document", "$[0]", 1)
    other.after(here)("json.set", "document", "$[0]", 2)
    send_changes(other.store, here.store)
    here("expire", "document", 2 * HOUR)
    restore(server, "document")
    assert (here("json.get", "document"), round(here("ttl", "document") / HOUR)) == (b"[1]", 2)
