"""Answers the search commands that read, from this node's indexes. Sans-I/O; the caller sees to leases and commits."""

from collections.abc import Callable, Mapping, Sequence
from typing import TYPE_CHECKING, Final, Protocol

from everwrite.crdt.database_keys import database_number
from everwrite.server.commands.auth.rules import READ, User
from everwrite.server.commands.handlers.index_catalog import aliases_of, arguments_in
from everwrite.server.commands.resp.arguments import CommandError, shown
from everwrite.server.search.indexing.index import Index, Subset
from everwrite.server.search.indexing.indexes import Entry, Indexes
from everwrite.server.search.indexing.source import Source
from everwrite.server.search.messages import Context, Hit, Partial
from everwrite.server.search.querying.execution import Execution
from everwrite.server.search.querying.options import Options, cached_options
from everwrite.server.search.querying.plans import Plan, plan_of
from everwrite.server.search.querying.query import fields_in
from everwrite.server.search.schema.definitions import Definition, parse_definition
from everwrite.server.search.serving.info import info_reply, statistics_of
from everwrite.server.search.serving.permissions import check_keys
from everwrite.server.search.serving.replies import PARTLY_ELSEWHERE, encoded, results_of
from everwrite.server.search.steps import WAIT, Allowance, Steps

if TYPE_CHECKING:
    from everwrite.crdt.key_filter import KeyFilter

__all__ = ["Gate", "Shard", "ShardsDisagree", "common_definition", "merged_reply"]

# Of a query's time, the part that it waits for its index. FT.INFO reports the progress instead.
CATCH_UP_PART: Final = 0.8
INFO_CATCH_UP_PART: Final = 0.25
# The part that it waits for the new index of an alias.
ALIAS_CATCH_UP_PART: Final = 0.1
# The part that FT.DROPINDEX DD waits, which leaves time for a scan.
DRAIN_PART: Final = 0.5
# A query with few results is repeated if one of them has changed meanwhile, so that its page is in order.
ATTEMPTS: Final = 3
REPEATED_HITS_MAX: Final = 100


class ShardsDisagree(CommandError):
    """The shards have answered by different definitions, because one has just changed."""


class Gate(Protocol):
    """What `ResidencyGate` tells about the keys that this node must not serve."""

    @property
    def barred(self) -> KeyFilter | None: ...
    def explain(self, key: bytes, may_forward: bool) -> str: ...


class Shard:
    """One node's part of a query. `users()` gives the users by name, and `partition_bits()` the size of the ring."""

    def __init__(
        self, indexes: Indexes, gate: Gate, users: Callable[[], Mapping[bytes, User]], partition_bits: Callable[[], int]
    ) -> None:
        self._indexes, self._gate, self._users, self._partition_bits = indexes, gate, users, partition_bits

    @property
    def is_warming_up(self) -> bool:
        """Whether the node has started, and may still be building its indexes."""
        return not self._indexes.is_warm

    def options_of(self, command: list[bytes]) -> Options | None:
        """None unless the command is a query. Raises `CommandError`."""
        return cached_options(command, self._indexes.plans) if len(command) > 2 else None

    def answer(
        self, database: int, command: list[bytes], options: Options | None, context: Context, memory: Allowance
    ) -> Steps[tuple[bytes | Partial, list[Hit]]]:
        """The reply, or for some partitions a part of it; and the hits. `options` are from `options_of`."""
        indexes, whole = self._indexes, not context.partitions
        if (entry := indexes.find(database, command[1])) is None:
            is_query = options is not None and options.tag_field is None
            raise CommandError(f"No such index {shown(command[1])}" if is_query else "Unknown index name")
        if context.user is not None:
            check_keys(self._users(), context.user, command, database, entry.definition, READ)
        subset, barred = self._subset(database, context.partitions), self._gate.barred
        if options is None:
            return (yield from self._describe(entry, context, subset)), []
        if entry.stand_in is not None and entry.name != command[1]:
            entry = yield from self._choose_for_alias(entry, entry.stand_in, options, context)
        warnings, definition, record = self._check_residency(entry), entry.definition, entry.record
        plan = plan_of(options, definition, indexes.plans)
        if context.user is None and not (yield from self._drain(entry, context.seconds)):
            found = yield from self._scan(entry, options.count, subset)
        else:
            found = yield from self._search(entry, options, plan, context, subset, memory)
        found.record, found.warnings = record, warnings
        now = self._gate.barred
        if (now and now.encode()) != (barred and barred.encode()) and (warnings or self._check_residency(entry)):
            raise CommandError("LOADING the residency rules have changed during the query; try again")
        if (changes := indexes.changes) is not None:
            position = changes.position
            while not changes.is_durable(position):
                yield WAIT
        if not whole or options.cursor_count:
            return found, found.hits
        results = yield from results_of(options, plan, [found], memory, whole=True)
        return (yield from encoded(results, options, context.protocol)), found.hits

    def _choose_for_alias(self, new: Entry, old: Entry, options: Options, context: Context) -> Steps[Entry]:
        """The old index, if the new one is not built after a short wait and the query suits the old schema."""
        try:
            plan_of(options, old.definition, self._indexes.plans)
        except CommandError:
            return new
        added = new.definition.fields.keys() - old.definition.fields.keys()
        if any(source in added for source, _ in options.fields):
            return new
        yield from self._indexes.catch_up(new, self._indexes.clock() + context.seconds * ALIAS_CATCH_UP_PART)
        return old if old.is_built and not new.is_built else new

    def _describe(self, entry: Entry, context: Context, subset: Subset | None) -> Steps[bytes | Partial]:
        indexes, began = self._indexes, self._indexes.clock()
        deadline = began + context.seconds * INFO_CATCH_UP_PART
        is_current = yield from indexes.catch_up(entry, deadline, whole_schema=True)
        found = yield from statistics_of(entry, subset, is_current=is_current)
        aliases = aliases_of(indexes.store, database_number(entry.database), entry.name)
        found.statistics |= {"name": entry.name, "aliases": aliases}
        return found if context.partitions else info_reply(entry.name, entry.definition, [found], context.protocol)

    def _search(
        self, entry: Entry, options: Options, plan: Plan, context: Context, subset: Subset | None, memory: Allowance
    ) -> Steps[Partial]:
        indexes, began, found = self._indexes, self._indexes.clock(), None
        deadline = began + context.seconds * CATCH_UP_PART
        needs_added = _uses_added_fields(entry, options, plan)
        for _ in range(ATTEMPTS):
            if not (yield from indexes.catch_up(entry, deadline, whole_schema=needs_added)):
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

    def _drain(self, entry: Entry, seconds: float) -> Steps[bool]:
        """Index all queued keys. Returns False if the index is unloaded or scanning, or if that takes too long."""
        if entry.indexer is None or entry.indexer.is_scanning:
            return False
        deadline = self._indexes.clock() + seconds * DRAIN_PART
        return (yield from self._indexes.catch_up(entry, deadline))

    def _scan(self, entry: Entry, count: int, subset: Subset | None) -> Steps[Partial]:
        """The first keys that `*` would find, without the index."""
        source = Source(self._indexes.store, self._indexes.key_map, entry.database, entry.definition)
        trial, hits = Index(entry.definition), list[Hit]()
        for prefix in source.prefixes:
            start: bytes | None = prefix
            while start is not None and len(hits) < count:
                keys, start = source.page(prefix, start)
                for key, _ in keys:
                    found = (yield from source.read(key)) if subset is None or subset[1](key) else None
                    if found is not None and trial.accepts(found[0]):
                        hits.append(Hit(key, 0.0, 0.0, None, {}))
                    yield None
                yield None
        return Partial(entry.record, len(hits[:count]), hits[:count])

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


def _uses_added_fields(entry: Entry, options: Options, plan: Plan) -> bool:
    """Whether a query uses a field that is still being indexed."""
    if entry.indexer is None or not (missing := entry.indexer.missing_fields):
        return False
    sources = [options.sort_by, options.tag_field, *(plan.mirrored or {}).values()]
    return any(map(missing.intersection, [*fields_in(plan.query.filter), *fields_in(plan.query.knn), sources]))


def merged_reply(
    command: list[bytes], options: Options | None, partials: Sequence[Partial], protocol: int, memory: Allowance
) -> Steps[bytes]:
    """The reply from the parts of all shards. Raises `CommandError`."""
    if options is None:
        return info_reply(command[1], common_definition(partials), partials, protocol)
    plan = plan_of(options, common_definition(partials), {})
    results = yield from results_of(options, plan, partials, memory, whole=False)
    return (yield from encoded(results, options, protocol))


def common_definition(partials: Sequence[Partial]) -> Definition:
    """The definition by which all shards have answered. Raises `ShardsDisagree`."""
    if len({each.record for each in partials}) > 1:
        raise ShardsDisagree("LOADING the index is being replaced; try again")
    return parse_definition(arguments_in(partials[0].record))
