"""An assessment from start to end: one pass over the source, a trial import of a sample, and the conclusions."""

import re
import time
from dataclasses import dataclass
from pathlib import Path
from typing import Any, Final

from everwrite.errors import AuthenticationError, ServerError
from everwrite.server.common.settings.presets.suggestions import Sample, suggest
from everwrite.server.common.util.key_groups import masked
from everwrite.server.tools.assessment import findings
from everwrite.server.tools.assessment.census import Census
from everwrite.server.tools.assessment.findings import Finding, Prefix, Trade
from everwrite.server.tools.assessment.sizing import REPLICAS, Machines, Sizes, batch_changes, size_cluster
from everwrite.server.tools.assessment.trial import Volumes, refused_code, try_import
from everwrite.server.tools.assessment.usage import Load, Usage, observe
from everwrite.server.tools.transfer.connection import Connection, Endpoint
from everwrite.server.tools.transfer.imports.inputs import open_input, open_reader, reading
from everwrite.server.tools.transfer.indexes import read_indexes
from everwrite.server.tools.transfer.report import Report
from everwrite.server.tools.transfer.sampling import sample_entries, sample_pages, source_servers
from everwrite.server.tools.transfer.scanner import Scanner
from everwrite.util.quantities import plural

__all__ = ["Assessment", "Options", "assess"]

_MULTI_KEY_COMMANDS: Final = {"exec", "eval", "evalsha", "fcall"}
_SENTINEL_CHANNEL: Final = "__sentinel__:hello"
# As Redis and Everwrite name a key in a refusal.
_QUOTED_KEY: Final = re.compile(r"(?s)(?<=the ').*(?=' key)")
# Below this, Redis's own buffers are much of its memory.
_CROSS_CHECK_BYTES_MIN: Final = 8 << 20


@dataclass(frozen=True)
class Options:
    """What to assess. `sample`: keys per database. `rate`: commands a second. `reads`, `writes`: assumed rates."""

    sample: int = 200_000
    rate: int = 10_000
    watch_seconds: int = 10
    reads: int | None = None
    writes: int | None = None


@dataclass(frozen=True)
class Assessment:
    """The result. `presets` counts sampled names, and `settings` are for the nodes. See docs/reference/assess.md."""

    keys: int
    types: dict[str, int]
    databases: dict[int, int]
    findings: list[Finding]
    presets: dict[str, int]
    prefixes: list[Prefix]
    trades: list[Trade]
    load: Load | None
    sizes: Sizes
    machines: Machines
    settings: dict[str, Any]
    not_seen: list[str]


def assess(source: Endpoint | Path, options: Options, report: Report) -> Assessment:
    """Assess a server or a file, and change neither. What a server refuses to show goes to `not_seen`.

    Raises FormatError for a damaged file, and what `Connection.call` raises if the server fails.
    """
    sample, census = Sample([], []), Census(report)
    indexes = {}
    unreadable: list[str] = []
    if isinstance(source, Path):
        usage, libraries = Usage(), _read_file(source, options, sample, census, report)
        report.warn("commands, settings, users and channels: a file has none, so assess the running server too")
    else:
        with source_servers(source, report, options.rate) as servers:
            usage = observe(servers, options.watch_seconds, report)
            libraries = _read_libraries(servers[0], report)
            for server in servers:
                _read_server(server, options, sample, census, report)
            listed = read_indexes(servers[0], report, unreadable.append) or {}
            indexes = {name: each for name, each in listed.items() if each}
    if (load := _load(usage.load, options)) is None:
        report.warn("load: for CPU and traffic, give --reads and --writes")
    volumes = _complete(try_import(census, batch_changes(load), report), census, usage, options, report)
    sizes, machines = size_cluster(volumes, load, sum(each.size_bytes for each in indexes.values()))

    suggestion = suggest(sample)
    found, settings = findings.of_settings(usage, uses_tls=isinstance(source, Path) or source.tls is not None)
    found = [*findings.of_commands(usage), *findings.of_keys(census), *found, *findings.of_users(usage)]
    found += (Finding("data", "missing", "function library", reason) for reason in refused_code(libraries))
    found += findings.of_indexes(indexes)
    found += (Finding("data", "missing", "search index", reason) for reason in unreadable)
    found += (Finding("data", "ordered", "preset", reason) for reason in suggestion.uncovered)
    if (None, _SENTINEL_CHANNEL.encode()) in sample.names:
        found.append(
            Finding("setting", "differs", "Sentinel", "Nodes answer as Sentinels: set `sentinel_master_name`.")
        )
    if (
        machines.nodes > REPLICAS
        and not usage.is_cluster
        and (usage.calls.keys() & _MULTI_KEY_COMMANDS or not usage.calls)
    ):
        text = "The regions are sharded, so the keys of one transaction or script need a common {hash tag}."
        found.append(Finding("command", "differs", "MULTI, EVAL", text))
    prefixes = [each for each in findings.other_prefixes(sample, suggestion) if each.pattern != _SENTINEL_CHANNEL]
    not_seen = [*report.warnings, *(problem["reason"] for problem in report.problems)]
    return Assessment(
        round(sum(census.types.values())),
        {name: round(count) for name, count in sorted(census.types.items())},
        {number: round(count) for number, count in sorted(census.databases.items())},
        found,
        suggestion.presets,
        prefixes,
        [*findings.trades(suggestion, prefixes)],
        load,
        sizes,
        machines,
        settings,
        [_QUOTED_KEY.sub(lambda key: masked(key[0]), text) for text in not_seen],
    )


def _read_file(path: Path, options: Options, sample: Sample, census: Census, report: Report) -> list[bytes]:
    """Returns the function libraries."""
    with open_input(path, report, must_be_whole=False) as file, reading(str(path)):
        reader = open_reader(file, "reading", report, census)
        now_ms = time.time() * 1000
        for entry in sample_entries(reader.entries(), options.sample, sample, report):
            report.keys += 1
            if 0 < entry.expiry_ms <= now_ms:
                report.expired += 1
            else:
                census.add_entry(entry)
    if report.expired:
        report.warn(f"{plural(report.expired, 'key has', 'keys have')} expired since the file was saved")
    for text in sorted(reader.left_out):
        report.warn(text)
    return reader.libraries


def _read_libraries(server: Connection, report: Report) -> list[bytes]:
    try:
        return [*Scanner(server, report).libraries().values()]
    except AuthenticationError:
        report.warn("functions were left out: the user lacks +function|list")
        return []


def _read_server(server: Connection, options: Options, sample: Sample, census: Census, report: Report) -> None:
    server.needs_all_databases = False
    if server.is_at_least((7, 2)):
        # The reads then leave the order of eviction alone.
        server.pipeline([(b"CLIENT", b"NO-TOUCH", b"ON")])
    listed = {int(name[2:]) for name in server.info(b"keyspace") if name[2:].isdecimal()}
    if hidden := sorted(listed - {*server.databases}):
        report.warn(f"database {', '.join(map(str, hidden))} was left out: the user lacks +select")
    elif not server.server_info and server.databases == [0]:
        report.warn("databases other than 0 were left out: SELECT was refused")
    scanner = Scanner(server, report)
    report.begin("sampling")
    try:
        for page in sample_pages(server, options.sample, sample, report):
            census.add_page(scanner, page)
        # A sample can miss them.
        for entry, sketch in scanner.foreign_sketches():
            census.name_sketch(entry, sketch)
    except (AuthenticationError, ServerError) as error:
        if isinstance(error, ServerError) and "unknown command" not in str(error):
            raise
        report.warn(f"keys were left out: {error}")


def _load(measured: Load | None, options: Options) -> Load | None:
    if options.reads is None and options.writes is None:
        return measured
    old = measured or Load()
    reads = old.reads if options.reads is None else options.reads
    writes = old.writes if options.writes is None else options.writes
    write_bytes = old.write_bytes * writes / old.writes if old.write_bytes and old.writes else None
    return Load(reads, writes, write_bytes, old.command_seconds * (reads + writes) / (old.reads + old.writes or 1e9))


def _complete(measured: Volumes, census: Census, usage: Usage, options: Options, report: Report) -> Volumes:
    """Add a guess for the keys that could not be measured."""
    counted = sum(census.types.values())
    if not counted and (census.unread or not report.keys) and usage.dataset_bytes > _CROSS_CHECK_BYTES_MIN:
        report.warn("no key could be measured, so the sizes are those of Redis's memory")
        return Volumes.guess(usage.dataset_bytes)
    if census.unread:
        guess = "count as average keys" if counted else "are missing from the sizes"
        report.warn(f"{plural(round(census.unread), 'key')} could not be measured, and {guess}")
        measured.add(measured, census.unread / (counted or 1))
    elif counted > options.sample and 0 < census.memory_bytes < 0.7 * usage.dataset_bytes - _CROSS_CHECK_BYTES_MIN:
        report.warn(
            f"the sample explains only {census.memory_bytes / usage.dataset_bytes:.0%} of Redis's memory, so it has "
            "probably missed large keys and the sizes are too low: raise --sample, or assess an RDB file"
        )
    return measured
