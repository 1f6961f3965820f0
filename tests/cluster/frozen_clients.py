"""Clients that ask for large replies and never read them."""

import socket
from contextlib import ExitStack, contextmanager, suppress

from tests.cluster.processes import HOST


@contextmanager
def frozen_clients(ports, count, data):
    """Keep `count` connections to each port open during the block, each of which has sent `data`."""
    with ExitStack() as stack:
        for port in ports:
            for _ in range(count):
                # The node may be down, or close a client at once.
                with suppress(ConnectionError):
                    stack.enter_context(socket.create_connection((HOST, port))).sendall(data)
        yield
