"""Ring votes are saved in the background, and nothing that depends on them happens earlier."""

import errno

import pytest

from everwrite.errors import ReadOnlyError
from everwrite.server.common.placement.plan import Change
from everwrite.server.common.placement.ring import RingNode
from everwrite.server.replication.protocol.ring.vote_saves import VoteSaves
from everwrite.server.replication.protocol.wire.messages import RingVote
from tests.support.bootstrap import FillingNetwork
from tests.support.replication import RingMemory, messages

ADD = Change(add=(RingNode("us-d-0", "us-d:1"),))


def test_an_action_waits_for_the_votes_before_it():
    effects, done = [], []
    saves = VoteSaves(RingMemory(), effects.append)
    saves.save(b"first")
    saves.defer(lambda now: done.append(("first", now)))
    saves.save(b"second")
    saves.defer(lambda now: done.append(("second", now)))
    saves.save(b"third")
    assert ([each.data for each in effects], done) == ([b"first"], [])
    saves.saved(1.0, failed=False)
    assert ([each.data for each in effects], done, saves.durable) == ([b"first", b"third"], [("first", 1.0)], False)
    saves.saved(2.0, failed=False)
    assert (len(effects), done, saves.durable) == (2, [("first", 1.0), ("second", 2.0)], True)


def test_a_failed_save_drops_its_actions_and_is_repeated_for_the_next():
    effects, done = [], []
    saves = VoteSaves(RingMemory(), effects.append)
    saves.save(b"vote")
    saves.defer(done.append)
    saves.saved(1.0, failed=True)
    assert (len(effects), done, saves.durable) == (1, [], False)
    saves.defer(done.append)
    assert [each.data for each in effects] == [b"vote", b"vote"]
    saves.saved(2.0, failed=False)
    assert done == [2.0]


@pytest.mark.parametrize("members", [1, 3])
def test_no_ring_is_chosen_while_votes_cannot_be_saved(members, monkeypatch):
    def full(data):
        raise ReadOnlyError(errno.ENOSPC, "no space left")

    network = FillingNetwork(members, members)
    first, *others = network.alive()
    network.join("us-d")
    with monkeypatch.context() as patch:
        for node in others or [first]:
            patch.setattr(node.votes, "save", full)
        request, effects = first.replicator.change_ring(network.now, ADD)
        first.perform(effects)
        network.run(5.0)
        assert {node.ring.epoch for node in network.alive()} == {1}
        assert not any(messages(node, RingVote) for node in others)
    network.run_until(lambda: request.done)
    assert request.error is None


@pytest.mark.sample(default=1)
@pytest.mark.parametrize("loses_votes", [False, True])
def test_a_node_that_has_lost_its_votes_gives_none_for_that_ring(loses_votes):
    network = FillingNetwork(3, 3)
    first, second, third = network.alive()
    network.join("us-d")
    third.halt()
    _, effects = first.replicator.change_ring(network.now, ADD)
    first.perform(effects)
    network.run_until(second.votes.load)
    second.store.commit()
    second.halt()
    if loses_votes:
        second.votes = RingMemory()
    second.boot()
    network.run(5.0)
    assert (first.ring.epoch == 1, second.votes.load() is None) == (loses_votes, loses_votes)
    third.boot()
    network.run_until(lambda: second.ring.epoch > 1 and second.votes.load())
