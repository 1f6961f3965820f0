"""SORT and SORT_RO."""

from dataclasses import dataclass, field
from itertools import product
from typing import TYPE_CHECKING, Any, Final

from everwrite.crdt.database_keys import database_number, database_of
from everwrite.server.commands.handlers.replacing import Replacing
from everwrite.server.commands.resp.arguments import RESERVED_KEY, SYNTAX, WRONG_TYPE, CommandError, integer, word
from everwrite.server.commands.resp.resp import parse_float
from everwrite.util.resources import default_bytes

if TYPE_CHECKING:
    from everwrite.server.commands.handlers.store_calls import StoreCall

__all__ = ["sort", "sort_ro"]

# Bounds on what the patterns fetch: their number times that of the elements has no other limit.
LOOKUPS_MAX: Final = 1 << 20
FETCHED_BYTES_MAX: Final = default_bytes(512 << 20, 8)
UNMEASURED_BYTES_MAX: Final = 1 << 20
KEY_BYTES_MAX: Final = 65536
TOO_LARGE: Final = "ERR the reply is too large: ask for less at a time"
UNFETCHED: Final = "TRYAGAIN the leader could not fetch the keys that the patterns name; nothing was done"


@dataclass(slots=True)
class _Options:
    descending: bool = False
    alpha: bool = False
    offset: int = 0
    count: int = -1
    by: bytes | None = None
    unsorted: bool = False
    gets: list[bytes] = field(default_factory=list)
    target: bytes | None = None


class _Patterns:
    """Looks up the values that BY and GET name."""

    def __init__(self, call: StoreCall) -> None:
        self._call = call
        self._bytes_left = FETCHED_BYTES_MAX
        self.stale = False  # a key has to be fetched first; the run goes on, to find further ones

    def values(self, patterns: list[bytes], elements: list[bytes]) -> list[bytes | None]:
        """For each element, the value of each pattern."""
        total = len(patterns) * len(elements)
        if total > LOOKUPS_MAX:
            raise CommandError(f"ERR SORT may look up at most {LOOKUPS_MAX} values: use LIMIT, or fewer patterns")
        values: list[bytes | None] = []
        used, measured = 0, False
        for element, pattern in product(elements, patterns):
            values.append(element if pattern == b"#" else self._look_up(pattern, element, "get"))
            used += len(values[-1] or b"")
            if used > self._bytes_left:
                raise CommandError(TOO_LARGE)
            if not measured and used > UNMEASURED_BYTES_MAX and used // len(values) * total > self._bytes_left:
                measured = True
                self._measure(patterns, elements)
        self._bytes_left -= used
        return values

    def _measure(self, patterns: list[bytes], elements: list[bytes]) -> None:
        """Raises `CommandError` if the values cannot fit, without copying them."""
        size = 0
        for element, pattern in product(elements, patterns):
            size += self._look_up(pattern, element, "strlen") or 0
            if size > self._bytes_left:
                raise CommandError(TOO_LARGE)

    def _look_up(self, pattern: bytes, element: bytes, command: str) -> Any:
        """Run a string command, or its twin for hashes, on what a pattern names. None if that is nothing."""
        before, star, after = pattern.partition(b"*")
        if not star:
            return None
        suffix, _, name = after.partition(b"->")
        key = before + element + (suffix if name else after)
        self.stale |= not _use_undeclared(self._call, key, writes=False)
        if len(self._call.stored(key)) > KEY_BYTES_MAX:
            return None
        try:
            return self._call.run(f"h{command}", key, name) if name else self._call.run(command, key)
        except CommandError as error:
            if error.reply.startswith("WRONGTYPE"):
                return None
            raise


def _use_undeclared(call: StoreCall, key: bytes, *, writes: bool) -> bool:
    """Whether the run can stand; see `Frontend.use_undeclared`.

    Raises `CommandError` if `key` is of another database, or may have another replica set than the sorted key.
    """
    if database_number(call.database) == 0 and database_of(key):
        raise CommandError(RESERVED_KEY)
    if call.sharded:
        rule = call.store.placement
        partitions = {rule.partition_of(call.stored(each), rule.bits) for each in (key, call.args[1])}
        if not rule.bits or len(partitions) > 1:
            raise CommandError(
                "CROSSSLOT SORT names keys that may have another replica set; nothing was done: give them the "
                "{hash tag} of the sorted key"
            )
    stands = False
    try:
        stands = call.host is None or call.host.frontend.use_undeclared(call.stored(key), writes=writes)
    finally:
        if not stands:
            call.abort()
    return stands


def _options(args: list[bytes], *, may_store: bool) -> _Options:
    options, at = _Options(), 2
    while at < len(args):
        name, left = word(args[at]), len(args) - at - 1
        if name in ("asc", "desc"):
            options.descending = name == "desc"
        elif name == "alpha":
            options.alpha = True
        elif name == "limit" and left >= 2:
            options.offset, options.count = max(0, integer(args[at + 1])), integer(args[at + 2])
        elif name == "by" and left:
            options.by = args[at + 1]
            options.unsorted |= b"*" not in options.by
        elif name == "get" and left:
            options.gets.append(args[at + 1])
        elif name == "store" and left and may_store:
            options.target = args[at + 1]
        else:
            raise CommandError(SYNTAX)
        at += 3 if name == "limit" else 2 if name in ("by", "get", "store") else 1
    return options


def _elements(call: StoreCall, kind: bytes) -> list[bytes]:
    readers = {b"list": ("lrange", 0, -1), b"set": ("smembers",), b"zset": ("zrange", 0, -1)}
    if kind == b"none":
        return []
    if kind not in readers:
        raise CommandError(WRONG_TYPE)
    return list(call.run(readers[kind][0], call.args[1], *readers[kind][1:]))


def _score(weight: bytes | None) -> float:
    score = parse_float(weight.lstrip()) if weight else 0.0
    if score is None:
        raise CommandError("ERR One or more scores can't be converted into double")
    return score


def _sorted(elements: list[bytes], options: _Options, patterns: _Patterns) -> list[bytes]:
    if options.alpha and options.by is None:
        return sorted(elements, reverse=options.descending)
    weights = elements if options.by is None else patterns.values([options.by], elements)
    pairs = zip(weights, elements, strict=True)
    if options.alpha:
        # Stable, and missing weights come first.
        ranked = sorted(pairs, key=lambda pair: (pair[0] is not None, pair[0] or b""), reverse=options.descending)
    else:
        ranked = sorted(pairs, key=lambda pair: (_score(pair[0]), pair[1]), reverse=options.descending)
    return [element for _, element in ranked]


def _result(call: StoreCall, options: _Options) -> list[bytes | None]:
    kind, patterns = call.run("type", call.args[1]), _Patterns(call)
    elements = _elements(call, kind)
    if not options.unsorted:
        elements = _sorted(elements, options, patterns)
    elif options.descending and kind != b"set":
        elements.reverse()
    elif kind == b"set" and options.target is not None:
        elements.sort(reverse=options.descending)
    elements = elements[options.offset : None if options.count < 0 else options.offset + options.count]
    result: list[bytes | None] = patterns.values(options.gets, elements) if options.gets else [*elements]
    if patterns.stale:
        raise CommandError(UNFETCHED)
    return result


def sort_ro(call: StoreCall) -> object:
    """SORT_RO key [BY pattern] [LIMIT offset count] [GET pattern ...] [ASC|DESC] [ALPHA]."""
    return _result(call, _options(call.args, may_store=False))


def sort(call: StoreCall) -> object:
    """SORT: as SORT_RO, and [STORE destination]."""
    options = _options(call.args, may_store=True)
    result = _result(call, options)
    if options.target is None:
        return result
    # Routing has seen the argument after the first STORE.
    undeclared = options.target != call.args[[word(arg) for arg in call.args].index("store", 2) + 1]
    if undeclared and not _use_undeclared(call, options.target, writes=True):
        raise CommandError(UNFETCHED)
    with Replacing(call, options.target):
        if result:
            call.run("rpush", options.target, *(value or b"" for value in result))
    if undeclared and call.host and not call.host.frontend.note_undeclared_write(call.stored(options.target)):
        call.abort()
    return len(result)
