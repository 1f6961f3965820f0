"""The server side of TLS on one HTTP connection. Sans-I/O, so that the fast path needs no task for it."""

from __future__ import annotations

import ssl
from contextlib import suppress
from typing import Final

__all__ = ["TlsLayer"]

RECORD_BYTES: Final = 16 << 10


class TlsLayer:
    """Encrypts and decrypts. `established`: the handshake is over. `ended`: the client has closed, or TLS failed."""

    def __init__(self, context: ssl.SSLContext) -> None:
        self.established = False
        self.ended = False
        self._incoming, self._outgoing = ssl.MemoryBIO(), ssl.MemoryBIO()
        self._session = context.wrap_bio(self._incoming, self._outgoing, server_side=True)

    @property
    def certified(self) -> bool:
        """Whether the client has shown a verified certificate."""
        return self.established and bool(self._session.getpeercert())

    def decrypt(self, data: bytes) -> bytes:
        """The plaintext that these bytes from the socket complete. During the handshake, `output` has to be sent."""
        pieces = []
        self._incoming.write(data)
        try:
            if not self.established:
                self._session.do_handshake()
                self.established = True
            while not self.ended and (self._incoming.pending or self._session.pending()):
                pieces.append(self._session.read(RECORD_BYTES))
                self.ended = not pieces[-1]
        except ssl.SSLWantReadError:
            pass
        except ssl.SSLError:
            self.ended = True
        return b"".join(pieces)

    def encrypt(self, data: bytes | memoryview) -> bytes:
        """The bytes to send for this plaintext. Raises `ssl.SSLError` after TLS has failed."""
        self._session.write(data)
        return self._outgoing.read()

    def output(self) -> bytes:
        """Handshake messages and alerts that wait to be sent."""
        return self._outgoing.read()

    def close(self) -> bytes:
        """The close_notify alert."""
        with suppress(ssl.SSLError):  # the client's own alert is not waited for
            self._session.unwrap()
        return self._outgoing.read()
