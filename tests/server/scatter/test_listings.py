"""DBSIZE and SCAN at a follower."""

from __future__ import annotations

import socket
from types import SimpleNamespace

import pytest
import trio
import trio.testing

from everwrite.server.scatter.listings import CATCH_UP_SECONDS, Listings
from tests.support.leased import Leased
from tests.support.leveled import silent
from tests.support.serving import request, ticking


def test_only_a_follower_hands_the_start_of_a_listing_to_python(tmp_path) -> None:
    with ticking(tmp_path) as host, host.connect() as peer:
        node, handed = Leased(host), []
        host.scatter = lambda client, args: (handed.append(args), node.frontend.reply(client.id, b":7\r\n"))

        def ask(*args):
            peer.send(request(*args))
            node.tick(lambda: not silent(peer))
            return peer.reply()

        assert ask("DBSIZE") == b":0\r\n"  # there is no leader to catch up with
        node.follow(1)
        assert [ask("DBSIZE"), ask("SCAN", 0)] == [b":7\r\n"] * 2
        assert ask("SCAN", 5).startswith(b"-ERR ")
        node.lead()
        assert ask("DBSIZE") == b":0\r\n"
        assert handed == [[b"DBSIZE"], [b"SCAN", b"0"]]


def test_a_client_that_has_closed_its_half_gets_its_listing(tmp_path) -> None:
    with ticking(tmp_path) as host, host.connect() as peer:
        node, waiting = Leased(host), []
        host.scatter = lambda client, args: waiting.append(client.id)
        node.follow(1)
        peer.send(request("DBSIZE"))
        peer.sock.shutdown(socket.SHUT_WR)
        node.tick(lambda: waiting)
        assert node.frontend.reply(waiting[0], b":7\r\n")
        assert peer.reply() == b":7\r\n"


@pytest.mark.parametrize(("lag", "answered_at"), [(0.1, 0.1), (60.0, CATCH_UP_SECONDS)])
def test_a_listing_waits_for_the_log_but_not_for_long(lag: float, answered_at: float) -> None:
    replies = []

    async def positions():
        return {1: 5}

    async def reach(wanted):
        assert wanted == {1: 5}
        await trio.sleep(lag)

    async def run_here(text, *_, flags):
        return text

    async def main():
        listings = Listings(
            SimpleNamespace(run_here=run_here), SimpleNamespace(reach=reach), positions,
            lambda number, reply: replies.append((number, reply, trio.current_time())),
        )  # fmt: skip
        for number in (1, 2):
            listings(SimpleNamespace(id=number, protocol=2, database=0), [b"DBSIZE"])
        with trio.move_on_after(100):
            await listings.run()

    trio.run(main, clock=trio.testing.MockClock(autojump_threshold=0))
    assert replies == [(number, request("DBSIZE"), answered_at) for number in (1, 2)]
