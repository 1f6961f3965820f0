"""Commands that come to their turn later than their clients wait for them."""

from __future__ import annotations

import socket
import time
from pathlib import Path

from everwrite.server.requests.connections.client import Client
from everwrite.server.requests.reactor.frontend import Frontend
from tests.support import eventually
from tests.support.serving import Peer, request, ticking


def test_what_its_client_no_longer_waits_for_is_not_done(tmp_path: Path) -> None:
    with ticking(tmp_path) as host, host.connect() as peer, host.connect() as patient:

        def serve(commands: int) -> None:
            eventually(lambda: (host.frontend.tick(), host.frontend.statistics()["commands_processed"])[1] >= commands)

        peer.send(request("EW.DEADLINE", 20, "EACH"))
        serve(1)
        assert peer.reply() == b"+OK\r\n"
        peer.send(request("SET", "k", "v") + request("PING") + request("EW.CAS", "k", "a", "b"))
        patient.send(request("SET", "other", "v"))
        time.sleep(0.05)
        serve(5)
        assert peer.reply().startswith(b"-OVERLOADED ")
        assert peer.reply() == b"+PONG\r\n"
        assert peer.reply().startswith(b"-OVERLOADED ")
        assert patient.reply() == b"+OK\r\n"
        assert b"k" not in host.store
        assert host.frontend.statistics()["commands_overdue"] == 2
        peer.send(request("EW.DEADLINE", 0, "EACH") + request("EW.DEADLINE", 0) + request("EW.DEADLINE", 5, "ALL"))
        serve(8)
        assert peer.reply() == b"+OK\r\n"
        assert peer.reply().startswith(b"-ERR deadline out of range")
        assert peer.reply().startswith(b"-ERR syntax error")
        peer.send(request("SET", "k", "v"))
        time.sleep(0.05)
        serve(9)
        assert peer.reply() == b"+OK\r\n"


def test_how_long_a_command_waits_for_other_nodes_is_what_its_client_said(tmp_path: Path) -> None:
    def handler(client: Client, _args: list[bytes]) -> bytes:
        return b"+%d\r\n" % round(client.take_patience(2.0) * 1000)

    with ticking(tmp_path) as host:
        frontend = Frontend(host.store, handler)
        listener = socket.create_server(("127.0.0.1", 0))
        port = listener.getsockname()[1]
        frontend.add_listener(listener)
        with Peer(port) as peer:
            for before, waits in [
                ((), 2000),
                ((300,), 300),
                ((), 2000),
                ((700, "EACH"), 700),
                ((), 700),
                ((9000,), 9000),
                ((), 700),
                ((9000, "EACH"), 2000),  # its client may wait for longer than any command does
            ]:
                done = frontend.statistics()["commands_processed"]
                peer.send((request("EW.DEADLINE", *before) if before else b"") + request("INFO"))
                wanted = done + 1 + bool(before)
                eventually(
                    lambda least=wanted: (
                        frontend.tick() is not None and frontend.statistics()["commands_processed"] >= least
                    )
                )
                assert not before or peer.reply() == b"+OK\r\n"
                assert peer.reply() == b"+%d\r\n" % waits
        frontend.close_all()
