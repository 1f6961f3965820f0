"""Checks a command against an index's definition, and plans what to load and compute for it."""

from dataclasses import replace
from typing import Final

import msgspec

from everwrite.server.commands.resp.arguments import CommandError, shown
from everwrite.server.search.aggregation.expressions import Expression
from everwrite.server.search.aggregation.pipeline import Stage
from everwrite.server.search.indexing.fields import MIRRORED_TYPES
from everwrite.server.search.indexing.source import Projection
from everwrite.server.search.querying import query as q
from everwrite.server.search.querying.options import CACHED_BYTES_MAX, FIELDS_MAX, Cache, Options, remember
from everwrite.server.search.querying.query_parser import QueryParser, indexed_field
from everwrite.server.search.schema.chinese import CHINESE
from everwrite.server.search.schema.definitions import Definition

__all__ = ["Plan", "plan_of"]

EXPRESSION_BYTES_MAX: Final = 64 << 10


class Plan(msgspec.Struct):
    """What a command does on one index.

    Attributes:
        projection: The fields to load from the store.
        computed: (source, name) of the other fields of a result: distances, `SCORE` and `KEY`.
        numeric: The loaded fields that FT.AGGREGATE treats as numbers.
        mirrored: By name, the source of each loaded field, if the first stage groups and may take all from the index.
    """

    query: q.Query
    projection: Projection
    computed: list[tuple[bytes, bytes]]
    numeric: list[bytes]
    stages: list[Stage]
    mirrored: dict[bytes, bytes] | None

    @property
    def is_streamed(self) -> bool:
        """Whether a cursor can fetch its rows in chunks: only the first stage may sort, and none may group."""
        first, *later = self.stages
        # Any write changes the scores of all documents, so a score is no position.
        may_sort_by_score = first.order and any(source == q.SCORE for source, _ in self.computed)
        return not (self.query.knn or may_sort_by_score or first.group_by is not None) and not any(
            each.order or each.group_by is not None for each in later
        )


def plan_of(options: Options, definition: Definition, cache: Cache) -> Plan:
    """Raises `CommandError` if the command does not suit the definition."""
    query = _query_of(options, definition, cache)
    # Expressions have the values of their parameters.
    if options.shape is None or (options.parameters and any(isinstance(each, tuple) for each in options.steps)):
        return _plan_for(query, options, definition)
    if (known := cache.get(key := (definition, options.shape, query.aliases))) is None:
        known = msgspec.structs.replace(_plan_for(query, options, definition), query=None)
        if sum(map(len, query.aliases)) <= CACHED_BYTES_MAX:
            remember(cache, key, known)
    plan: Plan = msgspec.structs.replace(known, query=query)
    return plan


def _query_of(options: Options, definition: Definition, cache: Cache) -> q.Query:
    key = definition, options.text, options.dialect, options.verbatim, options.in_fields
    query: q.Query | None = cache.get(key)
    if query is None:
        parser = QueryParser(definition, options.text, options.parameters, options.dialect, verbatim=options.verbatim)
        query = parser.parse(options.in_fields)
        if options.shape is not None and len(options.text) <= CACHED_BYTES_MAX and not parser.used_parameters:
            remember(cache, key, query)
    if options.slop >= 0 or options.in_order:
        query = query._replace(filter=q.with_proximity(query.filter, options.slop, options.in_order))
    for each in options.filters:
        indexed_field(definition, each.field, "NUMERIC" if isinstance(each, q.Range) else "GEO")
        query = query._replace(filter=q.And((query.filter, each)))
    return query


def _plan_for(query: q.Query, options: Options, definition: Definition) -> Plan:
    tags = definition.fields.get(options.tag_field or b"")
    if options.tag_field is not None and (tags is None or tags.type != "TAG"):
        raise CommandError("Not a tag field" if tags else "No such field")
    if options.language == CHINESE != definition.language:
        raise CommandError("ERR LANGUAGE chinese needs an index that was created with it")
    if definition.json and (options.highlight or options.summary):
        raise CommandError("ERR HIGHLIGHT and SUMMARIZE need an index of hashes")
    schema, special = definition.fields, (q.KEY, q.SCORE, *query.aliases)
    fields = [(alias, alias) for alias in query.aliases if options.whole or options.aggregates]
    fields += [(q.SCORE, q.SCORE)] * (options.aggregates and options.with_scores) + [*options.fields]
    operands: set[bytes] = set()
    stages = _stages(options, definition, fields, operands) if options.aggregates else []
    if (sort_by := options.sort_by) is not None and sort_by not in query.aliases:
        if sort_by not in schema:
            raise _unknown_property(sort_by)
        fields += [(sort_by, sort_by)] * options.whole
    fields *= options.content
    loaded = [pair for pair in fields if pair[0] not in special]
    whole = options.whole and options.content
    is_mirrored = (
        stages
        and stages[0].group_by is not None
        and not whole
        and all(source in schema and schema[source].type in MIRRORED_TYPES for source, _ in loaded)
    )
    return Plan(
        query,
        Projection(definition, loaded, whole=whole, as_arrays=options.dialect > 2, operands=operands),
        [pair for pair in fields if pair[0] in special],
        [name for source, name in loaded if stages and source in schema and schema[source].type == "NUMERIC"],
        stages,
        {name: source for source, name in loaded} if is_mirrored else None,
    )


def _unknown_property(name: bytes) -> CommandError:
    return CommandError(f"Property `{shown(name)}` not loaded nor in schema")


def _stages(
    options: Options, definition: Definition, fields: list[tuple[bytes, bytes]], operands: set[bytes]
) -> list[Stage]:
    """Also adds to `operands` the names that the pipeline uses, and to `fields` those that it uses without LOAD."""
    if sum(len(step[1]) for step in options.steps if isinstance(step, tuple)) > EXPRESSION_BYTES_MAX:
        raise CommandError(f"ERR the expressions of a query may have {EXPRESSION_BYTES_MAX} bytes")
    known: set[bytes | None] = {name for _, name in fields}
    grouped, stages = False, []
    expressions: list[tuple[bytes | None, Expression]] = []

    def require(names: list[bytes]) -> None:
        operands.update(names)
        for name in names:
            if name not in known:
                if grouped or not (name in definition.fields or name == q.KEY or options.whole):
                    raise _unknown_property(name)
                if len(fields) >= FIELDS_MAX:
                    raise CommandError(f"ERR a query may name {FIELDS_MAX} fields to load")
                known.add(name)
                fields.append((name, name))

    for step in options.steps:
        if isinstance(step, tuple):
            expressions.append((step[0], expression := Expression(step[1], options.parameters)))
            require(expression.names)
            known.add(step[0])
            continue
        stages.append(replace(step, expressions=expressions))
        expressions = []
        require(step.operands)
        if step.group_by is not None:
            grouped, known = True, {*step.group_by, *step.reducers}
    return stages if stages and not expressions else [*stages, Stage(expressions)]
