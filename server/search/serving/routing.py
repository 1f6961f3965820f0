"""Decides where a search command reads. Like a listing, it runs at the leader of each partition, under its lease, and
its reply waits until the writes that it may show are committed. Importing this module loads the libraries.
"""

from collections.abc import Awaitable, Callable
from contextlib import closing
from functools import partial
from typing import TYPE_CHECKING, Final, TypeVar

import msgspec
import trio

from everwrite.server.commands.handlers.command_table import row_of
from everwrite.server.commands.resp.arguments import OK, CommandError
from everwrite.server.commands.resp.resp import encode
from everwrite.server.common.settings.consistency import Level
from everwrite.server.search.indexing.indexes import Indexes
from everwrite.server.search.messages import Answer, Context
from everwrite.server.search.querying.options import Options
from everwrite.server.search.serving.catalog import CatalogCommand
from everwrite.server.search.serving.cursors import Cursors
from everwrite.server.search.serving.paging import CHUNK_BYTES, Pages
from everwrite.server.search.serving.scheduler import UNCOMMITTED, Scheduler, Work
from everwrite.server.search.serving.shard import Shard, ShardsDisagree, merged_reply
from everwrite.server.search.steps import WAIT, Allowance, Steps

if TYPE_CHECKING:
    from everwrite.server.requests.connections.client import Client
    from everwrite.server.search.indexing.checkpoints import Checkpoints
    from everwrite.server.search.serving.host import SearchHost

__all__ = ["Router"]

_T = TypeVar("_T")
# An encoded reply; None if it will be sent later; or a task that returns it.
Outcome = bytes | Callable[[], Awaitable[bytes]] | None
# A call lasts longer than its query, so that the client gets the query's own error.
CALL_FACTOR: Final = 1.25
# While the nodes differ in a definition or an alias.
GATHER_ATTEMPTS: Final = 20
GATHER_RETRY_SECONDS: Final = 0.02
_READS: Final = ("ft.search", "ft.aggregate", "ft.cursor", "ft.tagvals", "ft.info")
_CATALOG: Final = {
    b"ft.create": CatalogCommand.create,
    b"ft.alter": CatalogCommand.alter,
    b"ft.dropindex": CatalogCommand.drop,
    b"ft.aliasadd": CatalogCommand.add_alias,
    b"ft.aliasupdate": CatalogCommand.update_alias,
    b"ft.aliasdel": CatalogCommand.delete_alias,
}
_UNSERVED: Final = b"-UNSERVED this node does not have all keys of these partitions\r\n"
_DISAGREED: Final = b"-LOADING the index is being replaced; try again\r\n"
_CONTEXT: Final = msgspec.msgpack.Decoder(Context)
_ANSWER: Final = msgspec.msgpack.Decoder(Answer)


class Router:
    """Runs a node's search commands. Its methods and their tasks raise `CommandError` and `EverwriteError`."""

    def __init__(self, host: SearchHost, scheduler: Scheduler, checkpoints: Checkpoints) -> None:
        self._host, self._scheduler, self.cursors = host, scheduler, Cursors(host, scheduler)
        self.indexes = Indexes(host.store, lambda: host.frontend.key_map, host.index_bytes, checkpoints=checkpoints)
        self._shard = Shard(
            self.indexes, host.residency, lambda: host.directory.users, lambda: host.coordination.partition_bits
        )

    def begin(self, client: Client, command: list[bytes]) -> Outcome:
        """Begin any search command."""
        if (run := _CATALOG.get(verb := command[0].lower())) is not None:
            return partial(run, CatalogCommand(self._host, self, client, client.database, client.user, command))
        if verb == b"ft.cursor":
            return partial(self.cursors.use, client, command)
        return self._serve(client, command) if verb == b"ew.query" else self._read(client, command)

    def _read(self, client: Client, command: list[bytes]) -> Outcome:
        """Begin FT.SEARCH, FT.AGGREGATE, FT.TAGVALS or FT.INFO."""
        host, options = self._host, self._shard.options_of(command)
        is_patient = client.is_patient and not (options and options.timeout_ms)
        seconds = min(client.take_patience(host.timeout_seconds), 3600.0)
        if options is not None:
            seconds = options.timeout_ms / 1000 or seconds
            if client.across:
                raise CommandError(f"ERR a query reads one region, so it cannot run at {Level(client.across).name}")
        context = Context(client.user, client.protocol, seconds, b"", client.positions)
        at_leaders = host.frontend.client_control.level_of_client(client) > Level.ONE
        is_here = host.coordination.holds_all_keys and (not at_leaders or host.listings.leads_all)
        gather = partial(
            self.gather, client, client.database, command, context, at_leaders=at_leaders, is_patient=is_patient
        )
        if options is not None and options.cursor_count:
            return partial(self.cursors.open, client, command, options, seconds, gather)
        # A leader that is rebuilding may hand over, and `gather` then asks its successor.
        if not is_here or context.positions is not None or (at_leaders and self._shard.is_warming_up):
            return gather
        work = partial(self._reply, client, client.database, command, options, context, at_leaders)
        return self._submit(client, work, seconds)

    def _submit(self, client: Client, work: Work, seconds: float) -> bytes | None:
        done = partial(self._host.frontend.reply, client.id)
        return self._scheduler.submit(work, seconds, done, lambda: client.closed)

    def _reply(
        self,
        client: Client,
        database: int,
        command: list[bytes],
        options: Options | None,
        context: Context,
        at_leader: bool,
        memory: Allowance,
    ) -> Steps[bytes]:
        commits = self._host.remote.commits
        before = commits.upto({}, 0) if at_leader else None
        with self._host.logging_denials(client):
            reply, _ = yield from self._shard.answer(database, command, options, context, memory)
        assert isinstance(reply, bytes)
        if not self._host.coordination.holds_all_keys:
            raise CommandError("UNAVAILABLE the ring has changed during the query; try again (required 1, alive 0)")
        awaited = before and self._host.listings.shown_writes(before)
        while (committed := commits.poll(awaited)) is None:
            yield WAIT
        return reply if committed else UNCOMMITTED

    async def gather(
        self,
        client: Client,
        database: int,
        command: list[bytes],
        context: Context,
        pages: Pages | None = None,
        *,
        at_leaders: bool,
        is_patient: bool = True,
    ) -> bytes:
        """Run a command at one node for each partition, and merge their answers: into a reply, or into `pages`."""
        host = self._host

        def request(partitions: bytes) -> list[bytes]:
            own = msgspec.structs.replace(context, partitions=partitions, after=pages and pages.after)
            return [b"EW.QUERY", msgspec.msgpack.encode(own), *command]

        seconds = max(context.seconds * CALL_FACTOR, host.timeout_seconds)
        for attempt in range(GATHER_ATTEMPTS):
            if attempt:
                await trio.sleep(GATHER_RETRY_SECONDS)
            replies = await host.listings.gather(
                request, seconds, at_leaders=at_leaders, database=database,
                is_patient=lambda: is_patient and not client.closed,
            )  # fmt: skip
            merge = partial(self._merge, client, command, context, replies, pages)
            if (reply := await self._scheduler.result(merge, seconds)) is not _DISAGREED:
                break
        return reply

    def _merge(
        self,
        client: Client,
        command: list[bytes],
        context: Context,
        replies: list[bytes],
        pages: Pages | None,
        memory: Allowance,
    ) -> Steps[bytes]:
        host, partials = self._host, []
        for reply in replies:
            memory.add(len(reply))
            if reply.startswith(b"-"):
                return reply
            answer = _ANSWER.decode(memoryview(reply)[reply.index(b"\n") + 1 : -2])
            if answer.positions and not client.closed and client.positions is not None:
                client.positions = host.sessions.merged(client.positions, answer.positions)
            if isinstance(answer.result, bytes):
                return answer.result
            partials.append(answer.result)
            yield None
        try:
            if pages is not None:
                yield from pages.add_chunk(partials, memory)
                return encode(OK)
            options = self._shard.options_of(command)
            return (yield from merged_reply(command, options, partials, context.protocol, memory))
        except ShardsDisagree:
            return _DISAGREED

    def _serve(self, client: Client, words: list[bytes]) -> Outcome:
        """Begin EW.QUERY context command [argument ...]. `FreshListings` has checked the lease, and awaits commits."""
        command, row = words[2:], row_of(words[2:])
        try:
            context = _CONTEXT.decode(words[1])
        except msgspec.DecodeError as error:
            raise CommandError(f"ERR EW.QUERY: malformed context: {error}") from None
        if row is None or row.name not in _READS or not row.accepts(len(command)):
            raise CommandError("ERR EW.QUERY runs only the search commands that read")
        if row.name == "ft.cursor":
            return partial(self.cursors.use, client, command, context)
        work = partial(self._answer, client, client.database, command, context)
        if context.positions:
            return partial(self._in_session, work, context.positions, context.seconds)
        return self._submit(client, work, context.seconds)

    async def _in_session(self, work: Work, positions: dict[int, int], seconds: float) -> bytes:
        deadline = trio.current_time() + seconds
        await self._host.sessions.reach(positions, (), deadline)
        return await self._scheduler.result(work, deadline - trio.current_time())

    def _answer(
        self, client: Client, database: int, command: list[bytes], context: Context, memory: Allowance
    ) -> Steps[bytes]:
        serves = partial(self._host.coordination.serves_partitions, context.partitions)
        if not serves():
            return _UNSERVED
        if (options := self._shard.options_of(command)) is not None and context.after is not None:
            share = int.from_bytes(context.partitions).bit_count() / self._host.coordination.partitions or 1
            options = msgspec.structs.replace(options, after=context.after, chunk_bytes=CHUNK_BYTES * share)
        steps = self._shard.answer(database, command, options, context, memory)
        led = self._host.coordination.leadership.shown.tenure if self._shard.is_warming_up else 0
        with self._host.logging_denials(client):
            outcome = yield from self._while_leading(led, steps) if led else steps
        # A rebalance may have purged keys meanwhile.
        if outcome is None or not serves():
            return _UNSERVED
        result, hits = outcome
        if (positions := context.positions) is not None:
            for start in range(0, len(hits), 128):
                keys = [self._host.frontend.key_map.stored(database, hit.key) for hit in hits[start : start + 128]]
                positions = self._host.sessions.seen(positions, keys)
                yield None
        return encode(msgspec.msgpack.encode(Answer(result, positions)))

    def _while_leading(self, partitions: int, steps: Steps[_T]) -> Steps[_T | None]:
        """Give up, with None, once this node has handed over any of the partitions."""
        with closing(steps):
            try:
                while not partitions & ~self._host.coordination.leadership.shown.tenure:
                    yield next(steps)
            except StopIteration as end:
                result: _T = end.value
                return result
        return None
