"""Peers whose addresses change."""

from types import SimpleNamespace

import pytest
import trio
import trio.testing

from everwrite.server.replication.protocol.peer import Peer, PeerAddress, PeerTable
from everwrite.server.services.inspection.address_lookup import AddressLookup
from tests.support.replication import connected, one_region


@pytest.mark.sample(default=1)
@pytest.mark.parametrize("old_address", ["refuses", "is another node"])
@pytest.mark.parametrize("source", ["hello", "settings"])
def test_a_node_is_followed_to_a_new_address(old_address, source):
    network, (a, b, moved) = one_region(3)
    routes, dial = {"us-c": "nowhere" if old_address == "refuses" else "us-b", "new:1": "us-c"}, network.dial
    network.dial = lambda node, connection, address: dial(node, connection, routes.get(address, address))
    moved.halt()
    network.run(20)
    moved.boot()
    if source == "hello":
        moved.replicator.peers.own_address = "new:1"
    else:
        for node in (a, b):
            node.replicator.peers.readdress({("us", "us-c-0"): "new:1"})
    network.run_until(lambda: all(map(connected, (a, b, moved))), seconds=15)
    assert [peer.address for peer in a.replicator.peers] == ["us-b", "new:1"]


def test_the_listed_address_comes_first_and_one_that_works_stays():
    peer = Peer("eu", "eu-0", "proxy:1")
    for announced in ("direct:1", "", "no port", "\x1b:1"):
        peer.announce(announced)
    assert [peer.next_address() for _ in range(4)] == ["proxy:1", "direct:1"] * 2
    peer.connections += 1
    assert peer.next_address() == "direct:1"


def test_a_removed_node_is_not_dialled_at_any_address():
    table = PeerTable("eu", [PeerAddress("eu", "eu-0", "old:1")])
    (peer,) = table
    peer.announce("new:1")
    assert [peer.next_address(), peer.next_address()] == ["old:1", "new:1"]
    table.arrange("eu", {})
    table.readdress({("eu", "eu-0"): "newer:1"})
    assert peer.address is None


def test_the_address_of_an_unreachable_peer_is_asked_of_others():
    table = PeerTable("us", [PeerAddress("eu", "lost", "old:1"), PeerAddress("eu", "standby", "old:2")])
    lost, standby = table
    lost.redial_at = 1.0

    async def ask(_node, _topic, _kind):
        return {"eu/lost": "new:1", "eu/standby": "new:2"}

    async def main():
        with trio.move_on_after(5):
            await AddressLookup(table, SimpleNamespace(topics={}, connected=lambda: ["us/b"], ask=ask)).run()

    trio.run(main, clock=trio.testing.MockClock(autojump_threshold=0))
    assert (lost.announced, standby.announced) == ("new:1", None)
