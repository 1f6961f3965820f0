"""Reads a sample of the keys in a server or file, and changes nothing."""

import re
from collections import Counter, deque
from collections.abc import Iterable, Iterator, Sequence
from contextlib import ExitStack, contextmanager
from pathlib import Path
from typing import Any, Final, NamedTuple

from everwrite.client.replies import ErrorReply
from everwrite.errors import AuthenticationError, ConnectionLostError, ServerError, UnreachableError
from everwrite.server.commands.rdb.key_reader import as_map
from everwrite.server.commands.rdb.values import Entry, Set, Stream
from everwrite.server.commands.types.form_table import type_of
from everwrite.server.common.settings.presets.suggestions import NAME_BYTES_MAX, Sample
from everwrite.server.tools.transfer.connection import Connection, Endpoint, Words
from everwrite.server.tools.transfer.imports.inputs import open_input, open_reader, reading
from everwrite.server.tools.transfer.pacing import PacedConnection
from everwrite.server.tools.transfer.preflight import check_source
from everwrite.server.tools.transfer.redis_cluster import Primaries
from everwrite.server.tools.transfer.report import Report
from everwrite.server.tools.transfer.scanner import Scanner

__all__ = ["Page", "sample_entries", "sample_file", "sample_pages", "sample_server", "source_servers"]

# An empty Celery queue has no key, and a subscription by pattern is not listed. These sets name both.
_BINDINGS: Final = b"_kombu.binding."
# Kombu's default separator, the one in Celery's manual, and any other. A topic's pattern stands between the two.
_SEPARATORS: Final = (rb"\x06\x16", rb":", rb"[^\w.-]+?", rb"_+?")
_MEMBERS: Final = [re.compile(rb"(?s).*?(%b)(?:\^.*\$)?\1((?:(?!\1).)+)" % each) for each in _SEPARATORS]


class Page(NamedTuple):
    """Sampled keys with their types, which are empty if TYPE was refused. Each stands for `weight` keys."""

    database: int
    kinds: dict[bytes, bytes]
    weight: float


@contextmanager
def source_servers(source: Endpoint, report: Report, rate: int = 0) -> Iterator[list[PacedConnection]]:
    """A connection to `source`, or to each primary of its Redis Cluster; see `PacedConnection` for `rate`."""
    with ExitStack() as stack:
        seed = stack.enter_context(PacedConnection(source, report.notify, rate))
        check_source(seed, report, follow=False)
        servers = [seed]
        if seed.in_cluster_mode:
            try:
                (primaries := Primaries(seed)).refresh()
                servers = [
                    stack.enter_context(PacedConnection(each.endpoint, report.notify, rate)) for each in primaries.all
                ]
            except (AuthenticationError, ConnectionLostError, ServerError, UnreachableError) as error:
                report.warn(f"the other shards of this Redis Cluster were left out: {error}")
                seed.pipeline([(b"READONLY",)])
        yield servers


def sample_server(source: Endpoint, limit: int, report: Report) -> Sample:
    """Up to `limit` keys of each database and shard, and the channels. Raises what `Connection.call` raises."""
    sample = Sample([], [])
    report.begin("sampling")
    with source_servers(source, report) as servers:
        for server in servers:
            deque(sample_pages(server, limit, sample, report), 0)
    return sample


def sample_pages(server: Connection, limit: int, sample: Sample, report: Report) -> Iterator[Page]:
    """Add the channels and up to `limit` keys of each database to `sample`, and yield those keys.

    Redis scans in the order of a hash, so the first keys are a random sample.
    """
    [channels] = server.pipeline([(b"PUBSUB", b"CHANNELS")])
    if isinstance(channels, ErrorReply):
        report.warn(f"channels were left out: {channels}")
    else:
        sample.names.extend((None, name) for name in channels)
    refusals = list[ErrorReply]()
    for database in server.databases:
        seen, total = set[int](), 0
        for _, batch in Scanner(server, report).key_batches([database]):
            total = total or _count_keys(server, database)
            new = [key for key in dict.fromkeys(batch) if hash(key) not in seen]
            if keys := new[: limit - len(seen)]:
                seen.update(map(hash, keys))
                report.keys += len(keys)
                yield Page(database, _read_keys(server, database, keys, sample, refusals), max(total / limit, 1))
            if len(keys) < len(new):
                _warn_of_limit(database, limit, report)
                if not total:
                    report.warn(f"the keys of database {database} could not be counted without INFO or DBSIZE")
                break
    if refusals:
        report.warn(f"some keys were judged by their names alone: {refusals[0]}")


def sample_file(path: Path, limit: int, report: Report) -> Sample:
    """Up to `limit` keys of each database in an RDB or append-only file. Raises ConfigError and FormatError."""
    sample = Sample([], [])
    with open_input(path, report, must_be_whole=False) as file, reading(str(path)):
        deque(sample_entries(open_reader(file, "sampling", report).entries(), limit, sample, report), 0)
    return sample


def sample_entries(entries: Iterable[Entry], limit: int, sample: Sample, report: Report) -> Iterator[Entry]:
    """Add up to `limit` keys of each database to `sample`, and yield all `entries`."""
    counts = Counter[int]()
    for entry in entries:
        database, key, value, *_ = entry
        counts[database] += 1
        if counts[database] == limit + 1:
            _warn_of_limit(database, limit, report)
        if key.startswith(_BINDINGS) and isinstance(value, Set):
            _add(sample, database, key, _binding_facts(database, key, value.members))
        elif isinstance(value, Stream):
            _add(sample, database, key, _stream_facts(value.entries[-1:], [group.name for group in value.groups]))
        elif counts[database] <= limit and value is not None:
            _add(sample, database, key, [type_of(value).name])
        yield entry


def _count_keys(server: Connection, database: int) -> int:
    """The keys of a database; 0 if the server does not tell."""
    if listed := re.match(r"keys=(\d+)", server.info(b"keyspace").get(f"db{database}", "")):
        return int(listed[1])
    [count] = server.pipeline([(b"DBSIZE",)], database)
    return count if isinstance(count, int) else 0


def _read_keys(
    connection: Connection, database: int, keys: list[bytes], sample: Sample, errors: list[ErrorReply]
) -> dict[bytes, bytes]:
    """Add keys to the sample, and return their types. The first error, which leaves out facts, goes to `errors`."""

    def read(*commands: Words) -> list[Any]:
        replies = connection.pipeline(commands, database)
        errors[:] = [*errors, *(reply for reply in replies if isinstance(reply, ErrorReply))][:1]
        return [b"" if isinstance(reply, ErrorReply) else reply for reply in replies]

    kinds = dict(zip(keys, read(*((b"TYPE", key) for key in keys)), strict=True))
    for key, kind in kinds.items():
        if key.startswith(_BINDINGS):
            _add(sample, database, key, _binding_facts(database, key, *read((b"SMEMBERS", key))))
        elif kind == b"stream":
            entries, groups = read((b"XREVRANGE", key, b"+", b"-", b"COUNT", b"1"), (b"XINFO", b"GROUPS", key))
            _add(sample, database, key, _stream_facts(entries, [as_map(group)[b"name"] for group in groups]))
        else:
            _add(sample, database, key, [kind] if kind else [])
    return kinds


def _add(sample: Sample, database: int, key: bytes, facts: Iterable[bytes]) -> None:
    sample.names.append((database, name := key[:NAME_BYTES_MAX]))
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
