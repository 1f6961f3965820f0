"""Decrypts the traffic between regions with the certificates that the run has issued, and keeps what each one gets."""

import ssl
import threading
from collections import defaultdict
from contextlib import suppress

from everwrite.server.common.settings import certs
from tests.support.markers import Frames


class _End:
    """The proxy's TLS session with one node."""

    def __init__(self, connection, context, *, server_side):
        self.incoming, self.outgoing, self.frames = ssl.MemoryBIO(), ssl.MemoryBIO(), Frames()
        self.tls = context.wrap_bio(self.incoming, self.outgoing, server_side=server_side)
        while True:
            with suppress(ssl.SSLWantReadError):
                self.tls.do_handshake()
                break
            connection.sendall(self.outgoing.read())
            if not (data := connection.recv(1 << 15)):
                raise ConnectionError("the node has closed the connection")
            self.incoming.write(data)
        connection.sendall(self.outgoing.read())


class Recorder:
    def __init__(self, only=None):
        self._only = only  # the region to whose connections the recording is limited
        self.received = defaultdict(list)  # messages, by region

    def take(self, region):
        """The messages that a region has received since the last call."""
        return self.received.pop(region, [])

    def attach(self, near, far, dialler, target):
        """Shake hands with both nodes. Returns, for each sender, a function that records and re-encrypts its bytes."""
        if dialler.region == target.region or self._only not in (None, dialler.region, target.region):
            return None  # nothing enters a region this way, and decrypting would slow every commit
        ends = {
            dialler: _End(near, certs.server_context(target.certs), server_side=True),
            target: _End(far, certs.client_context(dialler.certs), server_side=False),
        }
        lock = threading.Lock()

        def pass_on(sender, receiver, data):
            with lock:
                ends[sender].incoming.write(data)
                with suppress(ssl.SSLWantReadError, ssl.SSLZeroReturnError):
                    while plain := ends[sender].tls.read(1 << 16):
                        self.received[receiver.region].extend(ends[sender].frames.feed(plain))
                        ends[receiver].tls.write(plain)
                return ends[receiver].outgoing.read()

        return pass_on
