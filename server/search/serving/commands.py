"""The search commands of a node that has an index. Importing this module loads the libraries."""

from __future__ import annotations

from functools import partial
from typing import TYPE_CHECKING, Final

import hiredis

from everwrite.crdt.database_keys import database_number
from everwrite.server.commands.auth.rules import READ, WRITE
from everwrite.server.commands.handlers.index_catalog import arguments_in, record_of
from everwrite.server.commands.resp.arguments import OK, CommandError
from everwrite.server.commands.resp.resp import encode
from everwrite.server.search.indexing.indexes import Indexes
from everwrite.server.search.messages import Context
from everwrite.server.search.querying.options import TIMEOUT_MS_MAX
from everwrite.server.search.schema.definitions import Definition, parse_definition
from everwrite.server.search.schema.words import unsupported
from everwrite.server.search.serving.permissions import KeysDenied, check_keys
from everwrite.server.search.serving.routing import Outcome, Router
from everwrite.server.search.serving.shard import PARTLY_ELSEWHERE, Shard

if TYPE_CHECKING:
    from everwrite.server.requests.connections.client import Client
    from everwrite.server.search.indexing.checkpoints import Checkpoints
    from everwrite.server.search.serving.host import SearchHost
    from everwrite.server.search.serving.scheduler import Scheduler

__all__ = ["Commands"]

NAME_BYTES_MAX: Final = 512
DELETED_PER_PAGE: Final = 2000


class Commands:
    """Creates and drops indexes, and passes the other commands to a `Router`."""

    def __init__(self, host: SearchHost, scheduler: Scheduler, checkpoints: Checkpoints) -> None:
        self._host = host
        self.indexes = Indexes(host.store, lambda: host.frontend.key_map, host.index_bytes, checkpoints=checkpoints)
        shard = Shard(
            self.indexes, host.residency, lambda: host.directory.users, lambda: host.coordination.partition_bits
        )
        self._router = Router(host, shard, scheduler)

    def begin(self, client: Client, command: list[bytes]) -> Outcome:
        """Begin any search command. It and its task raise `CommandError` and `EverwriteError`."""
        match command[0].lower():
            case b"ft.create":
                return partial(self._create, client, client.database, client.user, command)
            case b"ft.dropindex":
                return partial(self._drop, client, client.database, client.user, command)
            case b"ew.query":
                return self._router.serve(client, command)
        return self._router.read(client, command)

    def _check_keys(
        self, client: Client, user: bytes, command: list[bytes], database: int, definition: Definition, access: int
    ) -> None:
        try:
            check_keys(self._host.directory.users, user, command, database, definition, access)
        except KeysDenied as denial:
            self._host.note_denial(client, denial.user, denial.pattern)
            raise

    async def _create(self, client: Client, database: int, user: bytes, command: list[bytes]) -> bytes:
        name, arguments = command[1], command[2:]
        if not 0 < len(name) <= NAME_BYTES_MAX:
            raise CommandError(f"ERR the name of an index has 1 to {NAME_BYTES_MAX} bytes")
        self._check_keys(client, user, command, database, parse_definition(arguments), READ)
        if await self._host.put_index(client, database_number(database), name, b"", record_of(arguments)) is not None:
            raise CommandError("Index already exists")
        return encode(OK)

    async def _drop(self, client: Client, database: int, user: bytes, command: list[bytes]) -> bytes:
        # Some releases of redis-py send an empty word in place of DD.
        for option in (deletes := [each for each in command[2:] if each]):
            if option.upper() != b"DD":
                raise unsupported("option of FT.DROPINDEX", option)
        drop = partial(self._host.put_index, client, database_number(database), command[1], record=b"")
        record = await drop(b"")
        if not record:
            raise CommandError("Unknown Index name")
        while record:
            definition = parse_definition(arguments_in(record))
            self._check_keys(client, user, command, database, definition, READ | WRITE)
            # The documents go first, so that an interrupted command can be repeated.
            while deletes and await self._delete_page(client, command[1]):
                pass
            record = await drop(record)
        return encode(OK)

    async def _delete_page(self, client: Client, name: bytes) -> bool:
        """Delete some documents. Returns whether there may be more."""
        search = [b"FT.SEARCH", name, b"*", b"NOCONTENT", b"LIMIT", b"0", b"%d" % DELETED_PER_PAGE]
        reader = hiredis.Reader(replyError=CommandError)
        context = Context(None, 3, TIMEOUT_MS_MAX / 1000, may_scan=True)
        reader.feed(await self._router.gather(client, search, context, at_leaders=True))
        if isinstance(page := reader.gets(), CommandError):
            raise page
        if PARTLY_ELSEWHERE.encode() in page[b"warning"]:
            raise CommandError(f"RESIDENCY {PARTLY_ELSEWHERE}: use DD in a region that has them all")
        if client.closed:
            raise CommandError("ERR the client has gone, and with it the selected database")
        await self._host.sweeps.delete(client, [each[b"id"] for each in page[b"results"]])
        return len(page[b"results"]) == DELETED_PER_PAGE or bool(page[b"warning"])
