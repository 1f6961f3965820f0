"""Reads a sample of the keys in a server or file, and changes nothing."""

from __future__ import annotations

import re
from collections import Counter
from collections.abc import Iterable, Iterator, Sequence
from pathlib import Path
from typing import Any, Final

from everwrite.client.replies import ErrorReply
from everwrite.server.commands.rdb.key_reader import as_map
from everwrite.server.commands.rdb.types import type_of
from everwrite.server.commands.rdb.values import Set, Stream
from everwrite.server.common.settings.presets.suggestions import NAME_BYTES_MAX, Sample
from everwrite.server.tools.transfer.connection import Connection, Endpoint, Words
from everwrite.server.tools.transfer.inputs import open_input, open_reader, reading
from everwrite.server.tools.transfer.report import Report
from everwrite.server.tools.transfer.scanner import Scanner

__all__ = ["sample_file", "sample_server"]

# An empty Celery queue has no key, and a subscription by pattern is not listed. These sets name both.
_BINDINGS: Final = b"_kombu.binding."
# Kombu's default separator, the one in Celery's manual, and any other. A topic's pattern stands between the two.
_SEPARATORS: Final = (rb"\x06\x16", rb":", rb"[^\w.-]+?", rb"_+?")
_MEMBERS: Final = [re.compile(rb"(?s).*?(%b)(?:\^.*\$)?\1((?:(?!\1).)+)" % each) for each in _SEPARATORS]


def sample_server(source: Endpoint, limit: int, report: Report) -> Sample:
    """Up to `limit` keys of each database, and the channels. Raises what `Connection.call` raises."""
    report.begin("sampling")
    with Connection(source, report.notify) as connection:
        [channels] = connection.pipeline([(b"PUBSUB", b"CHANNELS")])
        if isinstance(channels, ErrorReply):
            report.warn(f"channels were left out: {channels}")
            channels = []
        if connection.info(b"cluster").get("cluster_enabled") == "1":
            report.warn("this is one node of a Redis Cluster: repeat the command for each primary")
        sample, refusals = Sample(list(channels), []), list[ErrorReply]()
        for database in connection.databases:
            left = limit
            for _, batch in Scanner(connection, report).key_batches([database]):
                if keys := batch[:left]:
                    refusals += _read_keys(connection, database, keys, sample)[:1]
                if (left := left - len(batch)) < 0:
                    _warn_of_limit(database, limit, report)
                    break
    if refusals:
        report.warn(f"some keys were judged by their names alone: {refusals[0]}")
    return sample


def sample_file(path: Path, limit: int, report: Report) -> Sample:
    """Up to `limit` keys of each database in an RDB or append-only file. Raises ConfigError and FormatError."""
    sample, counts = Sample([], []), Counter[int]()
    with open_input(path, report, must_be_whole=False) as file, reading(str(path)):
        for database, key, value, *_ in open_reader(file, "sampling", report).entries():
            counts[database] += 1
            if counts[database] == limit + 1:
                _warn_of_limit(database, limit, report)
            if key.startswith(_BINDINGS) and isinstance(value, Set):
                _add(sample, key, _binding_facts(database, key, value.members))
            elif isinstance(value, Stream):
                _add(sample, key, _stream_facts(value.entries[-1:], [group.name for group in value.groups]))
            elif counts[database] <= limit and value is not None:
                _add(sample, key, [type_of(value).name])
    return sample


def _read_keys(connection: Connection, database: int, keys: list[bytes], sample: Sample) -> list[ErrorReply]:
    """Add keys to the sample. Returns the errors, which leave a key without facts."""
    errors = list[ErrorReply]()

    def read(*commands: Words) -> list[Any]:
        replies = connection.pipeline(commands, database)
        errors.extend(reply for reply in replies if isinstance(reply, ErrorReply))
        return [[] if isinstance(reply, ErrorReply) else reply for reply in replies]

    for key, kind in zip(keys, read(*((b"TYPE", key) for key in keys)), strict=True):
        if key.startswith(_BINDINGS):
            _add(sample, key, _binding_facts(database, key, *read((b"SMEMBERS", key))))
        elif kind == b"stream":
            entries, groups = read((b"XREVRANGE", key, b"+", b"-", b"COUNT", b"1"), (b"XINFO", b"GROUPS", key))
            _add(sample, key, _stream_facts(entries, [as_map(group)[b"name"] for group in groups]))
        else:
            _add(sample, key, [kind] if kind else [])
    return errors


def _add(sample: Sample, key: bytes, facts: Iterable[bytes]) -> None:
    sample.names.append(name := key[:NAME_BYTES_MAX])
    sample.facts.extend(b"%b\0%b" % (name, fact[:NAME_BYTES_MAX]) for fact in facts)


def _binding_facts(database: int, key: bytes, members: Iterable[bytes]) -> Iterator[bytes]:
    yield b"channel /%d.%b" % (database, key.removeprefix(_BINDINGS))
    for member in members:
        if match := next(filter(None, (pattern.fullmatch(member[: 3 * NAME_BYTES_MAX]) for pattern in _MEMBERS)), None):
            yield b"queue " + match[2]


def _stream_facts(newest: Sequence[Sequence[Any]], groups: list[bytes]) -> list[bytes]:
    field = newest[0][1][0] if newest else b""
    return [b"stream", *(b"stream %b %b" % (field, group) for group in groups)]


def _warn_of_limit(database: int, limit: int, report: Report) -> None:
    report.warn(f"database {database} has more keys than the sample of {limit:,}: raise --sample to find rare ones")
