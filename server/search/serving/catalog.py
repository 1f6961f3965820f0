"""The commands that create, alter and drop indexes and aliases. Each is a compare-and-set of a record at the leader."""

from contextlib import suppress
from dataclasses import dataclass
from typing import TYPE_CHECKING, Final

from everwrite.crdt.database_keys import database_number
from everwrite.errors import EverwriteError
from everwrite.server.commands.auth.rules import READ, WRITE
from everwrite.server.commands.handlers.index_catalog import (
    alias_record,
    alias_target,
    aliases_of,
    arguments_in,
    record_of,
)
from everwrite.server.commands.resp.arguments import OK, CommandError, shown
from everwrite.server.commands.resp.decoding import ReplyError, decode
from everwrite.server.commands.resp.resp import encode
from everwrite.server.search.messages import Context
from everwrite.server.search.querying.options import TIMEOUT_MS_MAX
from everwrite.server.search.schema.chinese import CHINESE, dictionary_version
from everwrite.server.search.schema.definitions import added_fields, parse_definition
from everwrite.server.search.schema.words import unsupported
from everwrite.server.search.serving.permissions import check_keys
from everwrite.server.search.serving.replies import PARTLY_ELSEWHERE

if TYPE_CHECKING:
    from everwrite.server.requests.connections.client import Client
    from everwrite.server.search.serving.host import SearchHost
    from everwrite.server.search.serving.routing import Router

__all__ = ["CatalogCommand"]

NAME_BYTES_MAX: Final = 512
DELETED_PER_PAGE: Final = 2000
START_SECONDS: Final = 0.1


@dataclass(frozen=True, slots=True)
class CatalogCommand:
    """One `command` of a client, with the `database` and the `user` that it had then.

    The public methods return the encoded reply, and raise `CommandError` and `EverwriteError`.
    """

    host: SearchHost
    router: Router
    client: Client
    database: int
    user: bytes
    command: list[bytes]

    async def create(self) -> bytes:
        """FT.CREATE."""
        name, record = _checked_name(self.command[1], "an index"), record_of(self.command[2:])
        self._check_keys(record, READ)
        if parse_definition(self.command[2:]).language == CHINESE:
            dictionary_version()  # raises without the library
        if (present := await self._put(name, b"", record)) is None:
            # A query starts the index at the leaders now. A bulk load would outrun their poll, and its backpressure.
            search, context = [b"FT.SEARCH", name, b"*", b"LIMIT", b"0", b"0"], Context(None, 3, START_SECONDS)
            with suppress(EverwriteError):
                await self.router.gather(self.client, self.database, search, context, at_leaders=True)
            return encode(OK)
        if alias_target(present) is not None:
            raise CommandError(f"ERR '{shown(name)}' is an alias: choose another name, or run FT.ALIASDEL")
        raise CommandError("Index already exists")

    async def alter(self) -> bytes:
        """FT.ALTER."""
        while True:
            name, record = await self._resolve(self.command[1], "Unknown index name")
            # A field that the documents do not fit takes them out of the index for all users.
            self._check_keys(record, READ | WRITE)
            arguments = arguments_in(record)
            if await self._put(name, record, record_of(arguments + added_fields(arguments, self.command[2:]))) is None:
                return encode(OK)

    async def drop(self) -> bytes:
        """FT.DROPINDEX."""
        # Some releases of redis-py send an empty word in place of DD.
        for option in (deletes := [each for each in self.command[2:] if each]):
            if option.upper() != b"DD":
                raise unsupported("option of FT.DROPINDEX", option)
        record: bytes | None
        name, record = await self._resolve(self.command[1], "Unknown Index name")
        while record and alias_target(record) is None:
            self._check_keys(record, READ | WRITE)
            # The index goes last, so that an interrupted command can be repeated.
            while deletes and await self._delete_page(name):
                pass
            if not self.host.is_finalized():  # a leader of release 0.6 would keep the aliases
                for alias in aliases_of(self.host.store, database_number(self.database), name):
                    await self._put(alias, alias_record(name), b"")
            record = await self._put(name, record, b"")
        return encode(OK)

    async def add_alias(self) -> bytes:
        """FT.ALIASADD."""
        return await self._point(replaces=False)

    async def update_alias(self) -> bytes:
        """FT.ALIASUPDATE."""
        return await self._point(replaces=True)

    async def delete_alias(self) -> bytes:
        """FT.ALIASDEL."""
        present: bytes | None = await self._get(alias := self.command[1])
        while present is not None:
            if (target := alias_target(present)) is None:
                raise CommandError("Alias does not exist")
            await self._check_release_of(target)
            present = await self._put(alias, present, b"")
        return encode(OK)

    async def _point(self, *, replaces: bool) -> bytes:
        alias, name = _checked_name(self.command[1], "an alias"), self.command[2]
        if not (record := await self._get(name)) or alias_target(record) is not None:
            raise CommandError("Unknown index name (or name is an alias itself)")
        self._check_keys(record, READ | WRITE, name)
        expected = b""
        while (present := await self._put(alias, expected, alias_record(name))) is not None:
            if (target := alias_target(expected := present)) is None and present:
                raise CommandError("Alias conflicts with an existing index name")
            if target is not None and not replaces:
                raise CommandError("Alias already exists")
            if target is not None:
                await self._check_release_of(target)
        return encode(OK)

    async def _check_release_of(self, name: bytes) -> None:
        """Taking an alias from an index breaks its clients as dropping it does, so it needs the same rights."""
        if (record := await self._get(name)) and alias_target(record) is None:
            self._check_keys(record, READ | WRITE, name)

    def _check_keys(self, record: bytes, access: int, name: bytes = b"") -> None:
        definition, users = parse_definition(arguments_in(record)), self.host.directory.users
        with self.host.logging_denials(self.client):
            check_keys(users, self.user, self.command, self.database, definition, access, name)

    async def _put(self, name: bytes, expected: bytes, record: bytes) -> bytes | None:
        return await self.host.put_index(self.client, database_number(self.database), name, expected, record)

    async def _get(self, name: bytes) -> bytes:
        return await self._put(name, b"", b"") or b""

    async def _resolve(self, name: bytes, unknown: str) -> tuple[bytes, bytes]:
        """The name and the record of an index, as the leader has them."""
        if (target := alias_target(record := await self._get(name))) is not None:
            name, record = target, await self._get(target)
        if not record or alias_target(record) is not None:
            raise CommandError(unknown)
        return name, record

    async def _delete_page(self, name: bytes) -> bool:
        """Delete some documents. Returns whether there may be more."""
        search = [b"FT.SEARCH", name, b"*", b"NOCONTENT", b"LIMIT", b"0", b"%d" % DELETED_PER_PAGE]
        context = Context(None, 3, TIMEOUT_MS_MAX / 1000)
        page = decode(await self.router.gather(self.client, self.database, search, context, at_leaders=True))
        if isinstance(page, ReplyError):
            raise CommandError(str(page))
        if PARTLY_ELSEWHERE.encode() in page[b"warning"]:
            raise CommandError(f"RESIDENCY {PARTLY_ELSEWHERE}: use DD in a region that has them all")
        if self.client.closed:
            raise CommandError("ERR the client has gone, and with it the selected database")
        await self.host.sweeps.delete(self.client, [each[b"id"] for each in page[b"results"]])
        return len(page[b"results"]) == DELETED_PER_PAGE or bool(page[b"warning"])


def _checked_name(name: bytes, kind: str) -> bytes:
    if not 0 < len(name) <= NAME_BYTES_MAX:
        raise CommandError(f"ERR the name of {kind} has 1 to {NAME_BYTES_MAX} bytes")
    return name
