"""Probes of peers that a node does not follow."""

import random

from everwrite.server.replication.protocol.dialler import Dialler
from everwrite.server.replication.protocol.peer import PeerAddress, PeerTable
from everwrite.server.replication.protocol.settings import ReplicationSettings


def dialler_of(count):
    peers = PeerTable("us", [PeerAddress("eu", f"eu-{number}", "proxy:1") for number in range(count)])
    return Dialler("us", peers, ReplicationSettings(), random.Random(0), lambda _peer: False), [*peers]


def test_a_peer_is_probed_until_it_answers_and_keeps_the_address_that_worked():
    dialler, [peer] = dialler_of(1)
    peer.announce("private:1")
    dialler.probe(0.0, peer, since=0.0)
    addresses = []
    for now, answers in ((0.0, False), (1.0, False), (2.0, True)):
        [dial] = dialler.due(now)
        addresses.append(dial.address)
        dialler.ended(dial.connection)
        assert not (answers and dialler.answered(peer))
        dialler.schedule(now, peer)
    assert dialler.next_time() is None
    dialler.probe(9.0, peer, since=9.0)
    assert [*addresses, dialler.due(9.0)[0].address] == ["proxy:1", "private:1", "proxy:1", "proxy:1"]


def test_a_staggered_peer_is_not_unanswered_before_its_first_dial():
    dialler, peers = dialler_of(20)
    dialler.stagger(0.0, peers)
    for peer in peers:
        dialler.probe(0.0, peer, since=0.0)
    assert all(peer.unanswered_since == peer.redial_at > 0 for peer in peers)
