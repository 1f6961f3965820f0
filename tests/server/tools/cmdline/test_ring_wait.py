"""`ring apply --wait` at a node that restarts without its data, and for a node that keeps its vote."""

from unittest.mock import Mock

import pytest
from click.testing import CliRunner

from everwrite.errors import ServerError, UnreachableError
from everwrite.server.tools.cmdline import ring

MOVING = {"epoch": 3, "change": {"target": ["a"], "partitions_left": 1, "replicas_left": 1, "moving": []}}
FOUNDING, DONE = {"epoch": 1, "change": None}, {"epoch": 5, "change": None}
NO_RING = ServerError("no ring yet", code="no_ring")


def wait(monkeypatch, answers):
    monkeypatch.setattr(ring, "call_node", Mock(side_effect=answers))
    monkeypatch.setattr(ring, "LOOK_SECONDS", 0)
    return ring._wait("a:7380", MOVING)


def test_an_older_or_missing_ring_does_not_end_the_wait(monkeypatch):
    assert wait(monkeypatch, [FOUNDING, MOVING, NO_RING, FOUNDING, DONE]) == DONE


def test_a_node_that_keeps_an_older_ring_fails_the_wait(monkeypatch):
    monkeypatch.setattr(ring, "SILENCE_SECONDS_MAX", -1)
    with pytest.raises(ServerError, match="a:7380 has gone back to ring 1"):
        wait(monkeypatch, [FOUNDING])
    with pytest.raises(ServerError, match="no ring yet"):
        wait(monkeypatch, [NO_RING])


@pytest.mark.parametrize(
    ("alive", "seconds", "configurations", "fails"),
    [
        (True, -1, [{"voters": ["eu/a", "eu/b"]}], True),
        (True, 60, [{"voters": ["eu/a", "eu/b"]}, {"voters": ["eu/a", "us/b"]}], False),
        (True, -1, [UnreachableError("refused")], True),
        (True, -1, [{}], False),
        (False, -1, [], False),
    ],
    ids=["kept", "dropped late", "no answer", "no voters", "dead node"],
)
def test_a_removed_node_that_keeps_its_vote_fails_the_wait(monkeypatch, alive, seconds, configurations, fails):
    nodes = [{"name": "a", "leaving": False, "alive": True}, {"name": "b", "leaving": True, "alive": alive}]
    answers = [MOVING | {"nodes": nodes}, DONE | {"region": "eu"}, *configurations]
    monkeypatch.setattr(ring, "call_node", Mock(side_effect=answers))
    monkeypatch.setattr(ring, "LOOK_SECONDS", 0)
    monkeypatch.setattr(ring, "VOTERS_SECONDS", seconds)
    result = CliRunner().invoke(ring.apply, ["--remove=b", "--wait", "--output=json"], catch_exceptions=False)
    assert (result.exit_code, "b left the ring, but may still vote" in result.stderr) == (int(fails), fails)
    assert ring.call_node.call_count == len(answers)
