"""Carries the definitions of search indexes between running servers, and names those that a file leaves out."""

import re
from collections.abc import Callable, Collection, Iterable, Sequence, Set
from contextlib import suppress
from functools import partial
from itertools import groupby
from typing import Final

from everwrite.client.replies import ErrorReply
from everwrite.server.services.backup.index_copies import (
    Described,
    IndexClient,
    IndexName,
    IndexRefused,
    definition_of,
    is_equivalent,
)
from everwrite.server.tools.transfer.connection import Connection, is_unknown_command
from everwrite.server.tools.transfer.report import Report

__all__ = ["DEFINES_INDEX", "IndexTransfer", "check_aliases", "read_indexes"]

# RediSearch replicates these under several names, such as FT._CREATEIFNX.
DEFINES_INDEX: Final = re.compile(rb"_?FT\._?(CREATE|ALTER|DROP)")
_CHANGES_ALIAS: Final = re.compile(rb"_?FT\._?ALIAS")
_KEPT: Final = "the target keeps its own, which differs: drop that with FT.DROPINDEX to get the source's"
_NOT_SHOWN: Final = "FT.INFO does not show TEMPORARY and SKIPINITIALSCAN, nor always EF_RUNTIME: they are left out"
# Nor does it show PHONETIC, but the plan of a query then has the sound of its word, on a line that starts with "<".
_SPOKEN_WORD: Final = b"smithereens"
_NO_ALIASES: Final = "any aliases of search indexes are left out: repeat FT.ALIASADD for them. "
_UNLISTED_ALIASES: Final = _NO_ALIASES + "Redis lists them only from release 8.10 on"
_ALIASES_SINCE: Final = 8, 10


def check_aliases(server: Connection, report: Report) -> None:
    """Refuse a source whose indexes have synonyms, phonetic fields, or aliases that it cannot list."""
    if not _is_everwrite(server) and (indexes := read_indexes(server, Report(lambda _: None))):
        if not _has_aliaslist(server):
            report.refuse(_UNLISTED_ALIASES)
        _check_expansions(server, indexes, report.refuse)


def _check_expansions(server: Connection, indexes: Collection[IndexName], left_out: Callable[[str], None]) -> None:
    synonyms = server.pipeline([(b"FT.SYNDUMP", each.name) for each in indexes], 0)
    plans = server.pipeline([(b"FT.EXPLAIN", each.name, _SPOKEN_WORD) for each in indexes], 0)
    sounds = [b" <" in plan if isinstance(plan, bytes) else plan for plan in plans]
    for what, replies in ("synonyms", synonyms), ("PHONETIC options", sounds):
        for index, reply in zip(indexes, replies, strict=True):
            if reply and not is_unknown_command(reply):
                cause = f", which cannot be listed ({reply})," if isinstance(reply, ErrorReply) else ""
                left_out(f"the {what} of the search index {index}{cause} are left out, so its queries would find less")


def _is_everwrite(server: Connection) -> bool:
    return "everwrite_version" in server.server_info


def _has_search(server: Connection) -> bool:
    # A probe would count as an error of the server, so it is the last resort.
    [modules] = server.pipeline([(b"INFO", b"modules")])
    if isinstance(modules, bytes) and modules.startswith(b"# Modules"):
        return b"search" in modules
    return not is_unknown_command(server.pipeline([(b"FT._LIST",)])[0])


def _client(server: Connection) -> IndexClient:
    return IndexClient(server.pipeline, is_everwrite=_is_everwrite(server))


def read_indexes(
    server: Connection, report: Report, on_unreadable: Callable[[str], None] | None = None
) -> dict[IndexName, Described | None] | None:
    """A server's indexes. None stands for the list, or for a definition, that it refuses.

    The reason goes to `on_unreadable`, or else to `Report.fall_short`.
    """
    if not _has_search(server):
        return {}
    client, found = _client(server), dict[IndexName, Described | None]()
    on_unreadable = on_unreadable or report.fall_short
    try:
        # RediSearch has indexes only in database 0, but lists them in each.
        names = client.names(*(server.databases if client.is_everwrite else [0]))
    except IndexRefused as error:
        info = server.info(b"modules")
        if info.get("search_number_of_indexes", info.get("search_indexes")) != "0":
            on_unreadable(f"any search indexes are left out, because FT._LIST was refused: {error}")
        return None
    replies = []
    for database, group in groupby(names, lambda each: each.database):
        replies += server.pipeline([(b"FT.INFO", each.name) for each in group], database)
    for index, reply in zip(names, replies, strict=True):
        try:
            if described := client.parse_info(index, reply):
                found[index] = described
        except IndexRefused as error:
            found[index] = None
            on_unreadable(f"the search index {index} is left out, because it cannot be read: {error}")
    if found and not _is_everwrite(server):
        report.warn(_NOT_SHOWN)
        _read_aliases(server, found, report)
        _check_expansions(server, found, report.fall_short)
    return found


def _has_aliaslist(server: Connection) -> bool:
    # A probe would count as an error of the server.
    release = re.findall(r"\d{1,9}", server.server_info.get("redis_version", ""))
    return tuple(map(int, release)) >= _ALIASES_SINCE


def _read_aliases(server: Connection, indexes: dict[IndexName, Described | None], report: Report) -> None:
    """Add the aliases to the indexes of a Redis server, or report that they are left out."""
    if not _has_aliaslist(server):
        report.fall_short(_UNLISTED_ALIASES)
        return
    replies = server.pipeline([(b"FT.ALIASLIST", each.name) for each in indexes], 0)
    for (index, described), reply in zip(indexes.items(), replies, strict=True):
        if not (isinstance(reply, list) and all(isinstance(each, bytes) for each in reply)):
            report.fall_short(_NO_ALIASES + "The source has refused FT.ALIASLIST")
        elif described:
            indexes[index] = described._replace(aliases=tuple(sorted(reply)), has_all_aliases=True)


def _added_fields(old: list[bytes], new: list[bytes], *, exact: bool) -> list[bytes]:
    """The last words of `new`, if it only adds those fields to `old`. Both are `Described.arguments`."""
    # Each field has the form `identifier AS name type ...`.
    starts = [at - 1 for at, word in enumerate(new) if word == b"AS"][old.count(b"AS") :]
    return new[starts[0] :] if starts and is_equivalent(old, new[: starts[0]], exact=exact) else []


class IndexTransfer:
    """Each method reads the source's current definitions, so it can be repeated. `targets` all get every index."""

    def __init__(self, source: Connection, targets: Sequence[Connection], report: Report) -> None:
        self._source, self.targets, self._report = source, targets, report
        self._target_has_search = False
        self._copied: dict[IndexName, Described] = {}
        # Refused replacements are not repeated, because each attempt rebuilds the old index.
        self._refused: dict[IndexName, tuple[list[bytes], str]] = {}

    def copy(
        self, followed: Iterable[tuple[int, bytes]], *, exclusive: bool, only_changes: bool = False
    ) -> list[tuple[int, bytes]]:
        """Create the missing indexes, and replace or drop the `followed` ones. Returns those to follow from now on.

        These are the indexes that it has created, and in an `exclusive` target also those that were equal.
        With `only_changes`, the targets are not asked about definitions that the last call has copied.
        """
        own, copied = {IndexName(*each) for each in followed}, dict[IndexName, Described]()
        if (wanted := read_indexes(self._source, self._report)) is None:
            return sorted(own)
        aliases = {IndexName(index.database, name) for index, each in wanted.items() if each for name in each.aliases}
        # Drops come last, so that an alias moves without a gap.
        for index in (*sorted(wanted), *sorted(own - wanted.keys())):
            try:
                if index not in wanted:
                    for target in self._holders(index):
                        target.drop(index)
                    own.remove(index)
                    self._report.notify(f"dropped the search index {index}, which the source no longer has")
                elif described := wanted[index]:
                    described = described._replace(size_bytes=0)
                    if only_changes and self._copied.get(index) == described:
                        copied[index] = described
                    elif holders := self._holders(index):
                        for target in holders:
                            if self._put(target, index, described.arguments, replace=index in own) or exclusive:
                                own.add(index)
                            self._put_aliases(target, index, described, aliases, own)
                        copied[index] = described
            except IndexRefused as error:
                self._report.skip(None, f"the search index {index}: {error}")
        self._copied, self._report.indexes = copied, len(copied)
        return sorted(own)

    def covers(self, command: bytes) -> bool:
        """Whether `copy` carries the effect of this command of the source's replication stream."""
        return bool(DEFINES_INDEX.match(command) or (_CHANGES_ALIAS.match(command) and _has_aliaslist(self._source)))

    def rehearse(self) -> None:
        """Count the indexes that an import would copy, and report the others."""
        for index, (arguments, *_) in self._definitions():
            try:
                definition_of(arguments)
                for target in self._holders(index):
                    if (present := target.describe(index)) and not self._matches(present, arguments):
                        raise IndexRefused(_KEPT)
                    self._report.indexes += 1
            except IndexRefused as error:
                self._report.skip(None, f"the search index {index}: {error}")

    def verify(self) -> None:
        """Report the indexes that a target lacks or defines in another way, and those that cannot be compared."""
        for index, (arguments, _, aliases, _) in self._definitions(partial(self._report.skip, None)):
            try:
                copies = [target.describe(index) for target in self._holders(index)]
                if not all(each and self._matches(each, arguments) for each in copies):
                    self._report.differ(None, f"the search index {index} is missing or differs")
                elif any(
                    x.resolve(index._replace(name=name)) != index for x in self._holders(index) for name in aliases
                ):
                    self._report.differ(None, f"the search index {index} lacks an alias")
            except IndexRefused as error:
                self._report.skip(None, f"the search index {index}: {error}")

    @property
    def _is_exact(self) -> bool:
        return _is_everwrite(self._source) and _is_everwrite(self.targets[0])

    def _matches(self, present: Described, arguments: list[bytes]) -> bool:
        return is_equivalent(present.arguments, arguments, exact=self._is_exact)

    def _definitions(self, on_unreadable: Callable[[str], None] | None = None) -> list[tuple[IndexName, Described]]:
        found = read_indexes(self._source, self._report, on_unreadable) or {}
        return [(index, described) for index, described in found.items() if described]

    def _holders(self, index: IndexName) -> list[IndexClient]:
        """The targets, unless they cannot have this index."""
        first = self.targets[0]
        self._target_has_search = self._target_has_search or _has_search(first)
        if not self._target_has_search:
            reason = "the target has no search"
        elif index.database and not (_is_everwrite(first) and index.database in first.databases):
            reason = "the target cannot index that database"
        else:
            return [_client(each) for each in self.targets]
        self._report.fall_short(f"the search index {index} is left out: {reason}")
        return []

    def _put(self, target: IndexClient, index: IndexName, arguments: list[bytes], *, replace: bool) -> bool:
        """Returns False if the target already has this definition."""
        present = None
        with suppress(IndexRefused):  # the user may still be allowed to create it
            present = target.describe(index)
        if present and self._matches(present, arguments):
            return False
        if present and replace:
            self._replace(target, index, present.arguments, arguments)
        else:
            self._create(target, index, arguments)
        return True

    def _put_aliases(
        self, target: IndexClient, index: IndexName, source: Described, wanted: Set[IndexName], own: Set[IndexName]
    ) -> None:
        """`wanted` are the aliases of all indexes. Only those of its `own` indexes are moved or dropped."""
        for name in source.aliases:
            try:
                target.put_alias(index, name, replace=False)
            except IndexRefused:
                if target.resolve(IndexName(index.database, name)) not in own:
                    raise
                target.put_alias(index, name, replace=True)
        if index in own and source.has_all_aliases:
            present = self._copied.get(index)
            with suppress(IndexRefused):  # the user may only be allowed to create it
                present = target.describe(index) if target.is_everwrite else present
            for alias in {IndexName(index.database, name) for name in (present.aliases if present else ())} - wanted:
                target.drop_alias(alias)

    def _create(self, target: IndexClient, index: IndexName, arguments: list[bytes]) -> None:
        if not target.create(index, arguments, exact=self._is_exact):
            raise IndexRefused(_KEPT)

    def _replace(self, target: IndexClient, index: IndexName, old: list[bytes], new: list[bytes]) -> None:
        """A target that refuses the `new` definition keeps the `old` one."""
        if (refused := self._refused.get(index)) and refused[0] == new:
            raise IndexRefused(refused[1])
        if target.is_everwrite:
            definition_of(new)
        if fields := _added_fields(old, new, exact=self._is_exact):
            with suppress(IndexRefused):  # then it is replaced
                target.add_fields(index, fields)
                return
        target.drop(index)
        try:
            self._create(target, index, new)
        except IndexRefused as error:
            self._refused[index] = new, str(error)
            try:
                self._create(target, index, old)
            except IndexRefused as second:
                raise IndexRefused(f"{error}; its earlier definition could not be restored: {second}") from None
            raise
