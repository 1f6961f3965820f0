"""Writes the keys and functions of a running cluster to an RDB file."""

import os
import tempfile
from contextlib import closing
from pathlib import Path
from typing import BinaryIO, Final

from everwrite.client.replies import ErrorReply
from everwrite.crdt.database_keys import DATABASES
from everwrite.errors import ConfigError, EverwriteError, StorageError
from everwrite.feed.events import unpack
from everwrite.server.commands.rdb.files import FileWriter
from everwrite.server.commands.rdb.values import Unsupported
from everwrite.server.commands.types.form_table import type_of
from everwrite.server.tools.transfer.all_regions import AllRegions
from everwrite.server.tools.transfer.connection import Connection, Endpoint
from everwrite.server.tools.transfer.indexes import read_indexes
from everwrite.server.tools.transfer.key_set import KeySet
from everwrite.server.tools.transfer.preflight import check_readable
from everwrite.server.tools.transfer.report import Report
from everwrite.server.tools.transfer.source_coverage import await_coverage

__all__ = ["export_file"]

_CHANGES: Final = b"EW.CHANGES", b"FORMAT", b"MSGPACK"


def export_file(
    source: Endpoint, path: Path, version: int | None, report: Report, *, this_region_only: bool = False
) -> int:
    """Replace `path`, atomically, by an RDB file of at most `version`, and return the version that it has.

    Only its owner may read the file. Raises StorageError if it cannot be written.
    """
    report.method = "scan"
    path = path.resolve()
    if path.exists() and not path.is_file():
        raise ConfigError(f"{path} is not a regular file")
    with Connection(source, report.notify) as connection, closing(AllRegions(connection, report)) as keys:
        partial: Path | None = None
        try:
            descriptor, name = tempfile.mkstemp(".partial", f".{path.name}.", path.parent)
            partial = Path(name)
            with os.fdopen(descriptor, "w+b") as file:
                version = _write(keys, file, version, report, this_region_only)
                file.flush()
                os.fsync(descriptor)
            partial.replace(path)
        except EverwriteError:
            raise
        except OSError as error:
            raise StorageError(f"cannot write {path}: {error.strerror}") from None
        finally:
            if partial is not None:
                partial.unlink(missing_ok=True)
    return version


def _write(source: AllRegions, file: BinaryIO, version: int | None, report: Report, this_region_only: bool) -> int:
    check_readable(source)
    writer = FileWriter(file, version)
    coverage = await_coverage(source.connection, report, report.refuse, is_export=True)
    if coverage and not this_region_only:
        source.add_others(coverage, range(DATABASES), report.refuse)
    cursors = _feed_cursors(source.connection, report) if coverage else {}
    report.begin("exporting")
    for name, code in source.libraries().items():
        try:
            writer.library(code)
            report.functions += 1
        except Unsupported as error:
            report.skip(None, f"the function library {name.decode(errors='replace')}: {error}")
    for index in read_indexes(source.connection, report) or ():
        report.refuse(f"the search index {index} is left out: only an export with --to carries definitions")
    # A scan repeats keys when a partition moves, and Redis refuses a file that has a key twice.
    with KeySet() as seen:
        for database, keys in source.key_batches():
            for entry in source.read(database, seen.add_new(database, keys)):
                try:
                    if entry.value is not None:
                        writer.entry(entry)
                        report.keys += 1
                    if module := type_of(entry.value).module:
                        report.warn(
                            f"the file has {module} documents, so only a server with a {module} module can load it"
                        )
                except Unsupported as error:
                    report.skip(entry, str(error))
    writer.finish()
    if any(_was_written(source.connection, *each) for each in cursors.items()):
        report.fall_short(
            "the cluster was written during the export, so the file lacks some writes, and may have part of a "
            "transaction: stop the writers and repeat the command, or use `everwrite backup`"
        )
    return writer.version


def _feed_cursors(node: Connection, report: Report) -> dict[int, bytes]:
    """The end of each database's change feed, which has the writes of all nodes and regions."""
    cursors = {}
    for database in node.databases:
        [reply] = node.pipeline([_CHANGES], database)
        if isinstance(reply, ErrorReply):
            report.refuse(f"a client that writes during the export would go unnoticed, since EW.CHANGES fails: {reply}")
            return {}
        cursors[database] = reply[0]
    return cursors


def _was_written(node: Connection, database: int, cursor: bytes) -> bool:
    """Whether the feed has anything but expiry after a cursor. It may have, if it cannot be read."""
    caught_up = False
    while not caught_up:
        [reply] = node.pipeline([(*_CHANGES, b"CURSOR", cursor)], database)
        if isinstance(reply, ErrorReply):
            return True
        cursor, events, caught_up = reply
        if any(event.op != "expire" for event in unpack(events)):
            return True
    return False
