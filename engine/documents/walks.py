"""Evaluation of a JSON path in bounded steps, with the results of `selectors`.

Each function is a generator that yields None wherever the view may be detached.
"""

from __future__ import annotations

from collections.abc import Callable, Generator, Iterable, Iterator
from itertools import product
from typing import TYPE_CHECKING, Any, Final

from everwrite.documents.selectors import (
    Comparison,
    Condition,
    Exists,
    Filter,
    Index,
    Junction,
    Literal,
    Negation,
    Query,
    Segment,
    Selector,
    Slice,
    Wildcard,
    items_in,
)

if TYPE_CHECKING:
    from everwrite.documents.resumable_view import ResumableView
    from everwrite.types.json.json_view import JsonNode

__all__ = ["values_at"]

_ITEMS_PER_STEP: Final = 256
# Of each side of a comparison.
_OPERANDS_PER_STEP: Final = 32
_Counter = Callable[[object], object]
# A node, or None for a pause; and the index of the segment that applies to it next.
_Visit = tuple["JsonNode | None", int]


def values_at(
    view: ResumableView, query: Query, count: _Counter, current: JsonNode | None = None
) -> Generator[None, None, list[Any]]:
    """The values of a query's matches. `count` gets each part of them as it is read, and may raise to stop."""
    values = []
    for node in _matches(view, query, current):
        if node is not None:
            values.append((yield from _value(view, node, count)))
        yield None
    return values


def _value(view: ResumableView, node: JsonNode, count: _Counter) -> Generator[None, None, Any]:
    is_scalar = node.text is not None
    value = view.small_value(node) if is_scalar or not view.hides_survivors else None
    if is_scalar or value is not None:
        count(value)
        return value
    value = {} if node.type == "object" else []
    count(value)
    yield None
    for page in view.pages(node):
        for child in page:
            item = yield from _value(view, child, count)
            if isinstance(value, dict):
                count(child.key)
                value[child.key] = item
            else:
                value.append(item)
            if child.text is None:
                yield None
        yield None
    return value


def _matches(view: ResumableView, query: Query, current: JsonNode | None) -> Iterator[JsonNode | None]:
    start, segments = current if query.relative else view.root, query.segments
    stack: list[Iterator[_Visit]] = [] if start is None else [iter([(start, 0)])]
    while stack:
        for node, at in stack[-1]:
            if node is None or at == len(segments):
                yield node
            else:
                stack.append(_visits(view, segments[at], at, node))
                break
        else:
            stack.pop()


def _visits(view: ResumableView, segment: Segment, at: int, node: JsonNode) -> Iterator[_Visit]:
    view.spend(len(segment.selectors))
    for selector in segment.selectors:
        for child in _selected(view, selector, node):
            yield child, at + 1
        yield None, at
    for page in view.pages(node) if segment.descends else ():
        yield None, at
        yield from [(child, at) for child in page if child.text is None]


def _selected(view: ResumableView, selector: Selector, node: JsonNode) -> Iterable[JsonNode | None]:
    if isinstance(selector, (Wildcard, Filter)):
        return _children(view, node, selector.condition if isinstance(selector, Filter) else None)
    if view.hides_survivors and isinstance(selector, Index | Slice):
        return _shown_items(view, selector, node)
    return _sliced(view, selector.bounds, node) if isinstance(selector, Slice) else selector.select(view, node)


def _children(view: ResumableView, node: JsonNode, condition: Condition | None) -> Iterator[JsonNode | None]:
    for page in view.pages(node):
        yield None
        for child in page:
            yield child if condition is None or (yield from _holds(view, condition, child)) else None


def _sliced(view: ResumableView, bounds: slice, node: JsonNode) -> Iterator[JsonNode | None]:
    indexes = range(view.length(node))[bounds] if node.type == "array" else range(0)
    size = max(_ITEMS_PER_STEP // abs(indexes.step), 1)
    for start in range(0, len(indexes), size):
        yield from items_in(view, node, indexes[start : start + size])


def _shown_items(view: ResumableView, selector: Index | Slice, node: JsonNode) -> Iterator[JsonNode | None]:
    """Positions count only the items that are not hidden, so this reads them all."""
    items: list[JsonNode] = []
    for page in view.pages(node) if node.type == "array" else ():
        items += page
        yield None
    if isinstance(selector, Slice):
        yield from items[selector.bounds]
    elif items and selector.at < len(items):
        yield items[max(selector.at, -len(items))]


def _holds(view: ResumableView, condition: Condition, node: JsonNode) -> Generator[None, None, bool]:
    if isinstance(condition, Comparison):
        return (yield from _compare(view, condition, node))
    if isinstance(condition, Junction):
        decisive = condition.combine is any
        for each in condition.conditions:
            if (yield from _holds(view, each, node)) == decisive:
                return decisive
            yield None
        return not decisive
    view.spend(1)
    if isinstance(condition, Negation):
        return not (yield from _holds(view, condition.condition, node))
    assert isinstance(condition, Exists)
    for match in _matches(view, condition.query, node):
        if match is not None:
            return True
        yield None
    return False


def _compare(view: ResumableView, comparison: Comparison, node: JsonNode) -> Generator[None, None, bool]:
    sides = []
    for side in (comparison.left, comparison.right):
        values = [side.value] if isinstance(side, Literal) else (yield from values_at(view, side, _ignore, node))
        sides.append([values[at : at + _OPERANDS_PER_STEP] for at in range(0, len(values), _OPERANDS_PER_STEP)])
    for lefts, rights in product(*sides):
        if comparison.holds_for(view, lefts, rights):
            return True
        yield None
    return False


def _ignore(_value: object) -> None:
    """The view's budget limits the operands of a filter."""
