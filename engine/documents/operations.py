"""The operations on a JSON document, with RedisJSON's semantics and Python values.

Each takes a document of `json_access.Documents` and a `Path`. Most return one result for each match, which is None if
the match has another type than the operation needs. A key that does not exist has no matches.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Sequence
from typing import TYPE_CHECKING, Any, Final

from everwrite.documents.selectors import Member, Query, items_in, same_value
from everwrite.errors import JsonError
from everwrite.types.json.json_edits import checked_number

if TYPE_CHECKING:
    from everwrite.documents.paths import Path
    from everwrite.types.json.json_edits import JsonDocument
    from everwrite.types.json.json_view import JsonNode, JsonView

__all__ = [
    "append",
    "append_text",
    "array_lengths",
    "clear",
    "delete",
    "get",
    "increment",
    "index_of",
    "insert",
    "locate",
    "merge",
    "multiply",
    "object_keys",
    "object_lengths",
    "pop",
    "put",
    "put_at",
    "text_lengths",
    "toggle",
    "trim",
    "types",
]

# The names and indexes that lead to a value.
Location = tuple[str | int, ...]

_VISITS_PER_MEMBER: Final = 8
_NUMBER: Final = ("integer", "number")
_ARRAY: Final = ("array",)
_OBJECT: Final = ("object",)
_STRING: Final = ("string",)


def _each[Result](
    document: JsonView, path: Path, wanted: tuple[str, ...], act: Callable[[JsonNode], Result]
) -> list[Result | None]:
    """Act on each match of a wanted type. Deeper ones come first, since an edit may remove what is below it."""
    nodes = path.query.find(document)
    results: list[Result | None] = [None] * len(nodes)
    # A repeated match has to see the earlier edit.
    locations = _locations(document, nodes) if len({node.name for node in nodes}) < len(nodes) else None
    for at in sorted(range(len(nodes)), key=lambda at: -nodes[at].depth):
        node = nodes[at]
        if node.type in wanted:
            results[at] = act(node if locations is None else _at(document, locations[at][-1:], node.parent) or node)
    return results


def _locations(document: JsonView, nodes: list[JsonNode]) -> list[Location]:
    indexes: dict[bytes, int] = {}

    def location(node: JsonNode) -> Location:
        if node.parent is None:
            return ()
        if node.parent.type == "object":
            return (*location(node.parent), node.key)
        if node.name not in indexes:
            indexes.update((item.name, index) for index, item in enumerate(document.children(node.parent)))
        return (*location(node.parent), indexes[node.name])

    document.spend(sum(node.depth for node in nodes) // _VISITS_PER_MEMBER)
    return [*map(location, nodes)]


def _at(document: JsonView, location: Location, node: JsonNode | None) -> JsonNode | None:
    """The node that is now at a location below `node`."""
    for step in location:
        if node is not None:
            node = document.member(node, step) if isinstance(step, str) else document.item(node, step)
    return node


def _outermost(nodes: list[JsonNode]) -> list[JsonNode]:
    """The distinct nodes that do not lie below another of them."""
    named = {node.name: node for node in nodes}

    def is_nested(node: JsonNode) -> bool:
        ancestor = node.parent
        while ancestor is not None and ancestor.name not in named:
            ancestor = ancestor.parent
        return ancestor is not None

    return nodes if len(nodes) == 1 else [node for node in named.values() if not is_nested(node)]


# ---- values of any type ----


def get(document: JsonView, path: Path) -> list[Any]:
    """The values of the matches."""
    return [document.value(node) for node in path.query.find(document)]


def types(document: JsonView, path: Path) -> list[str]:
    """The types of the matches: "object", "array", "string", "integer", "number", "boolean" or "null"."""
    return [node.type for node in path.query.find(document)]


def put(document: JsonDocument, path: Path, value: object, *, nx: bool = False, xx: bool = False) -> bool:
    """Replace the matches, or if there are none, create the key or an object's member. Returns whether it wrote.

    `nx` only creates, and `xx` only replaces. Raises `JsonError` if the path cannot be created.
    """
    nodes = path.query.find(document)
    if not nodes:
        return not xx and _create(document, path, value)
    for node in () if nx else _outermost(nodes):
        document.set(node, value)
    return not nx


def locate(document: JsonView, path: Path) -> list[Location]:
    """Where `put` would replace values now. Raises `JsonError` if the key does not exist and the path is no root."""
    _check_root(document, path)
    return _locations(document, _outermost(path.query.find(document)))


def put_at(document: JsonDocument, locations: Iterable[Location], value: object) -> bool:
    """Replace the values at those locations of `locate` that still exist. Returns whether there were any."""
    nodes = [node for each in locations if (node := _at(document, each, document.root)) is not None]
    for node in nodes:
        document.set(node, value)
    return bool(nodes)


def _check_root(document: JsonView, path: Path) -> None:
    if document.root is None and not path.is_root:
        raise JsonError("new objects must be created at the root")


def _create(document: JsonDocument, path: Path, value: object) -> bool:
    if path.is_root:
        document.set(None, value)
        return True
    _check_root(document, path)
    if not path.is_static:
        raise JsonError("wrong static path: it matches nothing, and only a path of names and indexes can be created")
    last = path.query.segments[-1].selectors[0]
    if not isinstance(last, Member):
        raise JsonError("array index out of range")
    parents = [node for node in Query(path.query.segments[:-1]).find(document) if node.type == "object"]
    for parent in parents:
        document.add(parent, last.name, value)
    return bool(parents)


def merge(document: JsonDocument, path: Path, patch: object) -> bool:
    """Apply a merge patch (RFC 7396) to the matches, or create the path as `put` does. Returns whether it could."""
    nodes = path.query.find(document)
    members = _members_in(patch)
    document.spend(-_VISITS_PER_MEMBER * members)  # applying it once is always within the budget
    if not nodes:
        created = _create(document, path, _emptied(patch))
        for parent in path.query.find(document) if members else ():
            _fill(document, parent, patch)
        return created
    targets: Iterable[JsonNode | None] = nodes
    if len(_outermost(nodes)) < len(nodes):
        # Merging into one match may replace or remove those below it.
        targets = (_at(document, each, document.root) for each in _locations(document, nodes))
    for node in filter(None, targets):
        document.spend(members)
        _merge_into(document, node, patch)
    return True


def _members_in(patch: object) -> int:
    return len(patch) + sum(map(_members_in, patch.values())) if isinstance(patch, dict) else 0


def _merge_into(document: JsonDocument, node: JsonNode, patch: object) -> None:
    if not isinstance(patch, dict) or (node.type != "object" and node.parent and node.parent.type == "array"):
        document.set(node, _without_nulls(patch))
    elif node.type != "object":
        document.set(node, {})
        _fill(document, document.member(node.parent, node.key) if node.parent else document.root, _without_nulls(patch))
    else:
        for key, value in patch.items():
            member = document.member(node, key)
            if value is None:
                document.remove([] if member is None else [member])
            elif member is None:
                document.add(node, key, _emptied(value))
                _fill(document, document.member(node, key), _without_nulls(value))
            else:
                _merge_into(document, member, value)


def _emptied(value: object) -> object:
    return {} if isinstance(value, dict) else value


def _fill(document: JsonDocument, node: JsonNode | None, value: object) -> None:
    """Write the members of a new object apart from it, so that they stay if a concurrent creation of it wins."""
    if node is not None and isinstance(value, dict) and value:
        document.fill(node, {key: _emptied(member) for key, member in value.items()})
        for key, member in value.items():
            if isinstance(member, dict):
                _fill(document, document.member(node, key), member)


def _without_nulls(patch: object) -> object:
    if not isinstance(patch, dict):
        return patch
    return {key: _without_nulls(value) for key, value in patch.items() if value is not None}


def delete(document: JsonDocument, path: Path) -> int:
    """Remove the matches, and count the outermost. An emptied root is removed with its key."""
    nodes = _outermost(path.query.find(document))
    root = nodes[0].parent if nodes and all(node.depth == 1 for node in nodes) else None
    if root is None or document.is_longer(root, len(nodes)):
        document.remove(nodes)
    else:
        document.remove([root], emptied=True)
    return len(nodes)


def clear(document: JsonDocument, path: Path) -> int:
    """Empty the containers and zero the numbers among the matches. Returns how many that has changed."""
    cleared = 0
    for node in _outermost(path.query.find(document)):
        if children := document.children(node):
            document.remove(children)
            cleared += 1
        elif node.type in _NUMBER and document.value(node):
            document.set(node, 0)
            cleared += 1
    return cleared


# ---- scalars ----


def _operand(number: float) -> float:
    if type(number) not in (int, float):
        raise JsonError("the operand is not a number")
    # As in a document, an integer beyond 64 bits is a float.
    if isinstance(number, int) and not -(1 << 63) <= number < 1 << 63:
        return checked_number(float(number) if number.bit_length() < 1024 else float("inf"))
    return checked_number(number)


def increment(document: JsonDocument, path: Path, amount: float) -> list[float | None]:
    """Add to numbers, and return the results. Raises `errors.OverflowError` if one is out of range."""
    amount = _operand(amount)
    return _each(document, path, _NUMBER, lambda node: document.increment(node, amount))


def multiply(document: JsonDocument, path: Path, factor: float) -> list[float | None]:
    """Multiply numbers, and return the results. Raises `errors.OverflowError` if one is out of range."""
    factor = _operand(factor)
    return _each(
        document, path, _NUMBER, lambda node: _written(document, node, checked_number(document.value(node) * factor))
    )


def toggle(document: JsonDocument, path: Path) -> list[bool | None]:
    """Negate booleans, and return the results."""
    return _each(document, path, ("boolean",), lambda node: _written(document, node, not document.value(node)))


def append_text(document: JsonDocument, path: Path, text: str) -> list[int | None]:
    """Append to strings, and return their lengths in UTF-8 bytes."""
    if type(text) is not str:
        raise JsonError("the value to append is not a JSON string")
    return _each(
        document, path, _STRING, lambda node: len(_written(document, node, document.value(node) + text).encode())
    )


def _written[Result](document: JsonDocument, node: JsonNode, value: Result) -> Result:
    document.set(node, value)
    return value


def text_lengths(document: JsonView, path: Path) -> list[int | None]:
    """The lengths of strings in UTF-8 bytes."""
    return _each(document, path, _STRING, lambda node: len(document.value(node).encode()))


# ---- arrays ----


def array_lengths(document: JsonView, path: Path) -> list[int | None]:
    """The lengths of arrays."""
    return _each(document, path, _ARRAY, document.length)


def append(document: JsonDocument, path: Path, values: Sequence[object]) -> list[int | None]:
    """Append values to arrays, and return their lengths."""
    return insert(document, path, None, values)


def insert(document: JsonDocument, path: Path, index: int | None, values: Sequence[object]) -> list[int | None]:
    """Insert values into arrays before `index` (None: the end), and return their lengths.

    Raises `JsonError` if the index is out of bounds.
    """

    def act(array: JsonNode) -> int:
        length = document.length(array)
        at = length if index is None else index + length if index < 0 else index
        if not 0 <= at <= length:
            raise JsonError("index out of bounds")
        left = document.item(array, -1 if at == length else at - 1) if at else None
        if values:
            document.insert(array, left, document.item(array, at) if at < length else None, values)
        return length + len(values)

    return _each(document, path, _ARRAY, act)


def _clamped(index: int, length: int) -> int:
    """The nearest index within an array; negative ones count from the end."""
    return max(0, index + length if index < 0 else min(index, length - 1))


def pop(document: JsonDocument, path: Path, index: int = -1) -> list[list[Any] | None]:
    """Remove the item nearest to `index` from arrays. Each result is a list of its value, or empty without one."""

    def act(array: JsonNode) -> list[Any]:
        item = document.item(array, index) or document.item(array, 0 if index < 0 else -1)
        if item is None:
            return []
        value = document.value(item)
        document.remove([item])
        return [value]

    return _each(document, path, _ARRAY, act)


def trim(document: JsonDocument, path: Path, start: int, stop: int) -> list[int | None]:
    """Keep the items of arrays from `start` to `stop` inclusive, and return their lengths."""

    def act(array: JsonNode) -> int:
        length = document.length(array)
        kept = range(_clamped(start, length), _clamped(stop, length) + 1) if length and start < length else range(0)
        ends = (range(kept.start), range(kept.stop, length)) if kept else (range(length),)
        document.remove([item for end in ends for item in items_in(document, array, end)])
        return len(kept)

    return _each(document, path, _ARRAY, act)


def index_of(document: JsonView, path: Path, value: object, start: int = 0, stop: int = 0) -> list[int | None]:
    """The first index of a value in arrays, from `start` and before `stop` (0: the end); -1 if there is none."""

    def act(array: JsonNode) -> int:
        items = document.value(array)
        indexes = range(len(items))[_clamped(start, len(items)) : stop or None]
        return next((index for index in indexes if same_value(items[index], value, exact=True)), -1)

    return _each(document, path, _ARRAY, act)


# ---- objects ----


def object_keys(document: JsonView, path: Path) -> list[list[str] | None]:
    """The names in objects, in the order in which they were added."""
    return _each(document, path, _OBJECT, lambda node: [child.key for child in document.children(node)])


def object_lengths(document: JsonView, path: Path) -> list[int | None]:
    """The numbers of members of objects."""
    return _each(document, path, _OBJECT, document.length)
