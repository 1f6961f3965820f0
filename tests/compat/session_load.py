"""Client sessions that carry their tokens between nodes, whichever releases these run."""

from __future__ import annotations

import random
import threading
from contextlib import closing
from typing import Any

import redis

from everwrite.api.database import Database
from everwrite.crdt.database_keys import database_prefix
from tests.cluster.processes import Node
from tests.cluster.quorum_load import NOT_APPLIED, Client, NotApplied, Unknown
from tests.golden.make import stream_entries
from tests.golden.transcripts import EXPIRES_AT_MS

TRANSIENT_ERRORS = (*NOT_APPLIED, "WRITETIMEOUT", "BEHIND")
BACKOFF_SECONDS = 0.01


def request(client: Client, node: Node, *commands: tuple[Any, ...]) -> list[Any]:
    """The replies to a pipeline. Raises NotApplied if it was not sent, and Unknown after a transient failure."""
    replies = client.call(node, *commands)
    for reply in replies:
        if isinstance(reply, redis.BusyLoadingError) or str(reply).startswith(TRANSIENT_ERRORS):
            raise Unknown(str(reply))
        assert not isinstance(reply, Exception), f"{node.name}: {commands}: {reply}"
    return replies


class SessionLoad:
    """One client session that writes at one node and reads the write at another, in any region."""

    def __init__(self, nodes: list[Node], seed: int) -> None:
        self.acknowledged: list[bytes] = []
        self.indeterminate = 0
        self.verified: list[tuple[Node, Node]] = []  # writer and reader of each write that was read back
        self.stopping = threading.Event()
        self._nodes = nodes
        self._rng = random.Random(seed)
        self._token = b""

    def run(self) -> None:
        """Write and read until `stopping` is set."""
        with closing(Client()) as client:
            while not self.stopping.is_set():
                try:
                    self._step(client, *self._rng.sample(self._nodes, 2))
                except NotApplied, Unknown:
                    self.stopping.wait(BACKOFF_SECONDS)

    def _step(self, client: Client, writer: Node, reader: Node) -> None:
        key = b"upgrade:%d" % (len(self.acknowledged) + self.indeterminate)
        try:
            self._write(client, writer, key)
        except Unknown:
            self.indeterminate += 1
            raise
        self.acknowledged.append(key)
        self._read(client, writer, reader, key)
        self.verified.append((writer, reader))

    def _write(self, client: Client, writer: Node, key: bytes) -> None:
        self._call(client, writer, ("SET", key, key), ("SADD", "upgrade:set", key), ("INCR", "upgrade:count"))

    def _read(self, client: Client, writer: Node, reader: Node, key: bytes) -> None:
        replies = self._call(client, reader, ("GET", key), ("SISMEMBER", "upgrade:set", key), ("GET", "upgrade:count"))
        assert replies[:2] == [key, 1], f"{reader.name} misses {key!r}, written at {writer.name}: {replies}"
        self._check_counter(reader.name, replies[2])

    def _call(self, client: Client, node: Node, *commands: tuple[Any, ...]) -> list[Any]:
        _, *replies, self._token = request(client, node, ("EW.TOKEN", self._token), *commands, ("EW.TOKEN",))
        return replies

    def _check_counter(self, name: str, value: bytes | float) -> None:
        least, most = len(self.acknowledged), len(self.acknowledged) + self.indeterminate
        assert least <= int(value) <= most, f"{name}: the counter is {value!r}, expected {least} to {most}"

    def check_store(self, name: str, db: Database) -> None:
        """Check that a store holds every acknowledged write, and no increment twice."""
        members = set(db.set(b"upgrade:set"))
        lost = [key for key in self.acknowledged if db.get(key) != key or key not in members]
        assert not lost, f"{name} lost {len(lost)} acknowledged writes: {lost[:10]}"
        self._check_counter(name, db[b"upgrade:count"])


class FeatureSessionLoad(SessionLoad):
    """A session that also uses the types and commands that 0.2 added."""

    LIBRARY = (
        "#!lua name=upgrade\n"
        "redis.register_function('upgrade_add', function(keys, args) return redis.call('SADD', keys[1], args[1]) end)"
    )

    def __init__(self, nodes: list[Node], seed: int) -> None:
        super().__init__(nodes, seed)
        self._entry_id = b""

    def run(self) -> None:
        """Create the function and the consumer group, then write and read until `stopping` is set."""
        with closing(Client()) as client:
            for node in self._nodes:
                request(client, node, ("FUNCTION", "LOAD", "REPLACE", self.LIBRARY))
            self._call(client, self._nodes[0], ("XGROUP", "CREATE", "upgrade:stream", "group", "0", "MKSTREAM"))
        super().run()

    def _write(self, client: Client, writer: Node, key: bytes) -> None:
        super()._write(client, writer, key)
        self._entry_id, *_ = self._call(
            client,
            writer,
            ("XADD", "upgrade:stream", "*", "key", key),
            ("XREADGROUP", "GROUP", "group", writer.name, "STREAMS", "upgrade:stream", ">"),
            ("HSET", "upgrade:fields", key, key),
            ("HPEXPIREAT", "upgrade:fields", EXPIRES_AT_MS, "FIELDS", 1, key),
            ("INCRBYFLOAT", "upgrade:halves", 0.5),
            ("FCALL", "upgrade_add", 1, "upgrade:scripted", key),
            ("MULTI",),
            ("RPUSH", b"{%s}:from" % key, key),
            ("LMOVE", b"{%s}:from" % key, b"{%s}:to" % key, "LEFT", "LEFT"),
            ("EXEC",),
            ("SELECT", 1),
            ("SET", key, key.upper()),
            ("SELECT", 0),
        )

    def _read(self, client: Client, writer: Node, reader: Node, key: bytes) -> None:
        super()._read(client, writer, reader, key)
        reads = {
            ("XRANGE", "upgrade:stream", self._entry_id, self._entry_id): [[self._entry_id, [b"key", key]]],
            ("XACK", "upgrade:stream", "group", self._entry_id): 1,
            ("HPEXPIRETIME", "upgrade:fields", "FIELDS", 1, key): [EXPIRES_AT_MS],
            ("SISMEMBER", "upgrade:scripted", key): 1,
            ("LRANGE", b"{%s}:to" % key, 0, -1): [key],
            ("SELECT", 1): b"OK",
            ("GET", key): key.upper(),
            ("SELECT", 0): b"OK",
        }
        *replies, halves = self._call(client, reader, *reads, ("GET", "upgrade:halves"))
        assert replies == list(reads.values()), f"{reader.name} misses {key!r}, written at {writer.name}: {replies}"
        self._check_counter(reader.name, 2 * float(halves))

    def _call(self, client: Client, node: Node, *commands: tuple[Any, ...]) -> list[Any]:
        # A pipeline that failed halfway may have left the connection in database 1.
        return super()._call(client, node, ("SELECT", 0), *commands)[1:]

    def check_store(self, name: str, db: Database) -> None:
        """Check that a store holds every acknowledged write, and no increment twice."""
        super().check_store(name, db)
        entries = {key.encode() for _, key in stream_entries(db, b"upgrade:stream").values()}
        held = entries & set(db.map(b"upgrade:fields")) & set(db.set(b"upgrade:scripted"))
        lost = [
            key
            for key in self.acknowledged
            if key not in held
            or list(db.sequence(b"{%s}:to" % key)) != [key]
            or db.get(database_prefix(1) + key) != key.upper()
        ]
        assert not lost, f"{name} lost {len(lost)} acknowledged writes: {lost[:10]}"
        self._check_counter(name, 2 * float(db[b"upgrade:halves"]))
