"""The link on which Redis sends a replica its snapshot and then its commands (PSYNC)."""

import math
import os
import re
import socket
import struct
import tempfile
import threading
import time
from collections import deque
from collections.abc import Callable
from contextlib import AbstractContextManager, suppress
from typing import IO, BinaryIO, Final

from everwrite.client.replies import ErrorReply
from everwrite.errors import ConnectionLostError, EverwriteError, ProtocolError, ServerError, StorageError
from everwrite.server.tools.transfer.connection import SILENCE_SECONDS, Connection, Endpoint, is_transient, pack

__all__ = ["PsyncRefused", "ReplicaLink"]

_RECEIVE_BYTES: Final = 1 << 18
_LINE_BYTES_MAX: Final = 1 << 16
_POLL_SECONDS: Final = 0.05
_ACK_SECONDS: Final = 0.5
_SEGMENT_BYTES: Final = 32 << 20
# A chunk in the spool: when it was received (Unix milliseconds), and its size.
_CHUNK: Final = struct.Struct("<qI")
# Each may be refused. Without a version, Valkey assumes a replica that cannot load the TTLs of fields.
_GREETING: Final = [(b"REPLCONF", b"capa", b"eof", b"capa", b"psync2"), (b"REPLCONF", b"version", b"9.0.0")]


class PsyncRefused(ServerError):
    """The source does not serve replicas, or not this user."""


class _Spool:
    """A queue of chunks in temporary files, for one writing and one reading thread."""

    def __init__(self) -> None:
        self._changed = threading.Condition()
        self._segments: deque[IO[bytes]] = deque()
        self._written = self._read = self._chunks = 0

    def put(self, data: bytes) -> None:
        with self._changed:
            if not self._segments or self._written >= _SEGMENT_BYTES:
                self._segments.append(tempfile.TemporaryFile())  # noqa: SIM115
                self._written = 0
            self._written += self._segments[-1].write(_CHUNK.pack(int(time.time() * 1000), len(data)) + data)
            self._segments[-1].flush()
            self._chunks += 1
            self._changed.notify()

    def get(self, seconds: float) -> tuple[int, bytes] | None:
        with self._changed:
            if not self._changed.wait_for(lambda: self._chunks, seconds):
                return None
            if self._read >= _SEGMENT_BYTES:
                self._segments.popleft().close()
                self._read = 0
            file = self._segments[0].fileno()
            received_ms, size = _CHUNK.unpack(os.pread(file, _CHUNK.size, self._read))
            data = os.pread(file, size, self._read + _CHUNK.size)
            self._read += _CHUNK.size + size
            self._chunks -= 1
            return received_ms, data

    def close(self) -> None:
        while self._segments:
            with suppress(OSError):
                self._segments.pop().close()


class ReplicaLink(AbstractContextManager["ReplicaLink"]):
    """Call `request`; `download` unless the source continues; then `start` and `next_chunk`.

    A thread spools the commands to disk as they arrive, because Redis drops a replica whose buffer grows. It
    reconnects by itself, and acknowledges the offset `applied`, which the caller sets.
    """

    def __init__(self, endpoint: Endpoint, notify: Callable[[str], None], *, may_be_valkey: bool = True) -> None:
        self._greeting = _GREETING[: 1 + may_be_valkey]
        self.replication_id = ""
        self.received = self.applied = 0
        # When the source was last heard, in Unix seconds, while the link is down; otherwise None.
        self.down_since: float | None = None
        self._connection = Connection(endpoint, notify)
        self._socket: socket.socket | None = None
        self._buffer = b""
        self._spool = _Spool()
        self._closing = threading.Event()
        self._thread = threading.Thread(target=self._run, name="replica link", daemon=True)
        self._error: EverwriteError | None = None

    def __exit__(self, *error: object) -> None:
        self.close()

    def close(self) -> None:
        """Detach from the source."""
        self._closing.set()
        if self._thread.is_alive():
            self._thread.join(1)
        if not self._thread.is_alive():
            self._disconnect()
            self._spool.close()

    def _disconnect(self) -> None:
        self._connection.close()
        if self._socket is not None:
            self._socket.close()
        self._socket, self._buffer = None, b""

    def _receive(self) -> bytes:
        assert self._socket is not None
        data, self._buffer = self._buffer or self._socket.recv(_RECEIVE_BYTES), b""
        if not data:
            raise ConnectionResetError("the server closed the connection")
        return data

    def _line(self) -> bytes:
        """The next line. The source sends line feeds while it prepares a snapshot."""
        data = b""
        while b"\r\n" not in data and len(data) < _LINE_BYTES_MAX:
            data = (data + self._receive()).lstrip(b"\n")
        line, _, self._buffer = data.partition(b"\r\n")
        return line

    def _lost(self, error: OSError) -> ConnectionLostError:
        self._disconnect()
        return ConnectionLostError(f"{self._connection.endpoint}: {error.strerror or error}")

    def request(self, replication_id: str = "", offset: int = 0) -> bool:
        """Ask for the commands behind `offset`. Returns whether they follow; if not, a snapshot does.

        Raises PsyncRefused, and ConnectionLostError if a later attempt may succeed.
        """
        self._disconnect()
        endpoint = self._connection.endpoint
        self._connection.send(b"".join(map(pack, self._greeting)))
        self._connection.receive(len(self._greeting))
        self._socket = self._connection.detach()
        try:
            self._socket.settimeout(SILENCE_SECONDS)
            position = (replication_id.encode(), b"%d" % (offset + 1)) if replication_id else (b"?", b"-1")
            self._socket.sendall(pack((b"PSYNC", *position)))
            line = self._line().decode(errors="replace")
        except OSError as error:
            raise self._lost(error) from None
        if found := re.fullmatch(r"\+FULLRESYNC (\w+) (\d+).*", line):
            self.replication_id, self.received = found[1], int(found[2])
            return False
        if found := re.fullmatch(r"\+CONTINUE ?(\w*)", line):
            self.replication_id, self.received = found[1] or replication_id, offset
            return True
        self._disconnect()
        if is_transient(ErrorReply(line[1:])):
            raise ConnectionLostError(f"{endpoint}: {line[1:]}")
        raise PsyncRefused(f"{endpoint} refuses PSYNC ({line[1:200]})")

    def download(self, file: BinaryIO) -> None:
        """Write the snapshot to `file`. Raises ConnectionLostError, and OSError if the file cannot be written."""
        try:
            line = self._line()
        except OSError as error:
            raise self._lost(error) from None
        found = re.fullmatch(rb"\$(?:(\d+)|EOF:(.{40}))", line)
        if found is None:
            raise ProtocolError(f"{self._connection.endpoint} sends no snapshot, but {line[:200]!r}")
        left, mark, data = int(found[1] or 0), found[2], b""
        while left or mark:
            try:
                data += self._receive()
            except OSError as error:
                raise self._lost(error) from None
            if not mark:
                size = min(left, len(data))
                left -= size
            elif (size := data.find(mark)) >= 0:
                data, mark = data[:size] + data[size + len(mark) :], None
            else:
                size = max(len(data) - len(mark), 0)
            file.write(data[:size])
            data = data[size:]
        self._buffer = data

    def start(self) -> None:
        """Begin to receive commands."""
        self.applied = self.received
        self._thread.start()

    def next_chunk(self, seconds: float) -> tuple[int, bytes] | None:
        """The next bytes of the commands and when they were received (Unix ms); None if none come in time.

        Once all are taken, raises the error that has ended the link.
        """
        chunk = self._spool.get(seconds)
        if chunk is None:
            self.check()
        return chunk

    def check(self) -> None:
        """Raise the error that has ended the link, if any."""
        if self._error is not None:
            raise self._error

    def _run(self) -> None:
        self._connection.patience_seconds = math.inf
        try:
            while not self._closing.is_set():
                try:
                    self._stream()
                except ConnectionLostError as error:
                    self._reconnect(error)
        except EverwriteError as error:
            self._error = error
        except OSError as error:
            self._error = StorageError(f"cannot spool the source's commands to {tempfile.gettempdir()}: {error}")

    def _stream(self) -> None:
        assert self._socket is not None
        self._socket.settimeout(_POLL_SECONDS)
        heard, acknowledged, acknowledged_at = time.monotonic(), -1, 0.0
        while not self._closing.is_set():
            now = time.monotonic()
            try:
                if self.applied != acknowledged or now - acknowledged_at > _ACK_SECONDS:
                    acknowledged, acknowledged_at = self.applied, now
                    self._socket.sendall(pack((b"REPLCONF", b"ACK", b"%d" % acknowledged)))
                data = self._receive()
            except OSError as error:
                if isinstance(error, TimeoutError) and now - heard < SILENCE_SECONDS:
                    continue
                self.down_since = time.time() - (now - heard)
                raise self._lost(error) from None
            heard = now
            self.received += len(data)
            self._spool.put(data)
            if len(data) < _LINE_BYTES_MAX // 8:
                time.sleep(0.002)  # fewer, larger chunks

    def _reconnect(self, error: ConnectionLostError) -> None:
        self._connection.failure = str(error)
        replication_id, offset = self.replication_id, self.received
        for _ in self._connection.attempts():
            if self._closing.is_set():
                return
            with suppress(ConnectionLostError):
                continues = self.request(replication_id, offset)
                break
        if not continues:
            self.replication_id, self.received = replication_id, offset
            self._disconnect()
            raise ServerError(
                f"{self._connection.endpoint} no longer has the commands behind offset {offset}: raise its "
                "repl-backlog-size, and start over with --flush"
            )
        self.down_since = None
