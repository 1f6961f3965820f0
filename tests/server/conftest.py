"""Fixtures of the server's tests."""

from __future__ import annotations

import socket
import sys
from collections.abc import Iterator

import pytest

from tests.support import eventually

SO_TIMESTAMPNS = 35


@pytest.fixture(scope="session", autouse=True)
def receive_timestamps() -> Iterator[None]:
    """Keep the kernel stamping received packets, for the tests of how long a request has waited.

    Linux turns stamping on from a work queue, some time after the first socket of the machine asks for it. TCP data
    that arrives before then has no timestamp.
    """
    with (
        socket.create_server(("127.0.0.1", 0)) as listener,
        socket.create_connection(listener.getsockname()) as sender,
        listener.accept()[0] as receiver,
    ):
        if sys.platform == "linux":
            receiver.setsockopt(socket.SOL_SOCKET, SO_TIMESTAMPNS, 1)
            eventually(lambda: sender.send(b"x") and receiver.recvmsg(1, 128)[1])
        yield
