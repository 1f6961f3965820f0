"""A blocking, pipelined RESP2 connection to Redis or to a node.

`everwrite.Client` is not used: a transfer sends encoded batches, overlaps them, and needs the socket for PSYNC.
"""

import re
import select
import socket
import ssl
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import suppress
from dataclasses import dataclass, field, replace
from functools import cached_property
from itertools import islice, pairwise
from typing import Any, Final, Self

import hiredis

from everwrite.client.replies import ErrorReply
from everwrite.client.wire import RESET
from everwrite.crdt.database_keys import DATABASES
from everwrite.errors import AuthenticationError, ConnectionLostError, ProtocolError, ServerError, UnreachableError
from everwrite.util.host_port import join_host_port
from everwrite.util.tls import tls_failure

__all__ = [
    "SILENCE_SECONDS",
    "Connection",
    "Endpoint",
    "Words",
    "is_transient",
    "is_unknown_command",
    "pack",
    "parse_info",
]

# Of a connection that is expected to send something.
SILENCE_SECONDS: Final = 60.0
_CONNECT_SECONDS: Final = 10.0
_PAUSE_SECONDS_MAX: Final = 2.0
_IO_BYTES: Final = 1 << 18
_DATABASES_PROBED_MAX: Final = 1 << 16
_TRANSIENT: Final = (
    "UNAVAILABLE ", "WRITETIMEOUT ", "READTIMEOUT ", "OVERLOADED ", "LOADING ", "TRYAGAIN ", "MISCONF ", "OOM ",
    "CLUSTERDOWN The cluster is down",
    "BUSY ", "MASTERDOWN ", "NOMASTERLINK ", "ERR max number of clients", "ERR the node's memory for requests",
)  # fmt: skip
_WOULD_BLOCK: Final = (BlockingIOError, ssl.SSLWantReadError, ssl.SSLWantWriteError)
_NOT_YET: Final = object()

Words = tuple[bytes, ...]

pack: Callable[[Words], bytes] = hiredis.pack_command  # type: ignore[assignment]  # its stub allows one word only


def is_transient(reply: object) -> bool:
    """Whether a reply is an error that a later attempt may not get."""
    return isinstance(reply, ErrorReply) and str(reply).startswith(_TRANSIENT)


def is_unknown_command(reply: object) -> bool:
    """Whether a reply says that the server lacks the command, or has disabled it."""
    return isinstance(reply, ErrorReply) and str(reply).startswith("ERR unknown command")


@dataclass(frozen=True)
class Endpoint:
    """A server and the login to it. `hint` names the options that set the login.

    A connection that cannot reach the server tries the hosts and ports of `alternates` in turn. The server's
    certificate has to name `host`, or else `tls_alias`: the name by which the user has addressed the server's cluster.
    """

    host: str
    port: int
    tls: ssl.SSLContext | None = None
    credentials: Callable[[], tuple[str, bytes] | None] = field(default=lambda: None, repr=False)
    hint: str = "check the user and the password"
    alternates: tuple[tuple[str, int], ...] = ()
    tls_alias: str = ""

    def __str__(self) -> str:
        return join_host_port(self.host, self.port)


class Connection:
    """A connection that is opened when it is used, and again after a failure. As a context manager it connects.

    Retries are announced to `notify`, and end after `patience_seconds` with ServerError.
    """

    def __init__(self, endpoint: Endpoint, notify: Callable[[str], None], patience_seconds: float = 60.0) -> None:
        self.endpoint = endpoint
        self.notify = notify
        self.needs_all_databases = True
        self._refused: dict[int, str] = {}
        self.patience_seconds = patience_seconds
        self.failure = ""
        self.received_bytes = 0
        self._connects = 0
        self._greeting: Words | None = None
        self._process = 0, ("", 0)
        self._socket: socket.socket | None = None
        self._reader = hiredis.Reader(replyError=ErrorReply, notEnoughData=_NOT_YET)

    def __enter__(self) -> Self:
        for _ in range(1 + len(self.endpoint.alternates)):
            try:
                self._connect()
            except ConnectionLostError as error:
                self.failure = str(error)
            else:
                return self
        hint = "" if self.endpoint.tls or "refused" in self.failure else "; if it uses TLS, write rediss://"
        raise UnreachableError(f"{self.failure}{hint}")

    def __exit__(self, *error: object) -> None:
        self.close()

    def close(self) -> None:
        """Close the socket. What it has not sent yet is dropped, so that it cannot arrive after a retry."""
        if self._socket is not None:
            with suppress(OSError):
                self._socket.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, RESET)
            self._socket.close()
            self._socket = None

    def detach(self) -> socket.socket:
        """Hand the socket over to the caller. No reply may be outstanding."""
        sock, self._socket = self._socket or self._connect(), None
        return sock

    def greet(self, words: Words) -> None:
        """Run a command now, and at the start of each later connection. Its refusal ends the retries."""
        self.call(*words)
        self._greeting = words

    def _open_socket(self) -> socket.socket:
        return self._dial(self.endpoint.host)

    def _dial(self, tls_name: str) -> socket.socket:
        endpoint = self.endpoint
        self._socket = socket.create_connection((endpoint.host, endpoint.port), _CONNECT_SECONDS)
        self._socket.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        if endpoint.tls:
            try:
                self._socket = endpoint.tls.wrap_socket(self._socket, server_hostname=tls_name)
            except ssl.SSLCertVerificationError:
                if endpoint.tls_alias in ("", tls_name):
                    raise
                self.close()
                return self._dial(endpoint.tls_alias)
        return self._socket

    def _connect(self) -> socket.socket:
        endpoint = self.endpoint
        self._reader = hiredis.Reader(replyError=ErrorReply, notEnoughData=_NOT_YET)
        try:
            sock = self._open_socket()
        except OSError as error:
            raise self._lost(error) from None
        sock.setblocking(False)
        self._connects += 1
        login = endpoint.credentials()
        # Before Redis 6, and behind some proxies, AUTH takes no user.
        user = (login[0].encode(),) if login and login[0] != "default" else ()
        self.send(pack((b"AUTH", *user, login[1]) if login else (b"PING",)))
        [reply] = self.receive(1)
        # Redis refuses PING when it cannot save, but still serves reads.
        if isinstance(reply, ErrorReply) and not str(reply).startswith(("NOPERM", "MISCONF")):
            self.close()
            if is_transient(reply):
                raise ConnectionLostError(f"{endpoint}: {reply}")
            problem = "a password is required" if str(reply).startswith("NOAUTH") else reply
            raise AuthenticationError(f"{endpoint}: {problem}: {endpoint.hint}")
        if self._greeting:
            self.send(pack(self._greeting))
            if isinstance(reply := self.receive(1)[0], ErrorReply):
                self.close()
                if is_transient(reply):
                    raise ConnectionLostError(f"{endpoint}: {reply}")
                self.checked(reply)
        return sock

    def _lost(self, error: OSError) -> ConnectionLostError:
        self.close()
        self.failure = f"{self.endpoint}: {tls_failure(error) or error.strerror or error}"
        self._try_next_address()
        return ConnectionLostError(self.failure)

    def _try_next_address(self) -> None:
        if (old := self.endpoint).alternates:
            self.close()
            (host, port), *rest = old.alternates
            self.endpoint = replace(old, host=host, port=port, alternates=(*rest, (old.host, old.port)))

    def _wait(self, sock: socket.socket, events: int) -> None:
        """Wait for the socket, and buffer what has arrived: a server stops reading while its replies are unread."""
        poll = select.poll()
        poll.register(sock, events)
        if not poll.poll(SILENCE_SECONDS * 1000):
            raise TimeoutError(f"no answer for {SILENCE_SECONDS:.0f} s")
        with suppress(*_WOULD_BLOCK):
            if not (data := sock.recv(_IO_BYTES)):
                raise ConnectionResetError("the server closed the connection")
            self.received_bytes += len(data)
            self._reader.feed(data)

    def send(self, data: bytes) -> None:
        """Send encoded commands. Raises ConnectionLostError."""
        sock, rest = self._socket or self._connect(), memoryview(data)
        try:
            while rest:
                try:
                    rest = rest[sock.send(rest[:_IO_BYTES]) :]
                except _WOULD_BLOCK:
                    self._wait(sock, select.POLLIN | select.POLLOUT)
        except OSError as error:
            raise self._lost(error) from None

    def receive(self, count: int) -> list[Any]:
        """The next `count` replies; errors are `ErrorReply` values. Raises ConnectionLostError and ProtocolError."""
        assert self._socket is not None
        replies: list[Any] = []
        try:
            while True:
                replies += islice(iter(self._reader.gets, _NOT_YET), count - len(replies))
                if len(replies) == count:
                    return replies
                self._wait(self._socket, select.POLLIN)
        except OSError as error:
            raise self._lost(error) from None
        except hiredis.ProtocolError:
            self.close()
            raise ProtocolError(f"{self.endpoint} does not speak the Redis protocol: is it the HTTP port?") from None

    def attempts(self) -> Iterator[int]:
        """Count attempts, with growing pauses between them. The caller leaves the loop, or sets `failure`."""
        yield 0
        started, number = time.monotonic(), 0
        self.notify(f"{self.failure}; retrying")
        while time.monotonic() - started < self.patience_seconds:
            number += 1
            time.sleep(min(0.1 * number, _PAUSE_SECONDS_MAX))
            yield number
        raise ServerError(f"{self.failure}; gave up after {self.patience_seconds:.0f} s")

    def pipeline(self, commands: Sequence[Words], database: int | None = None) -> list[Any]:
        """Run commands that may be repeated, until none fails transiently, and return their replies."""
        select_first = self.select(database) if database is not None else []
        data = b"".join(map(pack, [*select_first, *commands]))
        for _ in self.attempts():
            with suppress(ConnectionLostError):
                self.send(data)
                replies = self.receive(len(select_first) + len(commands))
                if not (ErrorReply in map(type, replies) and self.has_failed(replies)):
                    break
                self._try_next_address()
        if select_first:
            self.checked(replies.pop(0))
        return replies

    def has_failed(self, replies: Sequence[object]) -> bool:
        """Whether a reply is a transient error, which then becomes `failure`."""
        error = next(filter(is_transient, replies), None)
        if error is not None:
            self.failure = f"{self.endpoint}: {error}"
        return error is not None

    def call(self, *words: bytes, database: int | None = None) -> Any:
        """Like `pipeline` for one command, but raises for an error reply."""
        return self.checked(self.pipeline([words], database)[0])

    def checked(self, reply: Any) -> Any:
        """Return `reply`, unless it is an error: raises AuthenticationError or ServerError."""
        self.check_permission(reply)
        if isinstance(reply, ErrorReply):
            raise ServerError(f"{self.endpoint}: {reply}", code=str(reply).partition(" ")[0])
        return reply

    def check_permission(self, reply: object) -> None:
        """Raise AuthenticationError if `reply` says that the user lacks a permission."""
        if isinstance(reply, ErrorReply) and str(reply).startswith(("NOPERM", "NOAUTH")):
            raise AuthenticationError(f"{self.endpoint}: {reply}: {self.endpoint.hint}")

    def info(self, section: bytes) -> dict[str, str]:
        """The fields of a section of INFO; none if the server refuses the command."""
        return parse_info(self.pipeline([(b"INFO", section)])[0])

    @cached_property
    def server_info(self) -> dict[str, str]:
        """The first reply to INFO server."""
        return self.info(b"server")

    @cached_property
    def in_cluster_mode(self) -> bool:
        """Whether the server is a node of Redis Cluster, whose commands cannot span slots."""
        if not self.server_info:
            # Unlike INFO, this needs no right.
            [hello] = self.pipeline([(b"HELLO", b"2")])
            return isinstance(hello, list) and (b"mode", b"cluster") in pairwise(hello)
        return "everwrite_version" not in self.server_info and self.info(b"cluster").get("cluster_enabled") == "1"

    def is_at_least(self, redis: tuple[int, int], valkey: tuple[int, int] = (0, 0)) -> bool | None:
        """Whether the server has the commands of this version; None if it does not tell. A probe would be an error."""
        if "everwrite_version" in self.server_info:
            return True
        for name, wanted in (("valkey_version", valkey), ("redis_version", redis)):
            if found := re.match(r"(\d+)\.(\d+)", self.server_info.get(name, "")):
                return (int(found[1]), int(found[2])) >= wanted
        return None

    @cached_property
    def has_field_ttls(self) -> bool:
        """Whether the server may have HPEXPIREAT and HPEXPIRETIME."""
        return self.is_at_least((7, 4), (9, 0)) is not False

    @cached_property
    def write_commands(self) -> frozenset[str] | None:
        """The commands that the server flags as writes, also as "xgroup|create" and "xgroup"; None if it refuses."""
        [rows] = self.pipeline([(b"COMMAND",)])
        if not isinstance(rows, list):
            return None
        rows += [child for row in rows for children in row[9:10] for child in children]
        names = {row[0].decode(errors="replace").lower() for row in rows if b"write" in row[2]}
        return frozenset(names | {name.partition("|")[0] for name in names})

    @property
    def sketch_hashes(self) -> str:
        """A node's HyperLogLog hash functions, the default first. Empty for Redis."""
        return self.server_info.get("hyperloglog_hashes", "")

    def process(self) -> int:
        """A number that rises when another server process may have taken over the address, also behind a proxy."""
        run_id = self.info(b"server").get("run_id", "") if "run_id" in self.server_info else ""
        # A proxy in front of Redis may report no run ID, or its own, so a new connection counts too.
        seen = run_id, self._connects * ("everwrite_version" not in self.server_info)
        self._process = self._process[0] + (seen != self._process[1]), seen
        return self._process[0]

    @cached_property
    def residency_warning(self) -> str:
        """Which keys residency rules keep out of the server's region, and so out of its listings; empty if none."""
        return self.info(b"replication").get("residency_warning", "")

    @cached_property
    def databases(self) -> list[int]:
        """The databases that can be selected: of the first 16, and of those that may have keys.

        Raises AuthenticationError if the user may not select one that may have keys, and `needs_all_databases` is set.
        """
        [info] = self.pipeline([(b"INFO", b"keyspace")])
        listed = {int(name[2:]) for name in parse_info(info) if name.startswith("db") and name[2:].isdigit()}
        has_info = isinstance(info, bytes)
        count = 1 if has_info and self.in_cluster_mode else DATABASES
        while not has_info and count < _DATABASES_PROBED_MAX and self.pipeline([(b"SELECT", b"%d" % count)]) == [b"OK"]:
            count *= 2
        numbers = sorted((listed | set(range(count))) - {0})
        replies = dict(zip(numbers, self.pipeline([(b"SELECT", b"%d" % each) for each in numbers]), strict=True))
        refused = {
            number for number, got in replies.items() if str(got).startswith("NOPERM") or is_unknown_command(got)
        }
        self._refused = {number: str(replies[number]) for number in refused}
        # The INFO of a node shows only its own partitions.
        if (
            self.needs_all_databases
            and refused
            and (refused & listed or not has_info or "everwrite_version" in self.server_info)
        ):
            raise self._select_error(min(refused & listed or refused))
        for number in listed - refused - {0}:
            self.checked(replies[number])
        return [0, *(number for number, reply in replies.items() if not isinstance(reply, ErrorReply))]

    def has_database(self, number: int) -> bool:
        """Whether the server has this database. Raises AuthenticationError if the user may not select it."""
        if number in self.databases:
            return True
        if number in self._refused:
            raise self._select_error(number)
        return False

    def _select_error(self, number: int) -> AuthenticationError:
        return AuthenticationError(
            f"{self.endpoint}: database {number} cannot be selected ({self._refused[number]}): the user needs +select"
        )

    def select(self, database: int) -> list[Words]:
        """The command that selects one of `databases`, if there are several."""
        assert database in self.databases
        return [(b"SELECT", b"%d" % database)] if len(self.databases) > 1 else []


def parse_info(reply: object) -> dict[str, str]:
    """The fields of a reply to INFO; none if it is an error."""
    lines = reply.decode(errors="replace").splitlines() if isinstance(reply, bytes) else []
    return dict(line.split(":", 1) for line in lines if ":" in line)
