"""A temporary store in this process that runs Redis's data commands. Its clock stands still."""

import os
import select
import socket
import tempfile
import threading
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager
from pathlib import Path
from typing import TYPE_CHECKING, Final

from everwrite.api.database import Database
from everwrite.crdt.database_keys import DATABASES
from everwrite.errors import StorageError
from everwrite.server.requests.reactor.frontend import Frontend
from everwrite.server.tools.transfer.connection import Connection, Endpoint
from everwrite.types.hyperloglog.sketch_access import allow_redis_hash

if TYPE_CHECKING:
    from everwrite.server.requests.connections.client import Client

__all__ = ["scratch_server", "scratch_store"]

_NOW_MS: Final = 1000
_CACHE_BYTES: Final = 32 << 20


class _ScratchConnection(Connection):
    def __init__(self, path: str, notify: Callable[[str], None]) -> None:
        super().__init__(Endpoint("scratch store", 0), notify)
        self._path = path

    def _open_socket(self) -> socket.socket:
        self._socket = socket.socket(socket.AF_UNIX)
        self._socket.connect(self._path)
        return self._socket

    def attempts(self) -> Iterator[int]:
        """One attempt, since the commands of a log must not run twice."""
        yield 0
        raise StorageError(f"{self.failure}; temporary files are in {tempfile.gettempdir()}")


def _control(client: Client, args: list[bytes]) -> bytes:
    if args[0].upper() != b"SELECT":
        return b"-ERR the command is not supported\r\n"
    if int(args[1]) >= DATABASES:
        return b"-ERR DB index is out of range\r\n"
    client.database = int(args[1])
    return b"+OK\r\n"


def _serve(frontend: Frontend, stop: threading.Event) -> None:
    poll = select.poll()
    poll.register(frontend.fileno(), select.POLLIN)
    try:
        while not stop.is_set():
            poll.poll(20)
            frontend.serve()
    finally:
        frontend.close_all()


@contextmanager
def scratch_server(notify: Callable[[str], None]) -> Iterator[Connection]:
    """A connection to an empty store in which nothing expires."""
    with scratch_store(notify, _NOW_MS) as (_, connection):
        yield connection


@contextmanager
def scratch_store(notify: Callable[[str], None], now_ms: int) -> Iterator[tuple[Database, Connection]]:
    """An empty store whose clock stands at `now_ms`, and a connection to it. Its directory is deleted afterwards."""
    with ExitStack() as stack:
        directory = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="everwrite-")))
        store = Database(directory / "data", "os", now_ms=now_ms, block_cache_bytes=_CACHE_BYTES, mapped_reads=False)
        frontend = Frontend(stack.enter_context(store), _control)
        # Redis logs only the additions that raise one of its registers.
        allow_redis_hash(store, by_default=True)
        # The directory's own name may be too long for a socket address.
        stack.callback(os.close, descriptor := os.open(directory, os.O_RDONLY))
        listener, path = socket.socket(socket.AF_UNIX), f"/proc/self/fd/{descriptor}/socket"
        listener.bind(path)
        listener.listen()
        frontend.add_listener(listener)
        stop = threading.Event()
        stack.callback(stack.enter_context(ThreadPoolExecutor(1)).submit(_serve, frontend, stop).result)
        stack.callback(stop.set)
        yield store, stack.enter_context(_ScratchConnection(path, notify))
