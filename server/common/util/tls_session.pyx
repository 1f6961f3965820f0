"""Sans-I/O TLS for the Redis port, the HTTP port and the links between nodes.

It uses Python's `ssl` over memory BIOs, so that building needs no OpenSSL headers.
"""

cimport cython
from cpython.pyport cimport PY_SSIZE_T_MAX

import ssl

__all__ = ["TlsSession"]


@cython.final
cdef class TlsSession:
    """Encrypts and decrypts one connection. The caller passes in what it receives, and sends `output`."""

    def __init__(self, context, *, bint server_side):
        self._incoming, self._outgoing = ssl.MemoryBIO(), ssl.MemoryBIO()
        self._tls = context.wrap_bio(self._incoming, self._outgoing, server_side=server_side)
        # `SSLObject` only wraps these methods, in Python frames that add a tenth to the cost of a short message.
        self._read, self._write = self._tls._sslobj.read, self._tls._sslobj.write
        self._put_input, self._take_output = self._incoming.write, self._outgoing.read

    def getpeercert(self):
        """The peer's verified certificate; see `ssl.SSLObject.getpeercert`."""
        return self._tls.getpeercert()

    cdef feed(self, data):
        """Take ciphertext from the socket. Empty `data` is the end of the stream."""
        if data:
            self.undecrypted, self._fed = True, self._put_input(data)
        else:
            self.ended = True
            self._incoming.write_eof()

    cdef handshake(self):
        """Advance the handshake as far as the input allows. After a failure, `output` has the alert for the peer."""
        try:
            self._tls.do_handshake()
            self.established = True
        except ssl.SSLWantReadError:
            pass
        except ssl.SSLError as error:
            self.ended, self.error = True, error

    cdef bytes read(self, Py_ssize_t size):
        """Up to `size` bytes of plaintext; empty if there is none now."""
        cdef list pieces = []
        cdef bytes piece
        # The library allocates what is asked for, and most messages are short.
        cdef Py_ssize_t asked = min(size, self._fed, <Py_ssize_t>RECORD_BYTES)
        # A read without input would cost an exception.
        while self.undecrypted and size:
            try:
                piece = self._read(asked)
            except ssl.SSLWantReadError:
                self.undecrypted = False
                break
            except (ssl.SSLZeroReturnError, ssl.SSLEOFError):
                piece = b""
            except ssl.SSLError as error:
                piece, self.error = b"", error
            if not piece:
                self.ended, self.undecrypted = True, False
                break
            pieces.append(piece)
            size -= len(piece)
            self.undecrypted = self._incoming.pending or (len(piece) == asked and self._tls.pending())
            asked = min(size, <Py_ssize_t>RECORD_BYTES)
        return pieces[0] if len(pieces) == 1 else b"".join(pieces)

    cpdef bytes decrypt(self, data):
        """All plaintext that `data` from the socket completes. Runs the handshake first."""
        if self.ended:
            return b""
        self.feed(data)
        if not self.established:
            self.handshake()
        return self.read(PY_SSIZE_T_MAX) if self.established else b""

    cpdef write(self, data):
        """Encrypt `data` for `output`. Raises `ssl.SSLError` after TLS has failed."""
        self._write(data)

    def encrypt(self, data):
        """`write`, then `output`."""
        self.write(data)
        return self.output()

    cpdef bytes output(self):
        """Take the ciphertext that waits to be sent: records, handshake messages and alerts."""
        return self._take_output()

    cdef Py_ssize_t output_bytes(self) except -1:
        return self._outgoing.pending

    cpdef close(self):
        """Add the close_notify alert to `output`, without waiting for the peer's."""
        if self.established:
            try:
                self._tls.unwrap()
            except ssl.SSLError:
                pass
