"""Evaluation of a parsed JSON path. It reads only the nodes that it visits, so a plain path costs its length."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from functools import lru_cache
from typing import TYPE_CHECKING, Any, Final, NamedTuple, Protocol

from everwrite.types.json.json_text import dump_json

if TYPE_CHECKING:
    from everwrite.types.json.json_view import JsonNode, JsonView

__all__ = [
    "COMPARISONS",
    "Comparison",
    "Condition",
    "Exists",
    "Filter",
    "Index",
    "Junction",
    "Literal",
    "Member",
    "Negation",
    "Query",
    "Segment",
    "Selector",
    "Slice",
    "Wildcard",
    "compile_pattern",
    "items_in",
    "same_value",
]

# Bytes of compared values that are charged as one visit.
_COMPARED_BYTES: Final = 8
# Bytes of text, times instructions of a pattern, that are charged as one visit.
_PATTERN_WORK: Final = 4096
_PATTERN_LENGTH_MAX: Final = 4096
_PATTERN_BYTES_MAX: Final = 1 << 20


class Selector(Protocol):
    """Selects children of a node."""

    def select(self, document: JsonView, node: JsonNode) -> Sequence[JsonNode]:
        """The selected children, in order."""


class Condition(Protocol):
    """The expression of a filter."""

    def holds(self, document: JsonView, node: JsonNode) -> bool:
        """Whether it is true with `node` as `@`."""


class Member(NamedTuple):
    """`.name` or `["name"]`."""

    name: str

    def select(self, document: JsonView, node: JsonNode) -> Sequence[JsonNode]:
        child = document.member(node, self.name)
        return () if child is None else (child,)


class Index(NamedTuple):
    """`[3]` or `[-1]`. As in RedisJSON, an index before the start selects the first item."""

    at: int

    def select(self, document: JsonView, node: JsonNode) -> Sequence[JsonNode]:
        child = document.item(node, self.at) or (document.item(node, 0) if self.at < 0 else None)
        return () if child is None else (child,)


class Slice(NamedTuple):
    """`[start:stop:step]`."""

    bounds: slice

    def select(self, document: JsonView, node: JsonNode) -> Sequence[JsonNode]:
        return items_in(document, node, range(document.length(node))[self.bounds]) if node.type == "array" else ()


class Wildcard:
    """`*`."""

    def select(self, document: JsonView, node: JsonNode) -> Sequence[JsonNode]:
        return document.children(node)


class Filter(NamedTuple):
    """`[?(condition)]`."""

    condition: Condition

    def select(self, document: JsonView, node: JsonNode) -> Sequence[JsonNode]:
        return [child for child in document.children(node) if self.condition.holds(document, child)]


def items_in(document: JsonView, array: JsonNode, indexes: range) -> list[JsonNode]:
    """The items of an array at these indexes, which are within its bounds."""
    if not indexes:
        return []
    first, last = sorted((indexes[0], indexes[-1]))
    return document.items(array, first, last - first + 1)[:: indexes.step]


class Segment(NamedTuple):
    """The selectors of one step. If it `descends` (`..`), they also apply to every container below the node."""

    selectors: tuple[Selector, ...]
    descends: bool = False


def _containers(document: JsonView, nodes: list[JsonNode]) -> Iterator[JsonNode]:
    """The containers among and below these nodes, in document order."""
    stack = nodes[::-1]
    while stack:
        node = stack.pop()
        if node.text is None:
            yield node
            stack += reversed(document.children(node))


class Query(NamedTuple):
    """Segments that begin at the root (`$`) or, if `relative`, at a filter's node (`@`)."""

    segments: tuple[Segment, ...]
    relative: bool = False

    def find(self, document: JsonView, current: JsonNode | None = None) -> list[JsonNode]:
        """The matches, in order; none if the key does not exist."""
        start = current if self.relative else document.root
        nodes = [] if start is None else [start]
        for selectors, descends in self.segments:
            if not nodes:
                break
            found: list[JsonNode] = []
            for node in _containers(document, nodes) if descends else nodes:
                document.spend(len(selectors))
                for selector in selectors:
                    found += selector.select(document, node)
            nodes = found
        return nodes

    def values(self, document: JsonView, current: JsonNode) -> list[Any]:
        """The values of the matches."""
        return [document.value(node) for node in self.find(document, current)]


class Literal(NamedTuple):
    """A constant in a filter."""

    value: Any

    def values(self, document: JsonView, current: JsonNode) -> list[Any]:
        return [self.value]


class Exists(NamedTuple):
    """A query as a condition: whether it has a match."""

    query: Query

    def holds(self, document: JsonView, node: JsonNode) -> bool:
        document.spend(1)
        return bool(self.query.find(document, node))


class Negation(NamedTuple):
    """`!condition`."""

    condition: Condition

    def holds(self, document: JsonView, node: JsonNode) -> bool:
        document.spend(1)
        return not self.condition.holds(document, node)


class Junction(NamedTuple):
    """Conditions that are joined by `&&` (`all`) or `||` (`any`)."""

    combine: Callable[[Iterator[bool]], bool]
    conditions: tuple[Condition, ...]

    def holds(self, document: JsonView, node: JsonNode) -> bool:
        return self.combine(each.holds(document, node) for each in self.conditions)


class Comparison(NamedTuple):
    """Holds if any value of the left side and any of the right side satisfy one of `COMPARISONS`."""

    left: Query | Literal
    symbol: str
    right: Query | Literal

    def holds(self, document: JsonView, node: JsonNode) -> bool:
        return self.holds_for(document, self.left.values(document, node), self.right.values(document, node))

    def holds_for(self, document: JsonView, lefts: list[Any], rights: list[Any]) -> bool:
        """Whether it is true for these values of its sides."""
        document.spend(1 + len(lefts) * len(rights))
        if len(lefts) > 1 and len(rights) > 1:  # otherwise reading them has cost as much
            document.spend(len(lefts) * len(dump_json(rights)) // _COMPARED_BYTES)
        if self.symbol == "=~":
            return any(_matches(document, left, right) for left in lefts for right in rights)
        return any(COMPARISONS[self.symbol](left, right) for left in lefts for right in rights)


def same_value(one: Any, other: Any, *, exact: bool = False) -> bool:
    """Equality of JSON values: 1 does not equal true, and equals 1.0 unless the comparison is `exact`."""
    if isinstance(one, dict):
        return (
            isinstance(other, dict)
            and one.keys() == other.keys()
            and all(same_value(value, other[key], exact=exact) for key, value in one.items())
        )
    if isinstance(one, list):
        return (
            isinstance(other, list | tuple)
            and len(one) == len(other)
            and all(same_value(*pair, exact=exact) for pair in zip(one, other, strict=True))
        )
    if exact and isinstance(one, float) != isinstance(other, float):
        return False
    return bool(one == other) and isinstance(one, bool) == isinstance(other, bool)


def _is_less(one: Any, other: Any) -> bool:
    types = {type(one), type(other)}
    return (types <= {int, float} or types in ({str}, {bool})) and bool(one < other)


def _is_at_most(one: Any, other: Any) -> bool:
    return _is_less(one, other) or (not isinstance(one, dict | list) and same_value(one, other))


COMPARISONS: Final[dict[str, Callable[[Any, Any], bool]]] = {
    "==": same_value,
    "<": _is_less,
    ">": lambda one, other: _is_less(other, one),
    "<=": _is_at_most,
    ">=": lambda one, other: _is_at_most(other, one),
}


@lru_cache(maxsize=32)
def compile_pattern(text: str) -> Any:
    """A regular expression in RE2's syntax, which matches in linear time; None if it is invalid or too large."""
    import re2

    if len(text) > _PATTERN_LENGTH_MAX:
        return None
    options = re2.Options()
    options.log_errors, options.max_mem, options.never_capture = False, _PATTERN_BYTES_MAX, True
    try:
        return re2.compile(text, options)
    except re2.error, UnicodeError:
        return None


def _matches(document: JsonView, text: Any, source: Any) -> bool:
    if not (isinstance(text, str) and isinstance(source, str)):
        return False
    pattern = compile_pattern(source) if len(source) <= _PATTERN_LENGTH_MAX else None  # or the cache would keep it
    if pattern is None:
        document.spend(_PATTERN_WORK)
        return False
    document.spend(pattern.programsize * (len(text) + 256) // _PATTERN_WORK + 2)
    return pattern.search(text) is not None
