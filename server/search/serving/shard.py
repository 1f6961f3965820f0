"""Answers the search commands that read, from this node's indexes. Sans-I/O; the caller sees to leases and commits."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from typing import TYPE_CHECKING, Final, Protocol

from everwrite.server.commands.auth.rules import READ, User
from everwrite.server.commands.handlers.index_catalog import arguments_in
from everwrite.server.commands.resp.arguments import CommandError, shown
from everwrite.server.search.indexing.indexes import Entry, Indexes
from everwrite.server.search.messages import Context, Hit, Partial
from everwrite.server.search.querying.execution import Execution, Subset
from everwrite.server.search.querying.options import Options, Plan, plan_of
from everwrite.server.search.schema.definitions import parse_definition
from everwrite.server.search.serving.info import info_reply, statistics_of
from everwrite.server.search.serving.permissions import check_keys
from everwrite.server.search.serving.replies import reply_of
from everwrite.server.search.steps import WAIT, Allowance, Steps

if TYPE_CHECKING:
    from everwrite.crdt.key_filter import KeyFilter

__all__ = ["Gate", "Shard", "merged_reply"]

# Of a query's time, the part that it waits for its index. FT.INFO reports the progress instead.
CATCH_UP_PART: Final = 0.8
INFO_CATCH_UP_PART: Final = 0.25
# A query with few results is repeated if one of them has changed meanwhile, so that its page is in order.
ATTEMPTS: Final = 3
REPEATED_HITS_MAX: Final = 100
PARTLY_ELSEWHERE: Final = "residency rules keep some of the index's keys out of this region"


class Gate(Protocol):
    """What `ResidencyGate` tells about the keys that this node must not serve."""

    @property
    def barred(self) -> KeyFilter | None: ...
    def explain(self, key: bytes, may_forward: bool) -> str: ...


class Shard:
    """`users()` gives the users by name, and `partition_bits()` the size of the ring."""

    def __init__(
        self, indexes: Indexes, gate: Gate, users: Callable[[], Mapping[bytes, User]], partition_bits: Callable[[], int]
    ) -> None:
        self._indexes, self._gate, self._users, self._partition_bits = indexes, gate, users, partition_bits

    def answer(
        self, database: int, command: list[bytes], options: Options | None, context: Context, memory: Allowance
    ) -> Steps[tuple[bytes | Partial, list[Hit]]]:
        """The reply, or for some partitions a part of it; and the hits. `options`: None unless it is a query."""
        indexes, whole, began = self._indexes, not context.partitions, self._indexes.clock()
        if (entry := indexes.find(database, command[1])) is None:
            raise CommandError(f"No such index {shown(command[1])}" if options else "Unknown index name")
        if context.user is not None:
            check_keys(self._users(), context.user, command, database, entry.definition, READ)
        subset, barred = self._subset(database, context.partitions), self._gate.barred
        if options is None:
            is_current = yield from indexes.catch_up(entry, began + context.seconds * INFO_CATCH_UP_PART)
            found = yield from statistics_of(entry, subset, is_current=is_current)
            return info_reply(entry.name, entry.definition, [found], context.protocol) if whole else found, []
        plan, warnings = plan_of(options, entry.definition, entry.queries), self._check_residency(entry)
        found = yield from self._search(entry, options, plan, context, subset, memory)
        found.warnings = warnings
        now = self._gate.barred
        if (now and now.encode()) != (barred and barred.encode()) and (warnings or self._check_residency(entry)):
            raise CommandError("LOADING the residency rules have changed during the query; try again")
        if (changes := indexes.changes) is not None:
            position = changes.position
            while not changes.is_durable(position):
                yield WAIT
        if not whole:
            return found, found.hits
        return (yield from reply_of(options, plan, [found], context.protocol, memory, whole=True)), found.hits

    def _search(
        self, entry: Entry, options: Options, plan: Plan, context: Context, subset: Subset | None, memory: Allowance
    ) -> Steps[Partial]:
        indexes, began, found = self._indexes, self._indexes.clock(), None
        for _ in range(ATTEMPTS):
            if not (yield from indexes.catch_up(entry, began + context.seconds * CATCH_UP_PART)):
                break
            memory.add(-memory.used)
            execution = Execution(indexes, entry, options, plan, memory)
            found = yield from execution.run(subset, 0 if context.partitions else options.offset)
            small = len(found.hits) < REPEATED_HITS_MAX and (plan.query.knn or not options.aggregates)
            if not (execution.is_stale and small and indexes.clock() < began + context.seconds / 4):
                break
        if found is None:
            raise CommandError(
                entry.error or f"LOADING the index '{shown(entry.name)}' is being built; try again, or see FT.INFO"
            )
        return found

    def _check_residency(self, entry: Entry) -> list[str]:
        """Warnings. Raises `CommandError` if this region serves none of the keys, or is still copying some."""
        if (barred := self._gate.barred) is None:
            return []
        own, key_map = entry.definition.prefixes, self._indexes.key_map
        edges = [each for each in (*own, *barred.prefixes, *key_map.prefixes) if each.startswith(own)]
        stored = [key_map.stored(entry.database, each) for each in edges]
        errors = sorted(self._gate.explain(each, False) for each in stored if each in barred)
        if errors and (len(errors) == len(stored) or errors[0].startswith("LOADING")):
            raise CommandError(errors[0])
        return [PARTLY_ELSEWHERE] if errors else []

    def _subset(self, database: int, partitions: bytes) -> Subset | None:
        if (barred := self._gate.barred) is None and not partitions:
            return None
        key_map, placement, bits = self._indexes.key_map, self._indexes.store.placement, self._partition_bits()
        mask = int.from_bytes(partitions, "little") if partitions else -1

        def includes(key: bytes) -> bool:
            stored = key_map.stored(database, key)
            return bool(mask >> placement.partition_of(stored, bits) & 1) and not (barred and stored in barred)

        edges = tuple(key_map.stored(database, each) for each in (b"", *key_map.prefixes))
        return (mask, bits, placement, edges, barred and barred.encode()), includes


def merged_reply(
    command: list[bytes], options: Options | None, partials: Sequence[Partial], protocol: int, memory: Allowance
) -> Steps[bytes]:
    """The reply from the parts of all shards. Raises `CommandError`."""
    if len({each.record for each in partials}) > 1:
        raise CommandError(f"LOADING the index '{shown(command[1])}' is being replaced; try again")
    definition = parse_definition(arguments_in(partials[0].record))
    if options is None:
        return info_reply(command[1], definition, partials, protocol)
    return (yield from reply_of(options, plan_of(options, definition, {}), partials, protocol, memory, whole=False))
