"""The arguments of FT.SEARCH, FT.AGGREGATE and FT.TAGVALS, parsed without regard to an index."""

from collections.abc import Sequence
from typing import Any, Final

import msgspec

from everwrite.server.commands.resp.arguments import CommandError
from everwrite.server.search.aggregation.pipeline import Stage
from everwrite.server.search.aggregation.reducers import parse_reducer
from everwrite.server.search.querying import query as q
from everwrite.server.search.querying.highlighting import Highlight, Summary
from everwrite.server.search.querying.query_parser import circle_of, range_of
from everwrite.server.search.schema.definitions import language_in
from everwrite.server.search.schema.words import Words, unsupported

__all__ = ["CACHED_BYTES_MAX", "FIELDS_MAX", "Cache", "Options", "cached_options", "parse_options", "remember"]

DEFAULT_COUNT: Final = 10
ARGUMENTS_MAX: Final = 16384
FIELDS_MAX: Final = 1024
PIPELINE_STEPS_MAX: Final = 128
PROPERTIES_MAX: Final = 32
TIMEOUT_MS_MAX: Final = 60_000
CURSOR_COUNT: Final = 1000
CURSOR_IDLE_MS_MAX: Final = 300_000
MARKER_BYTES_MAX: Final = 256
_COUNT_MAX: Final = (1 << 63) - 1
CACHED_BYTES_MAX: Final = 512
_CACHED_WORDS_MAX: Final = 64
_CACHED_ITEMS_MAX: Final = 1024
_SCORERS: Final = ("BM25STD", "BM25", "TFIDF", "TFIDF.DOCNORM", "DISMAX", "DOCSCORE")

# Parsed options, queries and plans. Queries share them, so nothing may change them.
Cache = dict[tuple[Any, ...], Any]


class Options(msgspec.Struct):
    """A command as it was given. `fields` are (source, name) of RETURN or LOAD; `whole` adds the whole document.

    Commands with the same `shape` differ only in `text` and `parameters`; it is None unless they are cached.
    `parameters_at` has the index of each word PARAMS in the command.
    """

    aggregates: bool
    text: bytes
    whole: bool
    parameters: dict[bytes, bytes] = {}
    parameters_at: tuple[int, ...] = ()
    shape: tuple[bytes, ...] | None = None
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
    steps: list[Stage | tuple[bytes | None, bytes]] = []
    cursor_count: int = 0  # 0: no cursor
    cursor_idle_ms: int = CURSOR_IDLE_MS_MAX
    # At a shard: `Context.after`, and its share of a chunk
    after: dict[Any, Any] | None = None
    chunk_bytes: float = 0


def remember(cache: Cache, key: tuple[Any, ...], value: object) -> None:
    """Add to a cache, which starts anew when it is full."""
    if len(cache) >= _CACHED_ITEMS_MAX:
        cache.clear()
    cache[key] = value


def cached_options(command: list[bytes], cache: Cache) -> Options:
    """As `parse_options`. Applications send few shapes of commands, with varying queries and parameters."""
    if len(command) > _CACHED_WORDS_MAX:
        return parse_options(command)
    words, parameters, parameters_at = command[3:], {}, tuple[int, ...]()
    if (spelling := b"PARAMS" if b"PARAMS" in words else b"params") in words:
        at = words.index(spelling)
        count = int(text) if len(text := b"".join(words[at + 1 : at + 2])) <= 2 and text.isdigit() else -1
        pairs = words[at + 2 : at + 2 + count]
        if len(pairs) != count or count % 2:
            return parse_options(command)
        parameters, parameters_at = dict(zip(pairs[::2], pairs[1::2], strict=True)), (at + 3,)
        del words[at + 2 : at + 2 + count]
    if (known := cache.get(shape := (command[0], *words))) is not None:
        options: Options = msgspec.structs.replace(known, text=command[2], parameters=parameters)
        return options
    options = parse_options(command)
    # The word PARAMS may also have been a value, such as the name of a field.
    is_regular = options.parameters_at == parameters_at and options.tag_field is None
    if is_regular and sum(map(len, shape)) <= CACHED_BYTES_MAX:
        options.shape = shape
        remember(cache, shape, msgspec.structs.replace(options, text=b"", parameters={}))
    return options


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
                options.parameters_at += (len(command) - len(words) - 1,)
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
