"""CLIENT REPLY, CLIENT PAUSE, the idle timeout, and the Unix socket."""

from __future__ import annotations

import socket
import stat
import time
from collections.abc import Iterator
from pathlib import Path

import pytest

from everwrite.errors import PortInUseError, StorageError
from everwrite.server.common.process.ports import listen_unix
from tests.support import eventually
from tests.support.differential import Both, decode
from tests.support.doubles.leased import Leased
from tests.support.doubles.leveled import silent
from tests.support.serving import Peer, Serving, request, served, ticking

HOUR_MS = 3_600_000


def send(peer: Peer, commands: str) -> None:
    peer.send(b"".join(request(*each.split()) for each in commands.split(" / ")))


def replies_to(peer: Peer, commands: str) -> list[object]:
    send(peer, f"{commands} / echo end")
    return list(iter(lambda: decode(peer.reply()), b"end"))


@pytest.fixture
def host(tmp_path: Path) -> Iterator[Serving]:
    with served(tmp_path, "always") as host:
        yield host


@pytest.fixture
def node(tmp_path: Path) -> Iterator[Leased]:
    with ticking(tmp_path) as host:
        yield Leased(host)


@pytest.mark.parametrize(
    "commands",
    [
        "incr n / client reply off / incr n / what / client id / client reply skip / incr n / client reply on / get n",
        "incr n / client reply skip / incr n / incr n / client reply skip / client reply skip / client id / get n",
        "client reply skip / multi / incr n / exec / multi / incr n / exec / client reply skip / blpop l 0.01 / get n",
        "client reply skip / client reply on / client reply what / client reply off / incr n / reset / get n",
    ],
)
def test_reply_modes_match_redis(both: Both, commands: str) -> None:
    assert replies_to(both.ours, commands) == replies_to(both.theirs, commands)


def test_held_replies_keep_their_mode_and_pushes_are_sent(host: Serving) -> None:
    with host.connect() as peer, host.connect() as other:
        commands = "incr n / client reply off / incr n / client reply on / client reply skip / incr n / incr n"
        assert replies_to(peer, commands) == [1, b"OK", 4]
        peer.ask("hello", 3)
        peer.ask("subscribe", "news")
        send(peer, "client reply off / incr n")
        eventually(lambda: other.ask("get", "n") == b"$1\r\n5\r\n")
        other.ask("publish", "news", "hi")
        assert decode(peer.reply()) == [b"message", b"news", b"hi"]


def test_a_follower_skips_one_reply_of_a_pipeline(node: Leased) -> None:
    node.follow(1)
    with node.host.connect() as peer:
        send(peer, "client reply skip / incr n / incr n / incr n")
        for replies in (b":1\r\n", b":2\r\n:3\r\n"):
            node.tick(lambda: node.sent)
            node.frontend.batches.forwarded(node.sent.pop().number, replies)
        node.tick(lambda: not silent(peer))
        assert [peer.reply(), peer.reply()] == [b":2\r\n", b":3\r\n"]


def test_pause_errors_match_redis(both: Both) -> None:
    both.run("client pause x / client pause -1 / client pause 1 some / client pause 0 write / client unpause / ping")


@pytest.mark.parametrize("write", ["set k 1", "publish c 1", "eval return 0", "exec"])
def test_a_write_pause_holds_writes_until_it_is_ended(host: Serving, write: str) -> None:
    with host.connect() as admin, host.connect() as peer:
        if write == "exec":
            send(peer, "multi / set k 1")
            assert [peer.reply(), peer.reply()] == [b"+OK\r\n", b"+QUEUED\r\n"]
        assert admin.ask("client", "pause", HOUR_MS, "write") == b"+OK\r\n"
        send(peer, f"{write} / echo next")
        for _ in range(3):
            assert admin.ask("exists", "k") == b":0\r\n"
        assert silent(peer)
        admin.ask("client", "unpause")
        assert not peer.reply().startswith(b"-")
        assert decode(peer.reply()) == b"next"


def test_a_write_pause_holds_a_compare_and_set(node: Leased) -> None:
    deferred = []
    node.host.deferred = lambda *command: deferred.append(command)
    node.frontend.client_control.pause_clients(True, False)
    with node.host.connect() as peer:
        send(peer, "ping / ew.cas k 1 2")
        node.tick(lambda: not silent(peer))
        node.tick()
        assert not deferred
        node.frontend.client_control.pause_clients(False, False)
        node.tick(lambda: deferred)


def test_a_pause_ends_by_itself(host: Serving) -> None:
    with host.connect() as peer:
        assert replies_to(peer, "client pause 20 / incr n") == [b"OK", 1]


@pytest.mark.slow
def test_a_pause_lets_handshakes_pass_and_is_no_overload(host: Serving) -> None:
    host.frontend.shedding.client_seconds = 0.3
    with host.connect() as peer:
        assert peer.ask("ping") == b"+PONG\r\n"
        host.call(host.frontend.client_control.pause_clients, True, True)
        assert peer.ask("hello", 2).startswith(b"*")
        assert peer.ask("client", "setname", "n") == b"+OK\r\n"
        assert peer.ask("auth", "none").startswith(b"-")
        send(peer, "incr n")
        eventually(lambda: any(client.buffer_bytes[0] for client in host.frontend.clients()))
        time.sleep(0.35)
        assert silent(peer)
        host.call(host.frontend.client_control.pause_clients, False, False)
        assert peer.reply() == b":1\r\n"


def test_a_paused_follower_forwards_reads_but_not_the_writes_behind_them(node: Leased) -> None:
    node.follow(1)
    node.frontend.client_control.pause_clients(True, False)
    with node.host.connect() as peer:
        send(peer, "get k / set k 1")
        node.tick(lambda: node.sent)
        assert node.sent[0].text == request("get", "k")
        node.frontend.batches.forwarded(node.sent.pop().number, b"$-1\r\n")
        node.tick()
        assert node.sent == []
        node.frontend.client_control.pause_clients(False, False)
        node.tick(lambda: node.sent)


def test_a_pause_outlasts_that_of_another_holder(node):
    node.follow(1)
    node.frontend.client_control.pause_clients(True, False, "settings")
    node.frontend.client_control.pause_clients(False, False)
    with node.host.connect() as peer:
        send(peer, "get k / set k 1")
        node.tick(lambda: node.sent)
        assert [each.text for each in node.sent] == [request("get", "k")]


def test_only_idle_clients_time_out(host: Serving) -> None:
    with host.connect() as idle, host.connect() as blocked, host.connect() as subscriber, host.connect() as monitor:
        assert idle.ask("config", "set", "timeout", 7) == b"+OK\r\n"
        assert decode(idle.ask("config", "get", "timeout")) == [b"timeout", b"7"]
        assert idle.ask("config", "set", "timeout", -1).startswith(b"-ERR CONFIG SET failed")
        subscriber.ask("subscribe", "news")
        send(blocked, "blpop l 0")
        eventually(lambda: b"blocked_clients:1" in idle.ask("info", "clients"))
        monitor.ask("monitor")
        idle_clients = host.control.idle_clients
        for now, seconds, left in ((0.0, 3600, 4), (1.0, 3600, 4), (60.0, 1e-9, 4), (61.0, 1e-9, 3)):
            idle_clients.seconds = seconds  # type: ignore[assignment]
            host.call(idle_clients.sweep, now)
            assert host.frontend.connected_clients == left
        assert idle.sock.recv(1) == b""


def test_client_list_names_the_command_that_was_sent(host: Serving) -> None:
    with host.connect() as peer, host.connect() as admin:
        for commands in ("watch k", "multi / incr k / exec", "multi / get k / exec", "move k 1"):
            send(peer, commands)
            for _ in commands.split(" / "):
                peer.reply()
            assert b" cmd=%s " % commands.split(" / ")[-1].split()[0].encode() in admin.ask("client", "list")


def test_a_unix_socket_serves_clients_and_replaces_only_a_dead_one(host: Serving, tmp_path: Path) -> None:
    path = tmp_path / "s"
    with socket.socket(socket.AF_UNIX) as crashed:
        crashed.bind(str(path))
    with listen_unix(path, "redis_socket") as listener, socket.socket(socket.AF_UNIX) as client:
        assert stat.S_IMODE(path.stat().st_mode) == 0o660
        with pytest.raises(PortInUseError, match="redis_socket"), listen_unix(path, "redis_socket"):
            pass
        host.call(host.frontend.add_listener, listener)
        client.connect(str(path))
        client.sendall(request("client", "info"))
        assert b" flags=U " in client.recv(4096)
        host.call(host.frontend.drain)
    assert not path.exists()
    path.write_text("data")
    with pytest.raises(StorageError, match="is no socket"), listen_unix(path, "redis_socket"):
        pass
    assert path.read_text() == "data"
