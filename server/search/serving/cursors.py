"""The cursors of FT.AGGREGATE, and FT.CURSOR. A cursor stays at the node that ran its query; other nodes forward to it.

Invariant: a cursor gives a page only if the node of its client has received the previous one. So a client that repeats
a read after an error reply skips no rows. A reply that is lost between that node and the client goes unnoticed.
"""

import math
import secrets
import zlib
from collections.abc import Awaitable, Callable
from dataclasses import dataclass
from typing import TYPE_CHECKING, Final

import msgspec
import trio

from everwrite.server.commands.auth.rules import DEFAULT, READ
from everwrite.server.commands.resp.arguments import OK, CommandError
from everwrite.server.commands.resp.resp import encode
from everwrite.server.replication.protocol.wire.request_kinds import COMMANDS
from everwrite.server.requests.rpc.remote import request_in
from everwrite.server.search.messages import Context
from everwrite.server.search.querying.options import TIMEOUT_MS_MAX, Options
from everwrite.server.search.schema.words import Words, unsupported
from everwrite.server.search.serving.paging import Pages
from everwrite.server.search.serving.permissions import check_keys
from everwrite.server.search.serving.scheduler import TIMED_OUT, Scheduler
from everwrite.server.search.steps import Allowance
from everwrite.server.search.values import size_of

if TYPE_CHECKING:
    from everwrite.crdt.key_filter import KeyFilter
    from everwrite.server.requests.connections.client import Client
    from everwrite.server.search.serving.host import SearchHost

__all__ = ["Cursors"]

CURSORS_MAX: Final = 1024
# Only the cursor's node knows the TIMEOUT of the query.
FORWARD_SECONDS: Final = 2 * TIMEOUT_MS_MAX / 1000
# A cursor's number is a hash of its node's name, and random bits. It fits a double, which some clients use.
_NODE_BITS: Final = 12
_RANDOM_BITS: Final = 40
_TRANSIENT: Final = b"-LOADING", b"-UNAVAILABLE", b"-OVERLOADED", TIMED_OUT
_ADVICE: Final = "read the others to their end, or run FT.CURSOR DEL"
_UNKNOWN: Final = {"READ": b"-Cursor not found\r\n", "DEL": b"-Cursor does not exist\r\n", "ACK": b"-No cursor\r\n"}


@dataclass(slots=True)
class _Cursor:
    owner: tuple[bytes, int, bytes]  # a user, a database id, and the name by which the query has called its index
    pages: Pages
    fetch: Callable[[Pages], Awaitable[bytes]]  # adds a chunk, or returns an error reply
    memory: Allowance
    barred: KeyFilter | None  # the residency rules under which its rows were read
    page_seconds: float
    idle_seconds: float
    expires_at: float = math.inf
    is_busy: bool = True  # from the start of a page until the node of its client has it


class Cursors:
    """This node's cursors. Their rows count in the memory of all queries. The methods raise `CommandError`."""

    def __init__(self, host: SearchHost, scheduler: Scheduler) -> None:
        self._host, self._scheduler = host, scheduler
        self._open: dict[int, _Cursor] = {}

    async def open(
        self,
        client: Client,
        command: list[bytes],
        options: Options,
        seconds: float,
        fetch: Callable[[Pages], Awaitable[bytes]],
    ) -> bytes:
        """The reply with the first page of a query."""
        host, pool = self._host, self._scheduler.memory
        owner, memory = (client.user or DEFAULT, client.database, command[1]), Allowance(pool)
        pages = Pages(options, memory, may_stream=host.is_finalized())
        number = _hash_of(host.coordination.node) << _RANDOM_BITS | secrets.randbits(_RANDOM_BITS) or 1
        idle_seconds = options.cursor_idle_ms / 1000
        self._open[number] = _Cursor(owner, pages, fetch, memory, host.residency.barred, seconds, idle_seconds)
        try:
            memory.add(size_of(command))
            if (reply := await self._page(number, client.protocol, client)).startswith(b"-"):
                self._close(number)
            elif number in self._open and len(self._open) > CURSORS_MAX:
                raise CommandError(f"ERR a node may have {CURSORS_MAX} cursors: {_ADVICE}")
            elif number in self._open and sum(each.memory.used for each in self._open.values()) > pool.most // 2:
                raise CommandError(f"OVERLOADED a node's cursors may hold {pool.most >> 21} MiB: {_ADVICE}")
        except BaseException:
            self._close(number)
            raise
        return reply

    async def use(self, client: Client, command: list[bytes], sender: Context | None = None) -> bytes:
        """FT.CURSOR READ|DEL index cursor [COUNT count]. The `sender` of a forwarded one confirms a page with ACK."""
        user, protocol = (client.user, client.protocol) if sender is None else (sender.user, sender.protocol)
        words = Words(command[1:], b"FT.CURSOR")
        verb = words.choice(("READ", "DEL") if sender is None else (*_UNKNOWN,))
        owner, number = (user or DEFAULT, client.database, words.take()), words.integer(0, 1 << 63)
        count = words.integer(0, 1 << 63) if verb == "READ" and words.accept(b"COUNT") else 0
        if words:
            raise unsupported("option of FT.CURSOR", words.take())
        if (cursor := self._open.get(number)) is None and sender is None:
            return await self._forward(client, command, verb, number)
        if cursor is None or cursor.owner != owner or trio.current_time() >= cursor.expires_at:
            return _UNKNOWN[verb]
        if verb == "DEL":
            self._close(number)
        elif verb == "ACK":
            cursor.is_busy = False
        elif cursor.is_busy:
            return _UNKNOWN[verb]
        else:
            # The user's rights may have changed since the query.
            users, query = self._host.directory.users, [b"FT.AGGREGATE", owner[2]]
            with self._host.logging_denials(client):
                check_keys(users, owner[0], query, client.database, cursor.pages.definition, READ)
            cursor.pages.count = count or cursor.pages.count
            return await self._page(number, protocol, client if sender is None else None)
        return encode(OK)

    def expire(self, *, everything: bool = False) -> None:
        """Close the cursors that have been idle for too long, or all, even those in use."""
        now = trio.current_time()
        for number in [number for number, each in self._open.items() if everything or now >= each.expires_at]:
            self._close(number)

    def _close(self, number: int) -> None:
        if (cursor := self._open.pop(number, None)) is not None:
            cursor.memory.add(-cursor.memory.used)

    async def _page(self, number: int, protocol: int, client: Client | None) -> bytes:
        """The next page, for a `client` here or for another node. Only a transient failure leaves the cursor open."""
        cursor, pages = self._open[number], self._open[number].pages
        cursor.is_busy, cursor.expires_at = True, math.inf
        until, is_sent = trio.current_time() + cursor.page_seconds / 2, False
        try:
            while pages.needs_chunk:
                if (reply := await cursor.fetch(pages)).startswith(b"-"):
                    pages.is_intact &= reply.startswith(_TRANSIENT)
                    return reply
                if trio.current_time() >= until:
                    break  # a FILTER or an offset may leave a page short
            reply = await self._scheduler.result(lambda _memory: pages.take_page(protocol), cursor.page_seconds)
            if number not in self._open or cursor.barred != self._host.residency.barred:
                pages.is_intact = False
                raise CommandError("ERR an erasure, a residency rule or FT.CURSOR DEL has closed the cursor")
            is_sent = not reply.startswith(b"-")
            return b"*2\r\n%s:%d\r\n" % (reply, 0 if pages.is_finished else number) if is_sent else reply
        finally:
            cursor.is_busy = is_sent and (client is None or client.closed)
            cursor.expires_at = trio.current_time() + cursor.idle_seconds
            if pages.is_finished or not pages.is_intact or number not in self._open:
                self._close(number)
                cursor.memory.add(-cursor.memory.used)  # a closed one may have taken another chunk

    async def _forward(self, client: Client, command: list[bytes], verb: str, number: int) -> bytes:
        host, database = self._host, client.database
        context = msgspec.msgpack.encode(Context(client.user, client.protocol, 0))

        async def ask(node: str, words: list[bytes], seconds: float) -> bytes | None:
            text, flags = request_in(database, [b"EW.QUERY", context, *words])
            return (await host.remote.ask(node, COMMANDS, text, seconds, flags=flags)).data

        reply = _UNKNOWN[verb]
        for node in host.coordination.members.names[1:]:
            if _hash_of(node) != number >> _RANDOM_BITS:
                continue
            if not (answer := await ask(node, command, FORWARD_SECONDS if verb == "READ" else host.timeout_seconds)):
                reply = b"-UNAVAILABLE the node that has the cursor does not answer (required 1, alive 0)\r\n"
            elif answer != _UNKNOWN[verb]:
                if answer.startswith(b"*") and not client.closed:
                    await ask(node, [command[0], b"ACK", *command[2:4]], host.timeout_seconds)
                return answer
        return reply


def _hash_of(node: str) -> int:
    return zlib.crc32(node.encode()) % (1 << _NODE_BITS)
