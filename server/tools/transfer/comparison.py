"""Compares a source's keys with the target's."""

import re
import time
from collections.abc import Callable, Iterable, Iterator
from itertools import groupby, islice
from operator import itemgetter
from typing import Final

from everwrite.errors import ServerError
from everwrite.server.commands.rdb.values import Entry, RdbError, Value
from everwrite.server.commands.types.form_table import BY_NAME, type_of
from everwrite.server.tools.transfer.key_set import KeySet
from everwrite.server.tools.transfer.report import Report
from everwrite.server.tools.transfer.scanner import Scanner
from everwrite.server.tools.transfer.scope import EVERYTHING, Scope

__all__ = [
    "ONLY_IN_TARGET",
    "TOLERANCE_MS",
    "TTLS_DIFFER",
    "batches",
    "difference",
    "differences",
    "lasts_until",
    "library_name",
    "server_differences",
    "verify_libraries",
]

ONLY_IN_TARGET: Final = "only in the target"
TTLS_DIFFER: Final = "the TTLs differ"
# Redis 6 reports and replicates TTLs as durations, and the two sides have their own clocks.
TOLERANCE_MS: Final = 2000
_BATCH_KEYS: Final = 500


def batches(entries: Iterable[Entry]) -> Iterator[tuple[int, dict[bytes, Entry]]]:
    """Runs of entries of one database, by key."""
    for database, group in groupby(entries, itemgetter(0)):
        while batch := {entry.key: entry for entry in islice(group, _BATCH_KEYS)}:
            yield database, batch


def differences(
    entries: Iterable[Entry], target: Scanner, report: Report, scope: Scope = EVERYTHING
) -> Iterator[tuple[Entry, str]]:
    """The source's `entries` that the target does not match, with the reason; then its other keys within `scope`."""
    with KeySet() as seen:
        for database, batch in batches(entries):
            copies, now_ms = _copies(target, database, seen.add_new(database, batch), None), int(time.time() * 1000)
            report.verified += len(copies)
            for copy in copies:
                if reason := difference(batch[copy.key], copy, now_ms):
                    yield batch[copy.key], reason
        yield from _others(target, seen, scope, report)


def server_differences(
    source: Scanner, target: Scanner, report: Report, scope: Scope, holds: Callable[[Entry], bool] = bool
) -> Iterator[tuple[Entry, str]]:
    """As `differences` for the keys of a server, but large collections are compared in pages, and not returned.

    `holds` tells whether the target can hold an entry or a page, and may remove a part that it cannot.
    """
    has_lookups = source.connection.is_at_least((6, 2)) is not False
    with KeySet() as seen:
        for database, keys in source.key_batches():
            ours, theirs = dict[bytes, bytes](), dict[bytes, bytes]()
            read = source.read(database, keys, ours if has_lookups else None)
            batch = {each.key: each for each in read if each.value is not None}
            held = seen.add_new(database, (key for key, entry in batch.items() if holds(entry)))
            copies, now_ms = _copies(target, database, held, theirs if has_lookups else None), int(time.time() * 1000)
            report.verified += len(copies)
            for copy in copies:
                entry = batch[copy.key]
                if copy.value is None or not (copy.key in ours or copy.key in theirs):
                    reason = difference(entry, copy, now_ms)
                else:
                    sides = source.at(copy.key), target.at(copy.key)
                    kinds = _kind(entry, ours), _kind(copy, theirs)
                    reason = _type_difference(*kinds) or _paged_difference(entry, kinds[0], sides, report, holds)
                    reason = reason or difference(entry._replace(value=b""), copy._replace(value=b""), now_ms)
                if reason:
                    yield entry, reason
        yield from _others(target, seen, scope, report)


def _copies(target: Scanner, database: int, keys: list[bytes], large: dict[bytes, bytes] | None) -> list[Entry]:
    if database in target.connection.databases:
        return target.read(database, keys, large)
    return [Entry(database, key, None) for key in keys]


def _others(target: Scanner, seen: KeySet, scope: Scope, report: Report) -> Iterator[tuple[Entry, str]]:
    for database, keys in target.key_batches():
        now_ms = int(time.time() * 1000)
        others = [key for key in seen.add_new(database, keys) if scope.has(database, key)]
        for copy in target.read_present(database, others, {}):
            absent = Entry(database, copy.key, None)
            if not report.has_skipped(absent) and (reason := difference(absent, copy, now_ms)):
                yield absent, reason


def _kind(entry: Entry, large: dict[bytes, bytes]) -> bytes:
    return large.get(entry.key) or type_of(entry.value).name


def _type_difference(source: bytes, target: bytes) -> str:
    return "" if source == target else f"a {source.decode()} in the source, a {target.decode()} in the target"


def _paged_difference(
    entry: Entry, kind: bytes, sides: tuple[Scanner, Scanner], report: Report, holds: Callable[[Entry], bool]
) -> str:
    readers = [side.reader(entry.database, entry.key) for side in sides]
    try:
        for one, other in BY_NAME[kind].paired(*readers):
            page = entry._replace(value=one)
            if holds(page) and (reason := _value_difference(one, other, int(time.time() * 1000) + TOLERANCE_MS)):
                break
        else:
            return ""
    except RdbError as error:
        report.skip(entry, str(error))
        return ""
    except ServerError as error:
        if error.code not in ("ERR", "NOGROUP", "WRONGTYPE"):
            raise
        reason = f"it has changed during the comparison: {error}"
    # It may have expired between two pages.
    return "" if 0 < entry.expiry_ms <= time.time() * 1000 + TOLERANCE_MS else reason


def verify_libraries(codes: Iterable[bytes], target: Scanner, report: Report) -> None:
    """Report the function libraries that the target lacks."""
    wanted = set(codes)
    for code in {code for each in target.servers() for code in wanted.difference(each.libraries().values())}:
        report.differ(None, f"the function library {library_name(code).decode()} is missing or differs")


def library_name(code: bytes) -> bytes:
    """The name in the first line of a function library."""
    return found[1] if (found := re.search(rb"name=(\w+)", code)) else b""


def difference(source: Entry, target: Entry, now_ms: int) -> str:
    """How two entries of a key differ; empty if they do not. What has expired, or is about to, may be absent."""
    if source.value == target.value and source.expiry_ms == target.expiry_ms:
        return ""
    soon_ms = now_ms + TOLERANCE_MS
    if source.value is None or target.value is None:
        present = target if source.value is None else source
        if present.value is None or lasts_until(present) <= soon_ms:
            return ""
        return "missing in the target" if present is source else ONLY_IN_TARGET
    if 0 < source.expiry_ms <= now_ms and not 0 < target.expiry_ms <= soon_ms:
        return ONLY_IN_TARGET
    if reason := _value_difference(source.value, target.value, soon_ms):
        return reason
    return "" if _same_expiry(source.expiry_ms, target.expiry_ms) else TTLS_DIFFER


def _value_difference(source: Value, target: Value, soon_ms: int) -> str:
    value_type = type_of(source)
    if reason := _type_difference(value_type.name, type_of(target).name):
        return reason
    return value_type.difference(source, target, soon_ms, _same_expiry)


def lasts_until(entry: Entry) -> float:
    """When the key or its last field expires, in Unix milliseconds."""
    end_ms = entry.expiry_ms or float("inf")
    form = type_of(entry.value)
    if (ttls := form.field_ttls(entry.value)) and len(ttls) == form.length(entry.value):
        return min(end_ms, max(ttls.values()))
    return end_ms


def _same_expiry(one_ms: int, other_ms: int) -> bool:
    return bool(one_ms) == bool(other_ms) and abs(one_ms - other_ms) <= TOLERANCE_MS
