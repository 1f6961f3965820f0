"""A TLS connection that sends without waiting: what the socket takes at once goes out within the call.

A quorum is a matter of a few short messages back and forth. A stream whose every send is a task's turn costs a turn of
the loop for each of them; here the bytes have left before the caller goes on, and only what the socket doesn't take
is waited for.
"""

cimport cython
from cpython.buffer cimport PyBUF_READ
from cpython.bytes cimport PyBytes_AS_STRING
from cpython.memoryview cimport PyMemoryView_FromMemory
from libc.errno cimport EAGAIN, EINTR, errno

import fcntl
import os
import socket
import struct
import termios

import trio

__all__ = ["TlsSocket"]


cdef extern from "<sys/socket.h>" nogil:
    ssize_t send(int descriptor, const void* data, size_t size, int flags)
    ssize_t recv(int descriptor, void* data, size_t size, int flags)
    int MSG_NOSIGNAL, MSG_DONTWAIT

cdef enum:
    RECEIVE_BYTES = 64 << 10
    COPIED_BYTES = 4 << 10              # copying so much costs less than a memoryview

cdef object _COUNT = struct.Struct("i")
# Shared by all connections, and only used under the GIL.
cdef char _ciphertext[RECEIVE_BYTES]


cdef _raise_unless_busy(int error):
    if error != EAGAIN and error != EINTR:
        raise OSError(error, os.strerror(error))


@cython.final
cdef class TlsSocket:
    """TLS over a connected TCP stream, which it takes over; every method that isn't async returns at once.

    One task may wait to read and another to send. What fails raises `OSError` or `ssl.SSLError`; and
    `trio.ClosedResourceError` where the socket was closed, before or meanwhile.
    """

    def __init__(self, stream, context, *, bint server_side=False):
        self.socket = socket.socket(fileno=stream.socket.detach())
        self.descriptor = self.socket.fileno()
        self._tls = TlsSession(context, server_side=server_side)
        self._unsent = b""

    def getpeercert(self):
        """The other side's verified certificate; see `ssl.SSLObject.getpeercert`."""
        return self._tls.getpeercert()

    def getpeername(self):
        """The other side's address."""
        return self.socket.getpeername()

    async def handshake(self):
        """Agree on keys, and verify the other side's certificate."""
        while True:
            self._tls.handshake()
            if self._tls.error is not None:
                self._send()  # the alert that tells the peer why
                raise self._tls.error
            await self.flush()
            if self._tls.established:
                return
            await self.readable()
            self._receive()
            if self._tls.ended:
                raise ConnectionResetError("the peer has closed the connection within the TLS handshake")

    # -- sending ----------------------------------------------------------------------------------

    @property
    def untaken(self):
        """How many bytes wait for the socket, or in it until the other side confirms them, where the system tells."""
        waiting = len(self._unsent) - self._sent + self._tls.output_bytes()
        self._check_open()
        try:
            return waiting + int(_COUNT.unpack(fcntl.ioctl(self.socket, termios.TIOCOUTQ, bytes(_COUNT.size)))[0])
        except OSError:
            return waiting

    def write(self, data):
        """Send as much as the socket takes now, and keep the rest for `flush`."""
        self._tls.write(data)
        self._send()

    def encrypt(self, data):
        """The next TLS record, with `data`. The caller sends it, so `write` cannot be used any more."""
        return self._tls.encrypt(data)

    async def flush(self):
        """Send all that waits."""
        self._send()
        while self.waiting:
            await trio.lowlevel.wait_writable(self.socket)
            self._send()

    cdef _check_open(self):
        # Who was woken by bytes finds the socket closed when another task closes it before its turn comes.
        if self.descriptor < 0:
            raise trio.ClosedResourceError("this side has closed the connection")

    cdef _send(self):
        cdef ssize_t count
        if not self.waiting:
            self._unsent, self._sent = self._tls.output(), 0
        while self._sent < len(self._unsent):
            self._check_open()
            count = send(
                self.descriptor, PyBytes_AS_STRING(self._unsent) + self._sent, len(self._unsent) - self._sent,
                MSG_NOSIGNAL | MSG_DONTWAIT,
            )
            if count < 0:
                self.waiting = True
                return _raise_unless_busy(errno)
            self._sent += count
            if self.waiting and self._sent == len(self._unsent):
                self._unsent, self._sent = self._tls.output(), 0
        self._unsent, self._sent, self.waiting = b"", 0, False

    # -- receiving --------------------------------------------------------------------------------

    @property
    def buffered(self):
        """Whether `read_now` may have something at once."""
        return self.has_buffered()

    async def readable(self):
        """Wait until the socket has something to read."""
        self._check_open()
        await trio.lowlevel.wait_readable(self.socket)

    cpdef read_now(self, Py_ssize_t size):
        """Up to `size` bytes; None while there are none, and b"" after the end."""
        while True:
            if self._tls.undecrypted and (data := self._tls.read(size)):
                return data
            if self._tls.error is not None:
                raise self._tls.error
            if self._tls.ended:
                return b""
            if not self._receive():
                return None

    cdef bint _receive(self, bint discard=False) except -1:
        """Take bytes from the socket; whether there were any, or the end."""
        self._check_open()
        cdef ssize_t count = recv(self.descriptor, _ciphertext, RECEIVE_BYTES, MSG_DONTWAIT)
        self._more = count == RECEIVE_BYTES
        if count < 0:
            _raise_unless_busy(errno)
            return False
        if count and discard:
            return True
        if count <= COPIED_BYTES:
            self._tls.feed(_ciphertext[:count])
        else:
            self._tls.feed(PyMemoryView_FromMemory(_ciphertext, count, PyBUF_READ))
        return True

    # -- ending -----------------------------------------------------------------------------------

    async def aclose(self):
        """Send what waits and the end of the stream, then close. Closes, too, when that fails or is cancelled."""
        try:
            self._tls.close()
            await self.flush()
            # What is unread at the close makes it a reset, and the other side may lose what was sent last.
            while not self._tls.ended and self._receive(discard=True):
                pass
        finally:
            self.close()

    def close(self):
        """Close at once. Idempotent."""
        if self.descriptor >= 0:
            self.descriptor = -1
            trio.lowlevel.notify_closing(self.socket)
            self.socket.close()
