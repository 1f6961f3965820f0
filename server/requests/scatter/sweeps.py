"""KEYS, FLUSHDB and FLUSHALL in steps, for a database that is large or spans several nodes.

A sweep does what a client would do: it scans the database and deletes each page of keys. So every delete has its
leader, quorum and home region, other commands run between the steps, and a flush holds one page in memory.
"""

import math
from collections.abc import Awaitable, Callable
from functools import partial
from typing import TYPE_CHECKING, Final, NamedTuple

import trio

from everwrite.server.commands.handlers.command_table import has_flag
from everwrite.server.commands.resp.arguments import LATER, OK, SYNTAX, CommandError, word
from everwrite.server.commands.resp.decoding import decode, error_text
from everwrite.server.commands.resp.resp import encode
from everwrite.server.common.settings.consistency import Level
from everwrite.server.common.util.batches import batches_of
from everwrite.server.common.util.callers import CALLER, call_for
from everwrite.server.common.util.fair_shares import FairLimiter, host_of
from everwrite.server.replication.protocol.wire.request_flags import FLUSHING
from everwrite.server.requests.rpc.remote import request_in
from everwrite.server.requests.scatter.fresh_listings import PARTIAL
from everwrite.util.resources import default_bytes

if TYPE_CHECKING:
    from everwrite.server.requests.connections.client import Client
    from everwrite.server.requests.reactor.frontend import Frontend
    from everwrite.server.requests.rpc.remote import Remote

__all__ = ["Sweeps"]

PAGE_KEYS: Final = 2000
# Of one DEL's keys, by attempt: they may have to cross a slow link to their home, and return with their states.
DELETE_BYTES: Final = (128 << 10, 16 << 10, 2 << 10)
STATE_BYTES: Final = 32
SWEEPS_MAX: Final = 4
LISTED_BYTES_MAX: Final = default_bytes(512 << 20, 8)
# After these errors a sweep begins again, so that it outlasts a change of leader.
TRANSIENT: Final = ("UNAVAILABLE", "WRITETIMEOUT", "READTIMEOUT", "LOADING", "OVERLOADED", "ERR unknown cursor")
ATTEMPTS: Final = len(DELETE_BYTES)
NO_ANSWER: Final = b"-UNAVAILABLE the node that holds the keys did not answer: try again (required 1, alive 0)\r\n"


class _Scope(NamedTuple):
    client: Client
    database: int
    level: Level
    partitions: frozenset[int] | None


class Sweeps:
    """Runs those commands. `commands` are the handlers for `Control`. Each step may take `timeout_seconds`."""

    def __init__(
        self,
        frontend: Frontend,
        remote: Remote,
        timeout_seconds: float,
        *,
        scope: Callable[[Client], frozenset[int] | None] = lambda _client: None,
        partition_of: Callable[[bytes], int] = lambda _key: 0,
    ) -> None:
        self._frontend = frontend
        self._remote = remote
        self._timeout_seconds = timeout_seconds
        # Awaited before a flush deletes its first key, with the arguments of `record_flush`.
        self.before_flush: list[Callable[[list[int], int | None, int], Awaitable[None]]] = []
        # Awaited after a flush, with its client and database ids.
        self.after_flush: list[Callable[[Client, list[int]], Awaitable[None]]] = []
        # The partitions that a client's sweeps cover, or None for all; and the partition of a stored key.
        self.scope, self.partition_of = scope, partition_of
        self._send, self._receive = trio.open_memory_channel[tuple[Callable[[], Awaitable[None]], bytes]](math.inf)
        # A flush must not queue behind listings, which may be waiting for a resync.
        self._listings, self._flushes = FairLimiter(SWEEPS_MAX), FairLimiter(SWEEPS_MAX)
        self.commands: dict[str, Callable[[Client, list[bytes]], object]] = {
            "keys": self._begin_keys,
            "flushdb": self._begin_flush,
            "flushall": self._begin_flush,
        }

    async def run(self) -> None:
        """Run sweeps until cancelled."""
        async with trio.open_nursery() as nursery:
            async for work, caller in self._receive:
                call_for(caller, nursery.start_soon, work)

    def _begin(self, work: Callable[[], Awaitable[None]]) -> object:
        self._send.send_nowait((work, CALLER.get()))
        return LATER

    async def _work(
        self, client: Client, turns: FairLimiter, sweep: Callable[[], Awaitable[bytes]], is_patient: bool = False
    ) -> None:
        while True:
            try:
                async with turns.turn(host_of(client.address)):
                    reply = await sweep()
            except CommandError as error:
                reply = encode(error.reply)
            if reply != PARTIAL or not is_patient or client.closed:
                break
        self._frontend.reply(client.id, reply)

    def _scope(self, client: Client) -> _Scope:
        client.limit_seconds = 0
        level = Level(client.level or self._frontend.level_of_keys([])).within_region
        return _Scope(client, client.database, level, self.scope(client))

    def _begin_keys(self, client: Client, args: list[bytes]) -> object:
        is_patient, sweep = client.is_patient, partial(self._keys, self._scope(client), args[1])
        return self._begin(partial(self._work, client, self._listings, sweep, is_patient))

    def _begin_flush(self, client: Client, args: list[bytes]) -> object:
        if [word(arg) for arg in args[1:]] not in ([], ["async"], ["sync"]):
            raise CommandError(SYNTAX)
        scopes = [self._scope(client)]
        if has_flag(args, "all_databases"):
            scopes = [scopes[0]._replace(database=database) for database in self._frontend.databases]
        return self._begin(partial(self._work, client, self._flushes, partial(self._flush, scopes)))

    async def _keys(self, scope: _Scope, pattern: bytes) -> bytes:
        # A scan may return a key twice.
        seen: set[bytes] = set()
        pieces: list[bytes] = []
        size = 0

        async def collect(keys: list[bytes], _failures: int) -> None:
            nonlocal size
            pieces.append(encode([key for key in keys if key not in seen]).partition(b"\r\n")[2])
            seen.update(keys)
            size += len(pieces[-1])
            if size > LISTED_BYTES_MAX or scope.client.closed:
                raise CommandError("ERR the reply is too large: ask for less at a time")

        await self._sweep(scope, pattern, collect, 0)
        return b"".join([b"*%d\r\n" % len(seen), *pieces])

    async def _flush(self, scopes: list[_Scope]) -> bytes:
        hooks, view = iter(self.before_flush), self._frontend.key_map.view(0)

        async def delete(scope: _Scope, keys: list[bytes], failures: int) -> None:
            for hook in hooks:
                await hook([each.database for each in scopes], min(scope.partitions or (), default=None), view)
            await self._delete(scope, keys, failures)

        try:
            for scope in scopes:
                await self._sweep(scope, b"*", partial(delete, scope), FLUSHING)
            for after in self.after_flush:
                await after(scopes[0].client, [each.database for each in scopes])
        except CommandError as error:
            # Clients take UNAVAILABLE to mean that nothing was done.
            code = "WRITETIMEOUT" if error.reply.startswith(TRANSIENT) else "ERR"
            raise CommandError(
                f"{code} the flush is incomplete, and may have deleted some keys: repeat it (received 0, required 1); "
                f"{error.reply}"
            ) from None
        return encode(OK)

    async def delete(self, client: Client, keys: list[bytes]) -> None:
        """Delete keys of the selected database of a client that is connected. Raises `CommandError`."""
        await self._delete(self._scope(client), keys, 0)

    async def write(self, client: Client, command: list[bytes]) -> bytes:
        """Run a write without keys for a client, and return its reply. Raises `CommandError`."""
        return await self._write(_Scope(client, 0, Level.LOCAL_QUORUM, None), command)

    async def _delete(self, scope: _Scope, keys: list[bytes], failures: int) -> None:
        for some in batches_of(keys, lambda key: len(key) + STATE_BYTES, DELETE_BYTES[failures], PAGE_KEYS):
            await self._write(scope, [b"DEL", *some])

    async def _write(self, scope: _Scope, command: list[bytes]) -> bytes:
        reply = _checked(await self._run_anywhere(scope, command))
        # WAIT then covers this node's log, too.
        scope.client.wrote_at |= 1
        return reply

    async def _sweep(
        self, scope: _Scope, pattern: bytes, take: Callable[[list[bytes], int], Awaitable[None]], flags: int
    ) -> None:
        """Scan a database, and await `take(keys, failed attempts)` for each page with keys. Raises `CommandError`."""
        cursor, failures = b"0", 0
        while True:
            try:
                command = [b"SCAN", cursor, b"MATCH", pattern, b"COUNT", b"%d" % PAGE_KEYS]
                cursor, keys = decode(_checked(await self._run_anywhere(scope, command, flags)))
                if scope.partitions is not None:
                    stored = partial(self._frontend.key_map.stored, scope.database)
                    keys = [key for key in keys if self.partition_of(stored(key)) in scope.partitions]
                if keys:
                    await take(keys, failures)
                if cursor == b"0":
                    return
            except CommandError as error:
                cursor, failures = b"0", failures + 1
                if failures == ATTEMPTS or not error.reply.startswith(TRANSIENT) or encode(error.reply) == PARTIAL:
                    raise
                await trio.sleep(self._timeout_seconds / 4)

    async def _run_anywhere(self, scope: _Scope, command: list[bytes], flags: int = 0) -> bytes:
        over = trio.Event()
        replies: list[bytes] = []

        def done(reply: bytes, wrote_at: int) -> None:
            scope.client.wrote_at |= wrote_at
            replies.append(reply)
            over.set()

        text, context = request_in(self._frontend.key_map.view(scope.database), command)
        self._remote.run_commands(text, scope.level, 2, self._timeout_seconds, done, flags=flags | context)
        self._frontend.wake_up()
        await over.wait()
        return replies[0]


def _checked(reply: bytes) -> bytes:
    """A reply that is no error. Raises `CommandError` for any other."""
    if not reply or reply.startswith(b"-"):
        raise CommandError(error_text(reply or NO_ANSWER))
    return reply
