"""A Redis Cluster as the target of a live export; docs/internals/formats/export.md has the protocol.

A transaction cannot span slots, so the checkpoints cannot be part of it. Each primary has its own, which follows its
commands on one connection, and so in its replication stream. Invariant: a primary has all changes up to the cursor in
its checkpoint, and may have later ones. Events carry current values, so applying those again is harmless.
"""

from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from operator import itemgetter
from typing import Any, cast

import msgspec
from msgspec.structs import replace

from everwrite.client.replies import ErrorReply
from everwrite.crdt.placement import key_slot
from everwrite.errors import ConnectionLostError
from everwrite.server.commands.rdb.commands import Command
from everwrite.server.tools.transfer.connection import Connection, Words, pack
from everwrite.server.tools.transfer.live_export.mirror_feed import unfinished_keys
from everwrite.server.tools.transfer.live_export.mirror_target import MirrorPosition, MirrorTarget, decode_position
from everwrite.server.tools.transfer.redis_cluster import ClusterScanner, Primaries, Shard
from everwrite.server.tools.transfer.report import Report
from everwrite.server.tools.transfer.scanner import Scanner
from everwrite.server.tools.transfer.scope import export_checkpoint

__all__ = ["ClusterTarget"]


class ClusterTarget(MirrorTarget):
    """The cluster behind `connection`, a node or a proxy. Raises ConnectionLostError unless it has all slots."""

    def __init__(self, connection: Connection, *, overwrite: bool = False) -> None:
        super().__init__(connection, overwrite=overwrite)
        connection.databases, self.databases = [0], frozenset([0])
        self._primaries = Primaries(connection)
        self._names: dict[Shard, bytes] = {}
        self._values: dict[Shard, bytes | None] = {}
        # The last position that all primaries have reached, and the checkpoints of an earlier layout.
        self._reached, self._orphans = MirrorPosition(), set[bytes]()
        self._history = ""
        self._loads = 0
        self._refresh()

    def close(self) -> None:
        """Close the connections to the primaries."""
        self._primaries.close()

    def scanner(self, report: Report) -> Scanner:
        """It reads from all primaries."""
        return ClusterScanner(self.connection, self._primaries, report)

    def servers(self) -> Sequence[Connection]:
        """The primaries."""
        return self._primaries.all

    def ask(self, database: int, commands: Sequence[Words]) -> list[Any]:
        """Each command goes to the primary of its key."""
        return self._primaries.scatter(commands, lambda words: words[2 if words[0] == b"XINFO" else 1], Shard.pipeline)

    def load(self) -> MirrorPosition | None:
        """The oldest checkpoint; or one without a cursor, if they do not tell what each slot has."""
        self._refresh()
        self._values = {each: each.call(b"GET", name) for each, name in self._names.items()}
        found = [decode_position(each, "target") for each in self._values.values() if each is not None]
        self._take_epoch(found)
        counts = sorted((pair for each in found for pair in each.writes.items()), key=itemgetter(1))
        self.watch.resume(dict(counts))
        self._loads += 1
        self._history = f"{self._run}.{self._loads}"
        self._orphans = {name for each in found for name in each.checkpoints} - {*self._names.values()}
        if not found:
            self._reached = MirrorPosition()
            return None
        oldest = min(found, key=lambda each: each.step)
        stale = {key for each in found for key in each.stale}
        stale.update(key for each in found if each.cursor != oldest.cursor for key in unfinished_keys(each.cursor))
        staged = sorted({key for each in found for key in each.staged})
        position = replace(
            oldest,
            stale=sorted(stale.union(staged)),
            staged=staged,
            # A snapshot may have got further, and the feed has no deletes for keys that it has yet to reach.
            sweeps=any(each.sweeps or each.copying for each in found),
            consistent=oldest.consistent and all(each == oldest for each in found),
            skipped=max(each.skipped for each in found),
        )
        origins = {(each.history, each.layout) for each in found}
        if len(found) < len(self._names) or origins != {(oldest.history, self._primaries.layout)}:
            self.connection.notify("the target was resharded, or its checkpoints disagree; copying all keys again")
            position = replace(position, cursor="", stale=[], sweeps=True, consistent=False, history="", step=0)
        self._reached = replace(position)
        return position

    def commit(
        self, commands: Mapping[bytes, list[Command]], position: MirrorPosition | None
    ) -> list[tuple[bytes, Command, Any]]:
        """The commands of each slot are atomic. Until all have run, the checkpoints keep the cursor from before."""
        replies = []
        if commands := {key: its for key, its in commands.items() if its}:
            assert position is not None
            # Applying the changes again would neither show that an edit has failed, nor finish a key that came whole.
            stale = sorted({*self._reached.stale, *position.stale, *unfinished_keys(position.cursor)})
            sweeps = self._reached.sweeps or self._reached.copying or not self._reached.cursor
            before = replace(self._reached, region=position.region, stores=position.stores, evicted=position.evicted)
            before.staged = sorted({*before.staged, *position.staged})
            self._store(replace(before, stale=stale, sweeps=sweeps, consistent=False), commands)
            replies = self._run_by_slot(commands)
        if position is not None:
            position = replace(position, history=self._history, step=self._reached.step + 1)
        self._store(position, {})
        self._reached = position or MirrorPosition()
        return replies

    def _refresh(self) -> None:
        self._primaries.refresh()
        self._names = {each: export_checkpoint(each.slots) for each in self._primaries.all}

    def _store(self, position: MirrorPosition | None, upcoming: Mapping[bytes, list[Command]]) -> None:
        """Replace the checkpoint of each primary, unless it is not as it was left. The `upcoming` commands follow."""
        names, value, watch = self._names, None, self.watch
        watched = self._exchange_all(lambda at: [*watch.probe, (b"WATCH", names[at]), (b"GET", names[at]), (b"MULTI",)])
        if {at: replies[-2] for at, replies in watched.items()} != self._values:
            raise self._interrupted("a checkpoint has changed")
        watch.check({str(at.endpoint): replies[0] for at, replies in watched.items() if watch.probe})
        for name in *names.values(), *self._orphans:
            watch.allow(self._primaries.owner(name), [(b"DEL", name)])
        for key, its in upcoming.items():
            watch.allow(self._primaries.owner(key[1:]), its)
        if position is not None:
            own = replace(position, run=self._run, epoch=self._epoch, layout=self._primaries.layout)
            checkpoints = sorted(self._orphans.union(names.values()))
            value = msgspec.json.encode(replace(own, checkpoints=checkpoints, writes=watch.expected))
        stored = self._exchange_all(
            lambda at: [(b"SET", names[at], value) if value else (b"DEL", names[at]), (b"EXEC",)]
        )
        if any(replies[-1] is None for replies in stored.values()):
            raise self._interrupted("a checkpoint has changed")
        self._values = dict.fromkeys(names, value)
        self.ask(0, [(b"DEL", name) for name in self._orphans])
        self._orphans.clear()

    def _run_by_slot(self, commands: Mapping[bytes, list[Command]]) -> list[tuple[bytes, Command, Any]]:
        slots: dict[int | bytes, list[tuple[bytes, Command]]] = {}
        for key, its in commands.items():
            # A proxy may have its own hash function.
            slot = key_slot(key[1:]) if self.connection.in_cluster_mode else key
            slots.setdefault(slot, []).extend((key, words) for words in its)
        groups: dict[Shard, list[list[tuple[bytes, Command]]]] = {each: [] for each in self._names}
        for group in slots.values():
            groups[self._primaries.owner(group[0][0][1:])].append(group)

        def requests(primary: Shard) -> Iterator[Command]:
            for group in groups[primary]:
                words = [each for _, each in group]
                yield from words if len(words) == 1 else [(b"MULTI",), *words, (b"EXEC",)]

        found = []
        for primary, replies in self._exchange_all(lambda at: [*requests(at)], may_refuse=True).items():
            end = 0
            for group in groups[primary]:
                start, end = end, end + len(group) + 2 * (len(group) > 1)
                if len(group) > 1:
                    self._check(primary, replies[start:end])
                results = replies[end - 1] if len(group) > 1 else [replies[start]]
                found += [
                    (*each, reply)
                    for each, reply in zip(group, results, strict=True)
                    if not reply or type(reply) is ErrorReply
                ]
        return found

    def _exchange_all(
        self, requests: Callable[[Shard], Sequence[Command]], *, may_refuse: bool = False
    ) -> dict[Shard, list[Any]]:
        """The primaries work at the same time. With `may_refuse`, an error that concerns only its key is a reply."""
        sent = {each: its for each in self._names if (its := requests(each))}
        with self._closing_on_error():
            for primary, its in sent.items():
                primary.send(b"".join(map(pack, cast("Sequence[Words]", its))))
            replies = {primary: primary.receive(len(its)) for primary, its in sent.items()}
            for primary, answers in replies.items():
                if ErrorReply in map(type, answers):
                    self._check(primary, answers, may_refuse=may_refuse)
        return replies

    @contextmanager
    def _closing_on_error(self) -> Iterator[None]:
        # Other primaries may have unread replies, or an open transaction.
        try:
            yield
        except BaseException:
            self._primaries.close()
            raise

    def _interrupted(self, cause: str) -> ConnectionLostError:
        self._primaries.close()
        return super()._interrupted(cause)
