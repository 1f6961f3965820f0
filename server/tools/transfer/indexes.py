"""Carries the definitions of search indexes between running servers, and names those that a file leaves out."""

from __future__ import annotations

import re
from collections.abc import Iterable, Sequence
from typing import Final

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
from everwrite.util.quantities import plural

__all__ = ["DEFINES_INDEX", "IndexTransfer", "read_indexes", "warn_of_saved_indexes"]

# RediSearch replicates these under several names, such as FT._CREATEIFNX.
DEFINES_INDEX: Final = re.compile(rb"_?FT\._?(CREATE|ALTER|DROP)")
_KEPT: Final = "the target keeps its own, which differs: drop that with FT.DROPINDEX to get the source's"
_NOT_SHOWN: Final = (
    "FT.INFO does not show an index's aliases, synonyms, PHONETIC, TEMPORARY and SKIPINITIALSCAN, nor always "
    "EF_RUNTIME: if the source uses them, they are left out"
)


def warn_of_saved_indexes(count: int, report: Report) -> None:
    """Say that the indexes in an RDB file are left out."""
    if count:
        report.warn(
            f"the file defines {plural(count, 'search index', 'search indexes')}, which only a running server can "
            "describe: name that as the source, or repeat FT.CREATE after the import"
        )


def _is_everwrite(server: Connection) -> bool:
    return "everwrite_version" in server.server_info


def _has_search(server: Connection) -> bool:
    # A probe would count as an error of the server, so it is the last resort.
    [modules] = server.pipeline([(b"INFO", b"modules")])
    if isinstance(modules, bytes) and modules.startswith(b"# Modules"):
        return b"search" in modules
    return not is_unknown_command(server.pipeline([(b"FT._LIST",)])[0])


def read_indexes(server: Connection, report: Report) -> dict[IndexName, Described | None] | None:
    """A server's indexes. None stands for the list, or for a definition, that it refuses; `report` gets the reason."""
    if not _has_search(server):
        return {}
    client, found = IndexClient(server.pipeline), dict[IndexName, Described | None]()
    try:
        # RediSearch has indexes only in database 0, but lists them in each.
        names = [
            each for number in (server.databases if _is_everwrite(server) else [0]) for each in client.names(number)
        ]
    except IndexRefused as error:
        info = server.info(b"modules")
        if info.get("search_number_of_indexes", info.get("search_indexes")) != "0":
            report.warn(f"any search indexes are left out, because FT._LIST was refused: {error}")
        return None
    for index in names:
        try:
            if described := client.describe(index):
                found[index] = described
        except IndexRefused as error:
            found[index] = None
            report.warn(f"the search index {index} is left out, because it cannot be read: {error}")
    if found and not _is_everwrite(server):
        report.warn(_NOT_SHOWN)
    return found


class IndexTransfer:
    """Each method reads the source's current definitions, so it can be repeated. `targets` all get every index."""

    def __init__(self, source: Connection, targets: Sequence[Connection], report: Report) -> None:
        self._source, self._targets, self._report = source, targets, report

    def copy(self, followed: Iterable[tuple[int, bytes]], *, exclusive: bool) -> list[tuple[int, bytes]]:
        """Create the missing indexes, and replace or drop the `followed` ones. Returns those to follow from now on.

        These are the indexes that it has created, and in an `exclusive` target also those that were equal.
        """
        own, copied = {IndexName(*each) for each in followed}, set[IndexName]()
        if (wanted := read_indexes(self._source, self._report)) is None:
            return sorted(own)
        for index in sorted(own | wanted.keys()):
            try:
                if index not in wanted:
                    for target in self._holders(index):
                        target.drop(index)
                    own.remove(index)
                    self._report.notify(f"dropped the search index {index}, which the source no longer has")
                elif described := wanted[index]:
                    for target in self._holders(index):
                        if _put(target, index, described.arguments, replace=index in own) or exclusive:
                            own.add(index)
                        copied.add(index)
            except IndexRefused as error:
                self._report.skip(None, f"the search index {index}: {error}")
        self._report.indexes = len(copied)
        return sorted(own)

    def rehearse(self) -> None:
        """Count the indexes that an import would copy, and report the others."""
        for index, arguments in self._definitions():
            try:
                definition_of(arguments)
                for target in self._holders(index):
                    if (present := target.describe(index)) and not is_equivalent(present.arguments, arguments):
                        raise IndexRefused(_KEPT)
                    self._report.indexes += 1
            except IndexRefused as error:
                self._report.skip(None, f"the search index {index}: {error}")

    def verify(self) -> None:
        """Report the indexes that a target lacks, or defines in another way."""
        for index, arguments in self._definitions():
            try:
                copies = [target.describe(index) for target in self._holders(index)]
                if not all(each and is_equivalent(each.arguments, arguments) for each in copies):
                    self._report.differ(None, f"the search index {index} is missing or differs")
            except IndexRefused as error:
                self._report.skip(None, f"the search index {index}: {error}")

    def _definitions(self) -> list[tuple[IndexName, list[bytes]]]:
        found = read_indexes(self._source, self._report) or {}
        return [(index, described.arguments) for index, described in found.items() if described]

    def _holders(self, index: IndexName) -> list[IndexClient]:
        """The targets, unless they cannot have this index."""
        first = self._targets[0]
        if not _has_search(first):
            reason = "the target has no search"
        elif index.database and not (_is_everwrite(first) and index.database in first.databases):
            reason = "the target cannot index that database"
        else:
            return [IndexClient(each.pipeline) for each in self._targets]
        self._report.warn(f"the search index {index} is left out: {reason}")
        return []


def _put(target: IndexClient, index: IndexName, arguments: list[bytes], *, replace: bool) -> bool:
    """Returns False if the target already has this definition."""
    if present := target.describe(index):
        if is_equivalent(present.arguments, arguments):
            return False
        if replace:
            target.drop(index)
    if not target.create(index, arguments):
        raise IndexRefused(_KEPT)
    return True
