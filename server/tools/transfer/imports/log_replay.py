"""Computes the data that an append-only file ends with, in a scratch store.

The target gets only the result. So the log's flushes and deletes spare its other keys, a key outlives a TTL that was
extended later, and an interrupted import can be repeated.
"""

import time
from collections.abc import Iterable
from typing import BinaryIO, Final

from everwrite.client.replies import ErrorReply
from everwrite.errors import shown_key
from everwrite.server.commands.handlers.command_table import key_positions
from everwrite.server.commands.rdb.files import FileReader, write_file
from everwrite.server.commands.rdb.foreign_sketches import written_by
from everwrite.server.commands.rdb.values import Entry, RdbError, Stream
from everwrite.server.tools.transfer.connection import Connection, Words
from everwrite.server.tools.transfer.imports.replay import logged_commands
from everwrite.server.tools.transfer.indexes import DEFINES_INDEX
from everwrite.server.tools.transfer.loader import ARGUMENT_BYTES_MAX, Loader
from everwrite.server.tools.transfer.report import Report
from everwrite.server.tools.transfer.scanner import Scanner

__all__ = ["LogReplay"]

_BATCH_COMMANDS: Final = 2000
_BATCH_BYTES: Final = 1 << 20


class LogReplay:
    """Replays commands in `scratch`, from `scratch_server`. What it refuses goes to `report`. Methods raise
    RdbError."""

    def __init__(self, scratch: Connection, report: Report) -> None:
        self._scratch, self._report = Scanner(scratch, report), report
        self._now_ms = int(time.time() * 1000)
        self._database = self._batch_bytes = self._source_major = 0
        # Each command to send, with the logged one that it stands for.
        self._batch: list[tuple[Words, Words]] = []

    def load(self, base: FileReader) -> None:
        """Add the content of an RDB file, including its expired keys."""
        loader = Loader(self._scratch.connection, self._report, base)
        loader.replace(base.entries())
        loader.load_code(base.libraries, base.scripts)
        for text in sorted(base.left_out):
            self._report.refuse(text)
        major = base.auxiliary.get(b"redis-ver", b"")[:4].partition(b".")[0]
        self._source_major = int(major) if major.isdigit() else 0

    def run(self, commands: Iterable[Words]) -> None:
        """Run the commands of one file."""
        self._database = 0
        for words in commands:
            try:
                self._add(words)
            except IndexError, ValueError, StopIteration:
                raise RdbError(f"a command {_name(words)} has malformed arguments") from None
        self._send()

    def save(self, file: BinaryIO) -> None:
        """Write the result as an RDB file."""
        self._report.begin("saving the result")
        write_file(file, self._scratch.libraries().values(), map(self._with_current_times, self._scratch.entries()))

    def _add(self, words: Words) -> None:
        name, size = words[0], sum(map(len, words))
        if name == b"SELECT":
            if (database := int(words[1])) != self._database:
                self._send()
                self._database = database
            return
        self._report.commands += 1
        if name != b"FLUSHALL" and self._database not in self._scratch.connection.databases:
            self._skip(words, f"the target has no database {self._database}")
        elif name in (b"FLUSHALL", b"FLUSHDB"):
            self._send()
            self._scratch.delete_keys(self._scratch.key_batches(None if name == b"FLUSHALL" else [self._database]))
        elif DEFINES_INDEX.match(name):
            self._report.refuse(f"the log's commands on the search index {shown_key(words[1])} are left out")
        elif (sketch := written_by(name)) and len(words) > 1:
            self._report.skip(Entry(self._database, words[1], None), sketch.reason)
        elif size > ARGUMENT_BYTES_MAX and max(map(len, words)) > ARGUMENT_BYTES_MAX:
            self._skip(words, "a value is larger than 64 MiB")
        else:
            self._batch += [(each, words) for each in logged_commands(words, self._now_ms, self._source_major)]
            self._batch_bytes += size
            if len(self._batch) >= _BATCH_COMMANDS or self._batch_bytes >= _BATCH_BYTES:
                self._send()

    def _send(self) -> None:
        batch, self._batch, self._batch_bytes = self._batch, [], 0
        replies = self._scratch.connection.pipeline([sent for sent, _ in batch], self._database) if batch else []
        for (_, words), reply in zip(batch, replies, strict=True):
            if isinstance(reply, ErrorReply):
                self._skip(words, str(reply).partition(", with args")[0])

    def _skip(self, words: Words, reason: str) -> None:
        # Nearly every command that Everwrite lacks has its key first.
        at = (key_positions(words) or [1])[0]
        entry = Entry(self._database, words[at], None) if at < len(words) else None
        self._report.skip(entry, f"the logged command {_name(words)} was not applied: {reason}")

    def _with_current_times(self, entry: Entry) -> Entry:
        """By the scratch store's clock, every pending entry would be overdue."""
        for group in entry.value.groups if isinstance(entry.value, Stream) else ():
            for pending in (each for consumer in group.consumers for each in consumer.pending):
                pending.delivered_ms = self._now_ms
        return entry


def _name(words: Words) -> str:
    return words[0][:60].decode(errors="replace")
