"""The ports on which a node listens."""

import errno
import socket
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path
from typing import Final

import trio

from everwrite.errors import PortInUseError, StorageError
from everwrite.server.common.util.addresses import DUAL_STACK

__all__ = ["listen", "listen_unix", "trio_listeners"]

BACKLOG: Final = 1024
SOCKET_MODE: Final = 0o660


def listen(opened: ExitStack, host: str, port: int, setting: str) -> list[socket.socket]:
    """Listening sockets on every address of `host`, which `opened` closes.

    Raises `PortInUseError`, or `StorageError` naming the setting.
    """
    sockets: list[socket.socket] = []
    try:
        for family, kind, number, _, address in socket.getaddrinfo(
            None if host == DUAL_STACK else host, port, type=socket.SOCK_STREAM, flags=socket.AI_PASSIVE
        ):
            try:
                sock = opened.enter_context(socket.socket(family, kind, number))
            except OSError as error:
                if host == DUAL_STACK and error.errno == errno.EAFNOSUPPORT:
                    continue  # a kernel without IPv6
                raise
            sockets.append(sock)
            sock.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
            if family == socket.AF_INET6:
                sock.setsockopt(socket.IPPROTO_IPV6, socket.IPV6_V6ONLY, 1)
            sock.bind((address[0], port or sockets[0].getsockname()[1], *address[2:]))
            sock.listen(BACKLOG)
    except OSError as error:
        if error.errno == errno.EADDRINUSE:
            raise PortInUseError(
                f"{setting} = {port}: something listens on port {port} of {host} already: "
                "end it, or choose another port"
            ) from error
        raise StorageError(f"{setting} = {port}: can't listen on {host}: {error.strerror or error}") from error
    return sockets


@contextmanager
def listen_unix(path: Path, setting: str, mode: int = SOCKET_MODE) -> Iterator[socket.socket]:
    """A listening Unix socket, whose file is removed at the end. It replaces one that a crashed process has left.

    Raises `PortInUseError`, or `StorageError` naming the setting.
    """
    with socket.socket(socket.AF_UNIX) as sock:
        try:
            if path.is_socket():
                if not _is_abandoned(path):
                    raise PortInUseError(f"{setting} = {path}: something listens there already: choose another path")
                path.unlink()
            sock.bind(str(path))
            # Before `listen`, so that no client connects under a wider mode.
            path.chmod(mode)
            sock.listen(BACKLOG)
        except PortInUseError:
            raise
        except OSError as error:
            why = "the file exists and is no socket" if error.errno == errno.EADDRINUSE else error.strerror or error
            raise StorageError(f"{setting} = {path}: can't listen there: {why}") from error
        try:
            yield sock
        finally:
            sock.close()
            with suppress(OSError):
                # A successor may have taken the path over while this node was draining.
                if path.is_socket() and _is_abandoned(path):
                    path.unlink()


def _is_abandoned(path: Path) -> bool:
    with socket.socket(socket.AF_UNIX) as probe:
        probe.setblocking(False)
        return probe.connect_ex(str(path)) == errno.ECONNREFUSED


def trio_listeners(sockets: list[socket.socket]) -> list[trio.SocketListener]:
    """What trio accepts connections from, by these sockets."""
    for sock in sockets:
        sock.setblocking(False)
    return [trio.SocketListener(trio.socket.from_stdlib_socket(sock)) for sock in sockets]
