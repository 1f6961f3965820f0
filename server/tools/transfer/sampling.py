"""Reads a sample of the names in a server or file, and changes nothing."""

from __future__ import annotations

from collections import Counter
from itertools import islice
from pathlib import Path
from typing import Final

from everwrite.client.replies import ErrorReply
from everwrite.server.commands.rdb.values import Set
from everwrite.server.common.settings.presets.suggestions import NAME_BYTES_MAX
from everwrite.server.tools.transfer.connection import Connection, Endpoint
from everwrite.server.tools.transfer.inputs import open_input, open_reader, reading
from everwrite.server.tools.transfer.report import Report
from everwrite.server.tools.transfer.scanner import Scanner

__all__ = ["sample_file", "sample_server"]

# An empty Celery queue has no key. These sets name it, so each of their members is appended to the key.
_BINDINGS: Final = b"_kombu.binding."


def sample_server(source: Endpoint, limit: int, report: Report) -> list[bytes]:
    """Up to `limit` keys of each database, and the channels. Raises what `Connection.call` raises."""
    report.begin("sampling")
    with Connection(source, report.notify) as connection:
        [names] = connection.pipeline([(b"PUBSUB", b"CHANNELS")])
        if isinstance(names, ErrorReply):
            report.warn(f"channels were left out: {names}")
            names = []
        if connection.info(b"cluster").get("cluster_enabled") == "1":
            report.warn("this is one node of a Redis Cluster: repeat the command for each primary")
        for database in connection.databases:
            keys = (key for _, batch in Scanner(connection, report).key_batches([database]) for key in batch)
            for key in islice(keys, limit):
                if key.startswith(_BINDINGS):
                    names += (key + member for member in connection.call(b"SMEMBERS", key, database=database))
                else:
                    names.append(key[:NAME_BYTES_MAX])
            if next(keys, None) is not None:
                _warn_of_limit(database, limit, report)
    return list(names)


def sample_file(path: Path, limit: int, report: Report) -> list[bytes]:
    """Up to `limit` keys of each database in an RDB or append-only file. Raises ConfigError and FormatError."""
    names, counts = list[bytes](), Counter[int]()
    with open_input(path, report, must_be_whole=False) as file, reading(str(path)):
        for entry in open_reader(file, "sampling", report).entries():
            if entry.key.startswith(_BINDINGS) and isinstance(entry.value, Set):
                names += (entry.key + member for member in entry.value.members)
                continue
            counts[entry.database] += 1
            if counts[entry.database] <= limit:
                names.append(entry.key[:NAME_BYTES_MAX])
            elif counts[entry.database] == limit + 1:
                _warn_of_limit(entry.database, limit, report)
    return names


def _warn_of_limit(database: int, limit: int, report: Report) -> None:
    report.warn(f"database {database} has more keys than the sample of {limit:,}: raise --sample to find rare ones")
