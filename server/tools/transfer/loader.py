"""Writes whole keys and functions to the target. Every write replaces, so it can be repeated."""

import math
import time
from collections import Counter, deque
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import suppress
from functools import partial
from typing import Final

from everwrite.client.replies import ErrorReply
from everwrite.errors import ConfigError, ConnectionLostError
from everwrite.server.commands.rdb import hyperloglog
from everwrite.server.commands.rdb.commands import Command
from everwrite.server.commands.rdb.files import FileReader
from everwrite.server.commands.rdb.values import Entry
from everwrite.server.commands.types.form_table import commands_of
from everwrite.server.services.backup.sketch_hashes import mixing_warning
from everwrite.server.tools.transfer.batch import Batch
from everwrite.server.tools.transfer.comparison import TOLERANCE_MS
from everwrite.server.tools.transfer.connection import Connection, is_transient, pack
from everwrite.server.tools.transfer.report import Report

__all__ = ["ARGUMENT_BYTES_MAX", "Loader"]

_BATCHES_IN_FLIGHT: Final = 3
# DBSIZE scans while a sharded region lacks a node, so it is left out once a batch has taken this long.
_COUNTED_SECONDS_MAX: Final = 0.5
# A longer argument makes a node close the connection.
ARGUMENT_BYTES_MAX: Final = 64 << 20

Check = Callable[[Iterable[tuple[int, Sequence[bytes]]]], object]


class Loader:
    """Writes to `target`, and tells `report` what it refuses. `file` is the reader of the entries, if they have one.

    `written` gets the keys after their writes. Raises what `Connection.call` raises.
    """

    def __init__(
        self, target: Connection, report: Report, file: FileReader | None = None, written: Check = list
    ) -> None:
        self._file, self._written = file, written
        self._hashes = target.sketch_hashes
        self._target = target
        self._report = report
        self._groups = True
        # While DBSIZE shows no other client's key: the keys written so far, by database.
        self._counts: Counter[int] | None = None
        self._checkpoints = 0

    def load(self, entries: Iterable[Entry], check: Check = list, *, empty: bool = False, checkpoints: int = 0) -> None:
        """Write the keys of a first copy, except those that have expired. An `empty` target has only `checkpoints`.

        `check` gets the keys before they are replaced. That costs as much as a string's write, so in an empty target
        it pauses while DBSIZE counts only these keys. Neither `check` nor `entries` may use the target's connection.
        """

        def checked() -> Iterator[Batch]:
            first_expiry_ms = math.inf
            for batch in self._batches(entries, first=True, absent=empty):
                # In DBSIZE, an expired key would make up for another client's.
                if (first_expiry_ms := min(first_expiry_ms, batch.first_expiry_ms)) < time.time() * 1000 + TOLERANCE_MS:
                    self._counts = None
                if batch.database not in (self._counts or ()):
                    check([(batch.database, batch.keys)])
                yield batch

        self._counts, self._checkpoints = Counter() if empty else None, checkpoints
        self._write(checked())

    def replace(self, entries: Iterable[Entry]) -> None:
        """Replace keys that have changed, or delete those without a value."""
        self._write(self._batches(entries))

    def load_code(self, libraries: Iterable[bytes], scripts: Iterable[bytes] = ()) -> None:
        """Load function libraries, replacing those of the same name, and scripts."""
        functions = [(b"FUNCTION", b"LOAD", b"REPLACE", code) for code in libraries]
        self._report.functions = len(functions)
        for words in (*functions, *((b"SCRIPT", b"LOAD", code) for code in scripts)):
            [reply] = self._target.pipeline([words])
            self._target.check_permission(reply)
            if isinstance(reply, ErrorReply):
                first_line = words[-1][:60].partition(b"\n")[0].decode(errors="replace")
                self._report.functions -= words[0] == b"FUNCTION"
                self._report.skip(None, f"the Lua code that begins with '{first_line}': {reply}")

    def _batches(self, entries: Iterable[Entry], *, first: bool = False, absent: bool = False) -> Iterator[Batch]:
        rest = iter(entries)
        entry = next(rest, None)
        while entry is not None:
            if not self._target.has_database(entry.database):
                self._report.skip(entry, f"the target has no database {entry.database}")
                entry = next(rest, None)
                continue
            batch, now_ms = Batch(entry.database, first and self._groups), int(time.time() * 1000) if first else 0
            entry = batch.fill(entry, rest, now_ms, partial(self._commands, now_ms, absent))
            self._report.keys += len(batch.keys) * first
            if batch.keys:
                yield batch

    def _commands(self, now_ms: int, absent: bool, entry: Entry) -> list[Command]:
        _, key, value, expiry_ms, _ = entry
        if value is None or 0 < expiry_ms <= now_ms:
            self._report.expired += value is not None
            return [(b"DEL", key)] if value is None else []
        if isinstance(value, bytes) and value.startswith(b"HYLL"):
            # Everwrite's own files have no auxiliary fields.
            value = hyperloglog.from_redis(value) if self._file and self._file.auxiliary else value
            if warning := mixing_warning(self._hashes, "imported", has_redis_hash=hyperloglog.has_redis_hash(value)):
                self._report.warn(warning)
        commands = commands_of(key, value, expiry_ms, replace=not absent)
        if any(map(_is_too_large, commands)):
            self._report.skip(entry, "a value is larger than 64 MiB")
            return []
        return commands

    def _write(self, encoded: Iterator[Batch]) -> None:
        # The node works on earlier batches while the next one is read and encoded.
        in_flight: deque[Batch] = deque()
        try:
            for batch in encoded:
                in_flight.append(batch)
                self._advance(in_flight, keep=_BATCHES_IN_FLIGHT)
        except ConfigError:
            self._advance(in_flight, keep=0)  # no collection stays half written
            raise
        self._advance(in_flight, keep=0)

    def _send(self, batch: Batch) -> None:
        batch.is_counted = self._counts is not None
        count = [pack((b"DBSIZE",))] * batch.is_counted
        self._target.send(b"".join([*map(pack, self._target.select(batch.database)), batch.data, *count]))

    def _advance(self, in_flight: deque[Batch], keep: int) -> None:
        """With `keep`, send the newest batch. Then read the replies of all batches but the newest `keep`."""
        failed: list[Entry] = []
        refused: list[Entry] = []
        sent = [(batch.database, batch.keys) for batch in in_flight]
        try:
            if keep:
                self._send(in_flight[-1])
            while len(in_flight) > (0 if failed or refused else keep):
                self._settle(in_flight[0], failed, refused)
                in_flight.popleft()
        except ConnectionLostError:
            failed += [entry for batch in in_flight for entry in (*batch.owners, *batch.grouped)]
            in_flight.clear()
        if failed or refused:
            self._counts = None
        if failed:
            self._retry(failed, refused)
        for entry in refused:
            self._report.keys = max(self._report.keys - 1, 0)
            # No part of a collection stays.
            self._target.pipeline([(b"DEL", entry.key)], entry.database)
        self._written(sent[: len(sent) - len(in_flight)])

    def _settle(self, batch: Batch, failed: list[Entry], refused: list[Entry]) -> None:
        """Read a batch's replies, and add its keys to those that may be retried and those that may not."""
        selects, started = len(self._target.select(batch.database)), time.monotonic()
        replies = self._target.receive(selects + batch.commands + batch.is_counted)
        if selects:
            self._target.check_permission(replies.pop(0))
        if batch.is_counted:
            self._count(batch, replies.pop(), time.monotonic() - started)
        if ErrorReply not in map(type, replies):
            return
        if error := next((each for each in replies[len(batch.owners) :] if isinstance(each, ErrorReply)), None):
            # Some keys cannot share a command, such as those of a SERIAL bucket. The retry writes them one by one.
            failed += batch.grouped
            self._groups &= is_transient(error)
            self._target.failure = f"{self._target.endpoint}: {error}"
        self._target.has_failed(replies)
        errors = [pair for pair in zip(batch.owners, replies, strict=False) if isinstance(pair[1], ErrorReply)]
        failed += [entry for entry, error in errors if is_transient(error)]
        handled = {id(entry) for entry in failed}
        for entry, error in errors:
            self._target.check_permission(error)
            if id(entry) not in handled:
                handled.add(id(entry))
                refused.append(entry)
                self._report.skip(entry, str(error))

    def _count(self, batch: Batch, size: object, seconds: float) -> None:
        if self._counts is not None:
            self._counts[batch.database] += len(batch.keys)
            expected = self._counts[batch.database] + self._checkpoints * (batch.database == 0)
            if size != expected or seconds > _COUNTED_SECONDS_MAX:
                self._counts = None

    def _retry(self, failed: list[Entry], refused: list[Entry]) -> None:
        attempts = self._target.attempts()
        next(attempts)
        while failed:
            next(attempts)
            entries, failed = {entry[:2]: entry for entry in failed}, []
            for batch in self._batches(entries.values()):
                with suppress(ConnectionLostError):
                    self._send(batch)
                    self._settle(batch, failed, refused)
                    continue
                failed += batch.owners


def _is_too_large(words: Command) -> bool:
    # A large element of a collection has a command of its own, except in a stream.
    checked = len(words) <= 5 or words[0] == b"XADD"
    return checked and any(isinstance(word, bytes) and len(word) > ARGUMENT_BYTES_MAX for word in words)
