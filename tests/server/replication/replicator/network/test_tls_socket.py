"""TLS whose sends don't wait, against the standard library's own TLS over loopback."""

from __future__ import annotations

import os
import socket
import ssl
import threading
from collections.abc import Awaitable, Callable
from contextlib import closing
from typing import Any

import pytest
import trio
import trio.testing
import trustme

from everwrite.server.replication.replicator.network.tls_socket import TlsSocket

Use = Callable[[TlsSocket], Awaitable[None]]
# Far more than the buffers of two sockets hold.
LARGE = 8 << 20


class Other:
    """The other end, blocking and in a thread."""

    def __init__(self, act: Callable[[ssl.SSLSocket], Any], *, trusted: bool = True) -> None:
        authority = trustme.CA()
        self.context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
        self.context.check_hostname = False
        (authority if trusted else trustme.CA()).configure_trust(self.context)
        self._server = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
        authority.issue_cert("localhost").configure_cert(self._server)
        self._act = act
        self._listener = socket.create_server(("127.0.0.1", 0))
        self.address = self._listener.getsockname()
        self.result: Any = None
        self.error: Exception | None = None
        self._thread = threading.Thread(target=self._serve)

    def _serve(self) -> None:
        accepted, _ = self._listener.accept()
        accepted.settimeout(30)
        try:
            with self._server.wrap_socket(accepted, server_side=True) as tls:
                self.result = self._act(tls)
        except (ssl.SSLError, OSError) as error:
            self.error = error

    def meet(self, use: Use) -> None:
        """Connect, and use the connection."""

        async def main() -> None:
            with trio.fail_after(30):
                stream = await trio.open_tcp_stream(*self.address)
                with closing(TlsSocket(stream, self.context)) as tls:
                    await use(tls)

        self._thread.start()
        try:
            trio.run(main)
        finally:
            self._thread.join()
            self._listener.close()


async def read_all(tls: TlsSocket) -> bytes:
    received = bytearray()
    while True:
        data = tls.read_now(1 << 20)
        if data is None:
            await tls.readable()
        elif data:
            received += data
        else:
            return bytes(received)


async def write_on(tls: TlsSocket) -> None:
    while True:
        tls.write(b"x" * (1 << 20))
        await tls.flush()


def take(tls: ssl.SSLSocket, size: int) -> bytes:
    received = bytearray()
    while len(received) < size and (data := tls.recv(1 << 16)):
        received += data
    return bytes(received)


@pytest.fixture(params=["small", "large"])
def payload(request: pytest.FixtureRequest) -> bytes:
    return b"hello" if request.param == "small" else bytes(range(256)) * (LARGE >> 8)


def test_what_is_written_arrives_in_order(payload: bytes) -> None:
    other = Other(lambda tls: take(tls, len(payload) + 3))

    async def use(tls: TlsSocket) -> None:
        await tls.handshake()
        tls.write(payload)
        assert not tls.waiting or len(payload) == LARGE  # a few bytes leave at once
        tls.write(b"end")
        await tls.flush()
        assert not tls.waiting
        # A close with something unread would be a reset, which takes from the other side what it hasn't read.
        assert await read_all(tls) == b""
        await tls.aclose()

    other.meet(use)
    assert other.result == payload + b"end"


def test_what_is_sent_is_read_up_to_the_end(payload: bytes) -> None:
    other = Other(lambda tls: tls.sendall(payload))

    async def use(tls: TlsSocket) -> None:
        await tls.handshake()
        assert await read_all(tls) == payload
        assert tls.buffered
        assert tls.read_now(10) == b""

    other.meet(use)
    assert other.error is None


def test_reads_give_no_more_than_asked_for() -> None:
    other = Other(lambda tls: tls.sendall(b"0123456789"))

    async def use(tls: TlsSocket) -> None:
        await tls.handshake()
        received = b""
        while (data := tls.read_now(4)) != b"":
            if data is None:
                await tls.readable()
            else:
                assert len(data) <= 4
                received += data
        assert received == b"0123456789"

    other.meet(use)


@pytest.mark.parametrize("rest", [1, 2, 5000])
def test_a_record_whose_end_comes_late_is_read_whole(rest: int) -> None:
    payload, arrived = bytes(range(256)) * 40, threading.Event()

    def send(tls: ssl.SSLSocket) -> None:
        # The record goes to a socket pair in the connection's place, so that it can be passed on in two parts.
        near, far = socket.socketpair()
        with near, far, socket.socket(fileno=os.dup(tls.fileno())) as connection:
            os.dup2(near.fileno(), tls.fileno())
            tls.sendall(payload)
            os.dup2(connection.fileno(), tls.fileno())
            record = far.recv(1 << 16)
            connection.sendall(record[:-rest])
            sent.set()
            arrived.wait(30)
            connection.sendall(record[-rest:])
            take(tls, 1)

    sent, other = threading.Event(), Other(send)

    async def use(tls: TlsSocket) -> None:
        await tls.handshake()
        await trio.to_thread.run_sync(sent.wait, 30)
        assert tls.read_now(1 << 20) is None
        arrived.set()
        while (data := tls.read_now(1 << 20)) is None:
            await tls.readable()
        assert data == payload
        tls.write(b"x")

    other.meet(use)
    assert other.error is None


def test_a_certificate_of_another_authority_is_refused_and_the_other_side_told() -> None:
    other = Other(lambda tls: tls.recv(1), trusted=False)

    async def use(tls: TlsSocket) -> None:
        with pytest.raises(ssl.SSLCertVerificationError):
            await tls.handshake()

    other.meet(use)
    assert isinstance(other.error, ssl.SSLError)
    assert "UNKNOWN_CA" in str(other.error)


def test_who_waits_learns_that_it_was_closed() -> None:
    other = Other(lambda tls: tls.recv(1))

    async def use(tls: TlsSocket) -> None:
        await tls.handshake()
        async with trio.open_nursery() as nursery:

            async def wait() -> None:
                # Not just `readable`: the other side's session tickets come some time after the handshake.
                with pytest.raises(trio.ClosedResourceError):
                    await read_all(tls)

            nursery.start_soon(wait)
            await trio.testing.wait_all_tasks_blocked()
            tls.close()
            tls.close()

    other.meet(use)


def test_a_closed_connection_says_so() -> None:
    other = Other(lambda tls: tls.recv(1))

    async def use(tls: TlsSocket) -> None:
        await tls.handshake()
        tls.close()
        with pytest.raises(trio.ClosedResourceError):
            tls.read_now(1)
        with pytest.raises(trio.ClosedResourceError):
            await tls.readable()
        with pytest.raises(trio.ClosedResourceError):
            tls.write(b"x")

    other.meet(use)


def test_a_connection_that_is_reset_raises() -> None:
    other = Other(lambda tls: take(tls, 1))

    async def use(tls: TlsSocket) -> None:
        await tls.handshake()
        with pytest.raises((OSError, ssl.SSLError)):
            await write_on(tls)

    other.meet(use)


def test_what_the_other_side_has_not_taken_is_told() -> None:
    go_on = threading.Event()

    def read_late(tls: ssl.SSLSocket) -> bytes:
        go_on.wait(30)
        return take(tls, LARGE)

    other = Other(read_late)

    async def use(tls: TlsSocket) -> None:
        await tls.handshake()
        tls.write(bytes(LARGE))
        untaken = tls.untaken
        assert 0 < untaken <= LARGE * 1.01
        go_on.set()
        await tls.flush()
        assert tls.untaken < untaken

    other.meet(use)
