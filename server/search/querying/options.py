"""The arguments of FT.SEARCH, FT.AGGREGATE and FT.TAGVALS, parsed and checked against an index's definition."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, field
from typing import Final

from everwrite.server.commands.resp.arguments import CommandError, shown
from everwrite.server.search.aggregation.expressions import Expression
from everwrite.server.search.aggregation.pipeline import Stage
from everwrite.server.search.aggregation.reducers import parse_reducer
from everwrite.server.search.indexing.fields import MIRRORED_TYPES
from everwrite.server.search.indexing.source import Projection
from everwrite.server.search.querying import query as q
from everwrite.server.search.querying.highlighting import Highlight, Summary
from everwrite.server.search.querying.query_parser import QueryParser, circle_of, indexed_field, range_of
from everwrite.server.search.schema.definitions import Definition, language_in
from everwrite.server.search.schema.words import Words, unsupported

__all__ = ["KEY", "SCORE", "Options", "Plan", "parse_options", "plan_of"]

KEY: Final = b"__key"
SCORE: Final = b"__score"
DEFAULT_COUNT: Final = 10
ARGUMENTS_MAX: Final = 16384
FIELDS_MAX: Final = 1024
PIPELINE_STEPS_MAX: Final = 128
PROPERTIES_MAX: Final = 32
EXPRESSION_BYTES_MAX: Final = 64 << 10
TIMEOUT_MS_MAX: Final = 60_000
CURSOR_COUNT: Final = 1000
CURSOR_IDLE_MS_MAX: Final = 300_000
MARKER_BYTES_MAX: Final = 256
_COUNT_MAX: Final = (1 << 63) - 1
_CACHED_BYTES_MAX: Final = 256
_CACHED_QUERIES_MAX: Final = 1024
_SCORERS: Final = ("BM25STD", "BM25", "TFIDF", "TFIDF.DOCNORM", "DOCSCORE")


@dataclass(slots=True)
class Options:
    """A command as it was given. `fields` are (source, name) of RETURN or LOAD; `whole` adds the whole document."""

    aggregates: bool
    text: bytes
    whole: bool
    parameters: dict[bytes, bytes] = field(default_factory=dict)
    dialect: int = 1
    verbatim: bool = False
    language: str = ""
    scorer: str = _SCORERS[0]
    timeout_ms: int = 0
    with_scores: bool = False
    fields: Sequence[tuple[bytes, bytes]] = ()
    # FT.SEARCH
    content: bool = True
    with_sort_keys: bool = False
    sort_by: bytes | None = None
    descending: bool = False
    offset: int = 0
    count: int = DEFAULT_COUNT
    in_keys: Sequence[bytes] | None = None
    in_fields: tuple[bytes, ...] = ()
    filters: Sequence[q.Range | q.Circle] = ()
    slop: int = -1
    in_order: bool = False
    highlight: Highlight | None = None
    summary: Summary | None = None
    # FT.TAGVALS
    tag_field: bytes | None = None
    # FT.AGGREGATE: complete stages, and (name, text) of each APPLY and FILTER
    steps: list[Stage | tuple[bytes | None, bytes]] = field(default_factory=list)
    cursor_count: int = 0  # 0: no cursor
    cursor_idle_ms: int = CURSOR_IDLE_MS_MAX


def parse_options(command: Sequence[bytes]) -> Options:
    """Parse a whole command. Raises `CommandError`."""
    if command[0].upper() == b"FT.TAGVALS":
        return Options(False, b"*", whole=False, count=0, tag_field=command[2])
    aggregates = command[0].upper() == b"FT.AGGREGATE"
    if len(command) > ARGUMENTS_MAX:
        raise CommandError(f"ERR a query may have {ARGUMENTS_MAX} arguments")
    options, words = Options(aggregates, command[2], whole=not aggregates), Words(command[3:])
    while words:
        match option := words.option():
            case b"DIALECT":
                options.dialect = words.integer(1, 4)
            case b"PARAMS":
                if len(pairs := words.counted()) % 2:
                    raise words.error("each name needs a value")
                options.parameters.update(zip(pairs[::2], pairs[1::2], strict=True))
            case b"SCORER":
                options.scorer = words.choice(_SCORERS)
            case b"VERBATIM":
                options.verbatim = True
            case b"LANGUAGE":
                options.language = language_in(words)
            case b"TIMEOUT":
                options.timeout_ms = min(words.integer(0, _COUNT_MAX) or TIMEOUT_MS_MAX, TIMEOUT_MS_MAX)
            case _:
                (_aggregate_option if aggregates else _search_option)(options, option, words)
        if len(options.fields) > FIELDS_MAX:
            raise CommandError(f"ERR a query may name {FIELDS_MAX} fields to load")
        if len(options.steps) + len(options.filters) > PIPELINE_STEPS_MAX:
            raise CommandError(f"ERR a query may have {PIPELINE_STEPS_MAX} steps or filters")
    return options


def _named_fields(words: Words) -> list[tuple[bytes, bytes]]:
    pairs = []
    while words:
        source = words.take().removeprefix(b"@")
        pairs.append((source, words.take() if words.accept(b"AS") else source))
    return pairs


def _search_option(options: Options, option: bytes, words: Words) -> None:
    match option:
        case b"LIMIT":
            options.offset, options.count = words.integer(0, _COUNT_MAX), words.integer(0, _COUNT_MAX)
        case b"RETURN":
            options.fields, options.whole = _named_fields(words.group()), False
            options.content &= bool(options.fields)
        case b"SORTBY":
            options.sort_by = words.take().removeprefix(b"@")
            options.descending = words.accept(b"ASC", b"DESC") == b"DESC"
        case b"NOCONTENT":
            options.content = False
        case b"WITHSCORES":
            options.with_scores = True
        case b"WITHSORTKEYS":
            options.with_sort_keys = True
        case b"INKEYS":
            options.in_keys = words.counted(ARGUMENTS_MAX)
        case b"INFIELDS":
            options.in_fields = tuple(words.counted())
        case b"FILTER":
            options.filters = [*options.filters, range_of(words.take(), words.take(), words.take())]
        case b"GEOFILTER":
            options.filters = [*options.filters, circle_of(words.take(), words)]
        case b"SLOP":
            options.slop = -1 if words.accept(b"-1") else words.integer(0, _COUNT_MAX)
        case b"INORDER":
            options.in_order = True
        case b"HIGHLIGHT":
            options.highlight = _highlight(words)
        case b"SUMMARIZE":
            options.summary = _summary(words)
        case b"WITHCOUNT":
            pass  # counts are always exact
        case _:
            raise unsupported("option of FT.SEARCH", option)


def _marker(words: Words) -> bytes:
    if len(text := words.take()) > MARKER_BYTES_MAX:
        raise words.error(f"it may have {MARKER_BYTES_MAX} bytes")
    return text


def _highlight(words: Words) -> Highlight:
    highlight = Highlight()
    while option := words.accept(b"FIELDS", b"TAGS"):
        if option == b"FIELDS":
            highlight.fields = frozenset(words.counted(FIELDS_MAX))
        else:
            highlight.opening, highlight.closing = _marker(words), _marker(words)
    return highlight


def _summary(words: Words) -> Summary:
    summary = Summary()
    while option := words.accept(b"FIELDS", b"FRAGS", b"LEN", b"SEPARATOR"):
        if option == b"FIELDS":
            summary.fields = frozenset(words.counted(FIELDS_MAX))
        elif option == b"FRAGS":
            summary.fragments = words.integer(1, 1024)
        elif option == b"LEN":
            summary.words = words.integer(1, 1024)
        else:
            summary.separator = _marker(words)
    return summary


def _aggregate_option(options: Options, option: bytes, words: Words) -> None:
    steps = options.steps
    match option:
        case b"ADDSCORES":
            options.with_scores = True
        case b"LOAD" if any(isinstance(each, Stage) and each.group_by is not None for each in steps):
            raise words.error("it cannot follow GROUPBY")
        case b"LOAD" if words.accept(b"*"):
            options.whole = True
        case b"LOAD":
            options.fields = [*options.fields, *_named_fields(words.group())]
        case b"APPLY":
            text = words.take()
            steps.append((words.take() if words.accept(b"AS") else text, text))
        case b"FILTER":
            steps.append((None, words.take()))
        case b"GROUPBY":
            steps.append(_grouping(words))
        case b"SORTBY":
            keys, order = words.group(), []
            while keys:
                order.append((keys.take().removeprefix(b"@"), keys.accept(b"ASC", b"DESC") == b"DESC"))
            if len(order) > PROPERTIES_MAX:
                raise CommandError(f"ERR SORTBY may have {PROPERTIES_MAX} properties")
            if (stage := _last_ordering(steps)) is None or stage.order:
                steps.append(stage := Stage(count=DEFAULT_COUNT))
            stage.order = order
            if words.accept(b"MAX") and (count := words.integer(0, _COUNT_MAX >> 1)):
                stage.count = count
        case b"LIMIT":
            if (stage := _last_ordering(steps)) is None or (stage.has_limit and stage is not steps[-1]):
                steps.append(stage := Stage())
            stage.offset, stage.count = words.integer(0, _COUNT_MAX >> 1), words.integer(0, _COUNT_MAX >> 1)
            stage.has_limit = True
        case b"WITHCURSOR":
            options.cursor_count = CURSOR_COUNT
            while setting := words.accept(b"COUNT", b"MAXIDLE"):
                if setting == b"COUNT":
                    options.cursor_count = words.integer(0, _COUNT_MAX) or CURSOR_COUNT
                else:
                    options.cursor_idle_ms = min(words.integer(0, _COUNT_MAX) or _COUNT_MAX, CURSOR_IDLE_MS_MAX)
        case b"WITHCOUNT":
            pass
        case _:
            raise unsupported("option of FT.AGGREGATE", option)


def _last_ordering(steps: Sequence[object]) -> Stage | None:
    """As in Redis, SORTBY and LIMIT form one step in either order, unless GROUPBY separates them."""
    stage = next((each for each in reversed(steps) if isinstance(each, Stage)), None)
    return stage if stage is not None and stage.group_by is None else None


def _grouping(words: Words) -> Stage:
    stage = Stage(group_by=[name.removeprefix(b"@") for name in words.counted(PROPERTIES_MAX)])
    while words.accept(b"REDUCE"):
        function, arguments = words.option(), words.counted()
        reducer = parse_reducer(function, rest := Words(arguments, function))
        if rest or len(stage.reducers) == PIPELINE_STEPS_MAX:
            raise words.error("there are too many")
        generated = b"__generated_alias" + (function + b",".join(arguments)).replace(b"@", b"").lower()
        stage.reducers[words.take() if words.accept(b"AS") else generated] = reducer
    return stage


@dataclass(slots=True)
class Plan:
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


def _query_of(options: Options, definition: Definition, cache: dict[object, q.Query]) -> q.Query:
    if (
        query := cache.get(key := (definition, options.text, options.dialect, options.verbatim))
    ) is None or options.in_fields:
        parser = QueryParser(definition, options.text, options.parameters, options.dialect, verbatim=options.verbatim)
        query = parser.parse(options.in_fields)
        if len(options.text) <= _CACHED_BYTES_MAX and not (parser.used_parameters or options.in_fields):
            if len(cache) >= _CACHED_QUERIES_MAX:
                del cache[next(iter(cache))]
            cache[key] = query
    return query


def plan_of(options: Options, definition: Definition, cache: dict[object, q.Query]) -> Plan:
    """`cache` is for parsed queries. Raises `CommandError` if the command does not suit it."""
    tags = definition.fields.get(options.tag_field or b"")
    if options.tag_field is not None and (tags is None or tags.type != "TAG"):
        raise CommandError("Not a tag field" if tags else "No such field")
    if definition.json and (options.highlight or options.summary):
        raise CommandError("ERR HIGHLIGHT and SUMMARIZE need an index of hashes")
    query = _query_of(options, definition, cache)
    if options.slop >= 0 or options.in_order:
        query = query._replace(filter=q.with_proximity(query.filter, options.slop, options.in_order))
    for each in options.filters:
        indexed_field(definition, each.field, "NUMERIC" if isinstance(each, q.Range) else "GEO")
        query = query._replace(filter=q.And((query.filter, each)))
    schema, special = definition.fields, (KEY, SCORE, *query.aliases)
    fields = [(alias, alias) for alias in query.aliases if options.whole or options.aggregates]
    fields += [(SCORE, SCORE)] * (options.aggregates and options.with_scores) + [*options.fields]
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
                if grouped or not (name in definition.fields or name == KEY or options.whole):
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
        step.expressions, expressions = expressions, []
        stages.append(step)
        require(step.operands)
        if step.group_by is not None:
            grouped, known = True, {*step.group_by, *step.reducers}
    return stages if stages and not expressions else [*stages, Stage(expressions)]
