import pytest

from everwrite.server.common.placement.replica_groups import grouped_ring
from everwrite.server.common.placement.ring import RingNode, initial_ring
from everwrite.server.replication.protocol.effects import LeadersChanged
from everwrite.server.services.discovery.stranding import Persisting, is_cut_off

ALL = (1 << 16) - 1


def ring_of(nodes):
    return initial_ring("r", map(RingNode, nodes), 16, 3)


@pytest.mark.parametrize(
    ("nodes", "living", "known", "expected"),
    [
        pytest.param("abc", "", {}, True, id="isolated"),
        pytest.param("abc", "b", {}, False, id="election"),
        pytest.param("abc", "", {"valid": ALL}, False, id="lease still valid"),
        pytest.param("ab", "", {}, False, id="no majority elsewhere"),
        pytest.param("bcd", "b", {}, True, id="no data"),
        pytest.param("bcd", "b", {"relays": (("b", ALL),)}, False, id="relayed"),
    ],
)
def test_only_a_minority_without_a_leader_is_cut_off(nodes, living, known, expected):
    assert is_cut_off(ring_of(nodes), "a", LeadersChanged(leased=True, **known), living) == expected


def test_only_the_own_replica_group_counts():
    ring, shown = grouped_ring(ring_of("abcdef")), LeadersChanged(leased=True)
    node, *group = ring.read_set(0)
    assert not is_cut_off(ring, node, shown, group)
    assert is_cut_off(ring, node, shown, set("abcdef") - set(group))


def test_a_pause_restarts_the_wait_but_does_not_end_the_state():
    condition = Persisting(1.0)
    assert [now for now in (0, 0.5, 5, 5.5, 6, 9) if condition.observe(True, now)] == [6, 9]
    assert not condition.observe(False, 9.1)
    assert not condition.observe(True, 9.2)
