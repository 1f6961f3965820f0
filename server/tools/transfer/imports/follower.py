"""Applies the replication stream to the target, so that no command takes effect twice.

Before a batch is sent, the checkpoint records its end. A command that may have been applied is never sent again:
its keys are copied from the source instead, as are those of a command that the target refuses. A copy is read together
with the source's offset, and the commands up to that offset are skipped for its key. None of this needs a
transaction, so it holds whatever nodes or regions own the keys.
"""

import re
import time
from collections.abc import Callable, Iterable, Iterator
from functools import cached_property
from itertools import groupby, islice
from operator import itemgetter
from typing import Any, Final, NamedTuple

import hiredis

from everwrite.client.replies import ErrorReply
from everwrite.errors import ConnectionLostError, ProtocolError, ServerError
from everwrite.server.commands.rdb.foreign_sketches import FOREIGN, written_by
from everwrite.server.commands.rdb.values import Document, Entry, Pending, StreamId
from everwrite.server.commands.types.form_table import BY_NAME, TYPES
from everwrite.server.commands.types.forms import Form
from everwrite.server.tools.transfer.checkpoint import Checkpoint, Position
from everwrite.server.tools.transfer.comparison import TOLERANCE_MS
from everwrite.server.tools.transfer.connection import Words, is_unknown_command, pack, parse_info
from everwrite.server.tools.transfer.imports.overwrite_guard import OverwriteGuard
from everwrite.server.tools.transfer.imports.replay import Key, Step, has_diverged, step_of
from everwrite.server.tools.transfer.imports.replica import ReplicaLink
from everwrite.server.tools.transfer.imports.source import RESHARDED
from everwrite.server.tools.transfer.indexes import IndexTransfer
from everwrite.server.tools.transfer.loader import Loader
from everwrite.server.tools.transfer.redis_cluster import Shard
from everwrite.server.tools.transfer.report import Report
from everwrite.server.tools.transfer.scanner import Scanner, decode_dump
from everwrite.server.tools.transfer.scope import Scope, unused_key

__all__ = ["Follower"]

# After a lost connection: for the node to finish the commands that it has read.
SETTLE_SECONDS = 1.0
_BATCH_BYTES: Final = 1 << 18
_COPY_KEYS: Final = 256
# A larger command would block the node for too long; the loader writes its keys in parts.
_COMMAND_BYTES_MAX: Final = 4 << 20
_IGNORED: Final = frozenset({b"PING", b"REPLCONF", b"MULTI", b"EXEC", b"PUBLISH", b"SPUBLISH"})
_DELETES: Final = frozenset({b"DEL", b"UNLINK"})
_WITHOUT_KEYS: Final = frozenset({b"FLUSHALL", b"FLUSHDB", b"SWAPDB", b"FUNCTION", b"SCRIPT", b"RREPLAY"})
_MEMBER_TTLS: Final = frozenset({b"EXPIREMEMBER", b"EXPIREMEMBERAT", b"PEXPIREMEMBERAT"})
# RediSearch calls the name of an index, an alias or a dictionary a key.
_SEARCH_SETTINGS: Final = re.compile(rb"_?FT\._?(ALIAS|SYN|DICT)")


class _Command(NamedTuple):
    words: Words
    end: int
    size: int
    received_ms: int


class Follower:
    """Follows `link`, which starts at `stream.applied`. That is one of the streams of `position`, which it saves.

    Attributes:
        live_deletes: Once it is set to 0, counts the deletes of keys and fields that were not about to expire.
    """

    def __init__(
        self,
        link: ReplicaLink,
        source: Scanner,
        target: Scanner,
        checkpoint: Checkpoint,
        position: Position,
        stream: Position,
        guard: OverwriteGuard,
        indexes: IndexTransfer,
        report: Report,
    ) -> None:
        self.live_deletes: int | None = None
        self._guard = guard
        self._link = link
        self._source = source
        self._target = target
        self._checkpoint = checkpoint
        self._position, self._stream = position, stream
        self._report = report
        self._loader = Loader(target.connection, report)
        self._indexes = indexes
        self._scope = Scope(source.connection.slots if isinstance(source.connection, Shard) else None)
        self._parser = hiredis.Reader()
        self._parsed = stream.applied
        # An earlier process may have applied the commands up to here.
        self._in_doubt = stream.sent
        # The keys that were copied, and the offset of each copy while it is ahead of the stream.
        self._ahead: dict[Key, int] = {}
        self._pruned_size = 0
        self._oldest_ms = 0
        # A transaction of Redis Cluster cannot span slots.
        self._transaction_keys = 1 if source.connection.in_cluster_mode else _COPY_KEYS
        [dump] = source.connection.pipeline([(b"DUMP", unused_key(source.connection))])
        self._may_dump = not isinstance(dump, ErrorReply) or str(dump).startswith("MOVED")

    @cached_property
    def _types(self) -> list[Form[Any]]:
        # A command that the source refuses to queue would abort the transaction that reads a key as every type.
        [document] = self._source.connection.pipeline([(b"JSON.GET", b"")])
        has_json = not (is_unknown_command(document) or str(document).startswith("NOPERM"))
        return [each for each in TYPES if has_json or each.holder is not Document]

    def lag(self) -> tuple[int | None, float]:
        """The bytes that wait to be applied, unknown while the link is down, and the age of the oldest in seconds."""
        waiting = self._link.received - self._stream.applied
        since = self._oldest_ms / 1000 if waiting and self._oldest_ms else self._link.down_since or time.time()
        return None if self._link.down_since else waiting, max(time.time() - since, 0)

    def catch_up(self) -> None:
        """Apply what the source has done up to now."""
        self._source.connection.patience_seconds = self._target.connection.patience_seconds = 60
        # What has arrived is applied even if the source is gone.
        received = self._link.received
        while self._stream.applied < received and self.advance():
            pass
        self._save()
        goal = int(self._source.connection.info(b"replication").get("master_repl_offset", self._link.received))
        while self._stream.applied < max(goal, self._in_doubt):
            self.advance()
        self._copy_delivery_counts()
        self._save()

    def _copy_delivery_counts(self) -> None:
        """Redis does not replicate that a consumer has read its pending entries again."""
        used = self._source.connection.info(b"commandstats")
        if used and "cmdstat_xreadgroup" not in used:
            return
        for database, key in self._source.streams():
            if database not in self._target.connection.databases or not (
                wanted := _pending(self._source, database, key)
            ):
                continue
            claims: list[Words] = [
                (b"XCLAIM", key, *name[:2], b"0", b"%d-%d" % each.id, b"TIME", b"%d" % wanted[name].delivered_ms,
                 b"RETRYCOUNT", b"%d" % wanted[name].deliveries, b"JUSTID")
                for name, each in _pending(self._target, database, key).items()
                if wanted.get(name, each).deliveries != each.deliveries
            ]  # fmt: skip
            with self._guard.writing([(database, key)] * bool(claims)):
                self._copy(self._replay([Step([(database, key)], [words]) for words in claims]))

    def advance(self, wait_seconds: float = 0.1) -> bool:
        """Apply one batch, or wait for one. Returns whether there was one."""
        commands = self._next_batch(wait_seconds)
        if not commands:
            self._oldest_ms = 0
            self._save()
            return False
        self._oldest_ms = commands[0].received_ms
        self._save(commands[-1].end)
        database = self._stream.database
        steps: list[tuple[Step, int]] = []
        indexes_changed = False
        for words, end, size, received_ms in commands:
            if words[0] == b"SELECT":
                database = int(words[1])
            elif words[0] == b"RESTORE-ASKING" and self._position.shards:
                # The key's delete is in another stream, and may be applied later.
                raise ServerError(RESHARDED)
            elif words[0] in _WITHOUT_KEYS:
                self._run(steps)
                steps = []
                self._run_without_keys(words, database)
                indexes_changed |= words[0].startswith(b"FLUSH")
            elif self._indexes.covers(words[0]):
                indexes_changed = True
            elif sketch := written_by(words[0]):
                # The target's key is left alone, since the application may be filling it again.
                self._report.skip(Entry(database, words[1], None), sketch.reason)
            elif words[0] not in _IGNORED:
                step = step_of(words, database, received_ms, self._keys_of)
                if not step.keys or words[0] in _MEMBER_TTLS or _SEARCH_SETTINGS.match(words[0]):
                    self._report.skip(None, f"the command {words[0][:60].decode(errors='replace')} is not supported")
                    continue
                if self.live_deletes is not None and words[0] in (*_DELETES, b"HDEL"):
                    self.live_deletes += self._deletes_live_data(words, database)
                copied = end <= self._in_doubt or size > _COMMAND_BYTES_MAX
                steps.append((Step(step.keys, []) if copied else step, end))
        self._run(steps)
        if indexes_changed:
            self._position.indexes = self._indexes.copy(self._position.indexes, exclusive=self._position.exclusive)
        self._stream.applied = self._link.applied = applied = commands[-1].end
        self._stream.database = database
        if len(self._ahead) > 2 * self._pruned_size or applied >= self._stream.sent:
            self._ahead = {key: offset for key, offset in self._ahead.items() if offset > applied}
            self._pruned_size = len(self._ahead)
        return True

    def _deletes_live_data(self, words: Words, database: int) -> bool:
        target = self._target.connection
        if database not in target.databases:
            return False
        if words[0] == b"HDEL":
            [ttls] = target.pipeline([(b"HPTTL", words[1], b"FIELDS", b"%d" % (len(words) - 2), *words[2:])], database)
        else:
            ttls = target.pipeline([(b"PTTL", key) for key in words[1:]], database)
        return isinstance(ttls, list) and any(isinstance(ms, int) and (ms == -1 or ms > TOLERANCE_MS) for ms in ttls)

    def _save(self, sent: int = 0) -> None:
        self._stream.sent = max(self._stream.sent, sent)
        self._stream.replication_id = self._link.replication_id
        self._position.skipped = self._report.skipped
        self._checkpoint.save(self._position)

    def _next_batch(self, wait_seconds: float) -> list[_Command]:
        commands: list[_Command] = []
        start = self._parsed
        while self._parsed - start < _BATCH_BYTES and (chunk := self._link.next_chunk(0 if commands else wait_seconds)):
            self._parser.feed(chunk[1])
            try:
                while (words := self._parser.gets()) is not False:
                    # Redis encodes a command in only one way, so this is its size in the stream.
                    size = len(pack(tuple(words)))
                    self._parsed += size
                    commands.append(_Command((words[0].upper(), *words[1:]), self._parsed, size, chunk[0]))
            except hiredis.ProtocolError, TypeError, AttributeError, IndexError:
                raise ProtocolError(f"the source's replication stream is malformed at offset {self._parsed}") from None
        return commands

    def _keys_of(self, words: Words) -> list[bytes]:
        [reply] = self._source.connection.pipeline([(b"COMMAND", b"GETKEYS", *words)])
        self._source.connection.check_permission(reply)
        return reply if isinstance(reply, list) else []

    def _run(self, steps: list[tuple[Step, int]]) -> None:
        """Send the steps that can be replayed, each with its end offset, and copy the keys of the others."""
        stale: set[Key] = set()
        sent = []
        for step, end in steps:
            behind = [key for key in step.keys if self._ahead.get(key, 0) < end] if self._ahead else step.keys
            usable = step.keys[0][0] in self._target.connection.databases
            if step.commands and usable and len(behind) == len(step.keys) and stale.isdisjoint(behind):
                sent.append(step)
            else:
                stale.update(behind)
        written = stale.union(*(step.keys for step in sent if step.commands[0][0] not in _DELETES))
        keys = written.union(*(step.keys for step in sent))
        with self._guard.writing(keys, deleted=keys - written):
            self._copy(stale | self._replay(sent))

    def _replay(self, steps: list[Step]) -> set[Key]:
        """Send steps, once. Returns the keys that may now differ from the source."""
        target = self._target.connection
        commands: list[tuple[Words, list[Key]]] = []
        for database, group in groupby(steps, lambda step: step.keys[0][0]):
            commands += [(words, []) for words in target.select(database)]
            commands += [(words, step.keys) for step in group for words in step.commands]
        if not commands:
            return set()
        try:
            target.send(b"".join([pack(words) for words, _ in commands]))
            replies = target.receive(len(commands))
        except ConnectionLostError:
            time.sleep(SETTLE_SECONDS)
            return {key for step in steps for key in step.keys}
        self._report.commands += len(steps)
        wrong: set[Key] = set()
        for (words, keys), reply in zip(commands, replies, strict=True):
            if not keys:
                target.check_permission(reply)
            if has_diverged(words, reply) or (wrong and not wrong.isdisjoint(keys)):
                wrong.update(keys)
        return wrong

    def _copy(self, keys: Iterable[Key]) -> None:
        for database, group in groupby(sorted(keys), itemgetter(0)):
            while names := [key for _, key in islice(group, _COPY_KEYS)]:
                copies = self._read(database, names)
                self._save(max(offset for _, offset in copies))
                self._ahead |= {(database, entry.key): offset for entry, offset in copies}
                self._loader.replace(entry for entry, _ in copies)
                self._report.recopied += len(copies)

    def _read(self, database: int, keys: list[bytes]) -> list[tuple[Entry, int]]:
        """Keys of the source, each with the offset at which it was read."""
        source, copies = self._source, {}
        # A value that the target cannot hold is not read: it may be large, and change all the time.
        for key, (kind,), expiry, offset in self._read_atomically(database, keys, lambda key: [(b"TYPE", key)]):
            if kind not in BY_NAME:
                self._skip_type(database, key, kind)
                copies[key] = source.entry(database, key, None, expiry), offset
        dumped = [key for key in keys if key not in copies and self._may_dump]
        for key, (dump,), expiry, offset in self._read_atomically(database, dumped, lambda key: [(b"DUMP", key)]):
            if not isinstance(value := decode_dump(dump), Exception):
                copies[key] = source.entry(database, key, value, expiry), offset
        rest = [key for key in keys if key not in copies]
        for key, (kind, *replies), expiry, offset in self._read_atomically(database, rest, self._reads_of_every_type):
            value, by_name = None, {each.name: reply for each, reply in zip(self._types, replies, strict=True)}
            if (reply := by_name.get(kind)) is not None:
                # The TTLs of fields are read later than the offset. The stream sets them again if they have changed.
                value = source.read_without_dump(database, key, kind, reply)
            elif kind not in by_name:
                self._skip_type(database, key, kind)
            copies[key] = source.entry(database, key, value, expiry), offset
        return [*copies.values()]

    def _skip_type(self, database: int, key: bytes, kind: bytes) -> None:
        if kind in FOREIGN:
            self._report.skip(Entry(database, key, None), FOREIGN[kind].reason)
        elif kind != b"none":
            cause = "needs +dump or +json.get" if kind in BY_NAME else "is not supported"
            self._report.skip(Entry(database, key, None), f"the type {kind.decode()} {cause}")

    def _reads_of_every_type(self, key: bytes) -> list[Words]:
        return [(b"TYPE", key), *(each.whole_command(key) for each in self._types)]

    def _read_atomically(
        self, database: int, keys: list[bytes], reads_of: Callable[[bytes], list[Words]]
    ) -> list[tuple[bytes, list[Any], Any, int]]:
        """Each key with the replies to its reads, the reply to `expiry_command`, and the offset of that moment."""
        source, connection = self._source, self._source.connection
        if not keys:
            return []
        if database not in connection.databases:
            connection.call(b"SELECT", b"%d" % database)
            connection.databases.append(database)
        groups = [keys[at : at + self._transaction_keys] for at in range(0, len(keys), self._transaction_keys)]
        commands: list[Words] = []
        ends = []
        for group in groups:
            reads = [words for key in group for words in (*reads_of(key), source.expiry_command(key))]
            commands += [(b"MULTI",), *reads, (b"INFO", b"replication"), (b"EXEC",)]
            ends.append(len(commands) - 1)
        for _ in connection.attempts():
            replies = connection.pipeline(commands, database)
            results: list[Any] = [*map(connection.checked, replies)]
            infos = [parse_info(results[end][-1]) for end in ends]
            # After a failover, offsets are comparable only once the link has reached the new primary.
            if all(info.get("master_replid") == self._link.replication_id for info in infos):
                break
            self._link.check()
            connection.failure = f"{connection.endpoint} is not the server that sends the commands"
        found, count = [], len(reads_of(b""))
        for group, end, info in zip(groups, ends, infos, strict=True):
            rest = iter(results[end])
            found += [(key, [*islice(rest, count)], next(rest), int(info["master_repl_offset"])) for key in group]
        return found

    def _run_without_keys(self, words: Words, database: int) -> None:
        """Each of these may be repeated."""
        name, target = words[0], self._target.connection
        action = words[1].upper() if len(words) > 1 else b""
        if name == b"RREPLAY":
            raise ServerError("the source is an active replica of KeyDB, which cannot be followed: use --scan")
        if name == b"SCRIPT":
            if action == b"LOAD":
                target.pipeline([words])
            return
        if not self._position.exclusive and (name != b"FUNCTION" or action == b"FLUSH"):
            raise ServerError(
                f"the source has run {name.decode()}{' FLUSH' * (name == b'FUNCTION')}, which would also change what "
                "the target had before this import: start over with --flush, or delete the checkpoint "
                f"{self._checkpoint} and the keys that should go"
            )
        if name == b"FUNCTION":
            codes = self._source.libraries().values()
            deleted = self._target.libraries() if action == b"FLUSH" else words[2:] if action == b"DELETE" else ()
            self._guard.check_libraries(codes, deleted)
            if deleted:
                target.check_permission(target.pipeline([words])[0])
            self._loader.load_code(codes)
        elif name == b"SWAPDB":
            pair = int(words[1]), int(words[2])
            names = {key for number, key in self._ahead if number in pair}
            for side in (self._source, self._target):
                for _, page in side.key_batches([number for number in pair if number in side.connection.databases]):
                    names.update(page)
            keys = {(number, key) for number in pair for key in names}
            with self._guard.writing(keys):
                self._copy(keys)
        else:
            flushed = [number for number in target.databases if name == b"FLUSHALL" or number == database]
            self._guard.check_flush(self._own_keys(flushed))
            with self._guard.copying(only_deletes=True):
                self._target.delete_keys(self._own_keys(flushed))
            self._ahead = {key: offset for key, offset in self._ahead.items() if key[0] not in flushed}

    def _own_keys(self, databases: list[int]) -> Iterator[tuple[int, list[bytes]]]:
        """The target's keys, without those of other shards."""
        for database, page in self._target.key_batches(databases):
            if keys := [key for key in page if self._scope.has(database, key)]:
                yield database, keys


def _pending(server: Scanner, database: int, key: bytes) -> dict[tuple[bytes, bytes, StreamId], Pending]:
    """The pending entries of a stream by group, consumer and ID."""
    return {
        (group.name, consumer.name, each.id): each
        for group in server.groups(database, key)
        for consumer in group.consumers
        for each in consumer.pending
    }
