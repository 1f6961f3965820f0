"""Search on a store, without a node: the test decides when a query's steps run."""

from types import SimpleNamespace

import hiredis
import msgspec

from everwrite.bindings import access
from everwrite.crdt.key_map import KeyMap
from everwrite.server.commands.auth.rules import DEFAULT, OPEN_DEFAULT
from everwrite.server.commands.handlers.index_catalog import record_of
from everwrite.server.search.indexing.indexes import Indexes
from everwrite.server.search.messages import Context, Partial
from everwrite.server.search.serving.shard import Shard, merged_reply
from everwrite.server.search.steps import Allowance

# Three shards of eight partitions.
SHARES = [b"\x13", b"\x0c", b"\xe0"]


def encoded(words):
    return [word if isinstance(word, bytes) else str(word).encode() for word in words]


def finish(steps):
    try:
        while True:
            next(steps)
    except StopIteration as end:
        return end.value


def decoded(reply):
    reader = hiredis.Reader(encoding="utf-8", errors="surrogateescape")
    reader.feed(reply)
    value = reader.gets()
    assert value is not False
    assert not reader.has_data()
    return value


def keys_in(reply):
    return [each["id"] for each in reply["results"]]


class Searcher:
    """Its clock stands still, unless the test sets `now`."""

    def __init__(self, store, bytes_max=1 << 30, checkpoints=None):
        self.store, self.key_map, self.now, self.users = store, KeyMap(), 0.0, {DEFAULT: OPEN_DEFAULT}
        self.gate = SimpleNamespace(barred=None, explain=lambda key, may_forward: "RESIDENCY elsewhere")
        self.indexes = Indexes(store, lambda: self.key_map, bytes_max, lambda: self.now, checkpoints)
        self.shard = Shard(self.indexes, self.gate, lambda: self.users, lambda: 3)

    def create(self, arguments, name="i", number=0):
        record = record_of(encoded(arguments.split())) if arguments else b""
        access.system_set(self.store, f"indexes/{number:x}/{name}".encode(), record)

    def hset(self, key, **fields):
        access.map_set(self.store, *encoded([key]), encoded(item for pair in fields.items() for item in pair))

    def steps(self, *words, database=0, user=b"", protocol=3, sharded=False, **context_fields):
        command, partials = encoded(words), []

        def options():
            return self.shard.options_of(command)

        for share in SHARES if sharded else [b""]:
            context = Context(user, protocol, 1.0, share, **context_fields)
            result, _ = yield from self.shard.answer(database, command, options(), context, Allowance())
            if not sharded:
                return decoded(result)
            partials.append(msgspec.msgpack.decode(msgspec.msgpack.encode(result), type=Partial))
        return decoded((yield from merged_reply(command, options(), partials, protocol, Allowance())))

    def run(self, *words, **how):
        return finish(self.steps(*words, **how))

    def keys(self, query="*", *options, **how):
        return keys_in(
            self.run("FT.SEARCH", "i", query, "NOCONTENT", "LIMIT", 0, 10_000, "DIALECT", 2, *options, **how)
        )

    def hurried(self, *words, steps=50, **how):
        """The reply of a command whose time to wait runs out after so many steps."""
        command = self.steps(*words, **how)
        try:
            for _ in range(steps):
                next(command)
        except StopIteration as end:
            return end.value
        self.now += 1
        return finish(command)

    def settle(self):
        """Do all background work."""
        assert not self.indexes.update(self.now + 1)
        assert not self.indexes.update(self.now + 1, optimize=True)


def save_checkpoint(searcher, files, between=lambda: None):
    """Write the checkpoint of the index `i`, and call `between` after each record."""
    entry = searcher.indexes.find(0, b"i")
    writer = files.writer(entry.checkpoint)
    for record in entry.indexer.index.export(entry.indexer.stale_keys()):
        writer.append([msgspec.msgpack.encode(record)])
        between()
    writer.commit()
    return files.folder / entry.checkpoint
