"""The syntax tree of a query. Nodes name fields of the schema, and are immutable so that trees can be cached."""

from __future__ import annotations

from collections.abc import Iterator
from typing import NamedTuple

__all__ = [
    "EVERYTHING", "NOTHING", "And", "Circle", "Knn", "Missing", "Node", "Not", "Optional", "Or", "Phrase", "Query",
    "Range", "Tags", "Term", "Text", "VectorRange", "Weighted", "fields_in",
]  # fmt: skip


class Term(NamedTuple):
    """A word or tag. It may be a `glob` pattern, or match within a Levenshtein `distance`."""

    text: bytes
    glob: bool = False
    distance: int = 0


class Text(NamedTuple):
    """A term in any of some TEXT fields."""

    fields: tuple[bytes, ...]
    term: Term
    stemmed: bool = False


class Phrase(NamedTuple):
    """Exactly these words in a row."""

    fields: tuple[bytes, ...]
    words: tuple[bytes, ...]


class Tags(NamedTuple):
    """Any of these tags."""

    field: bytes
    terms: tuple[Term, ...]


class Range(NamedTuple):
    """A number within inclusive bounds."""

    field: bytes
    low: float
    high: float


class Circle(NamedTuple):
    """A point within a distance of another."""

    field: bytes
    longitude: float
    latitude: float
    meters: float


class VectorRange(NamedTuple):
    """A vector within a distance of the one in `parameter`. Results have the distance as `alias`, if there is one."""

    field: bytes
    radius: float
    parameter: bytes
    alias: bytes = b""


class Missing(NamedTuple):
    """No value in a field."""

    field: bytes


class And(NamedTuple):
    """An intersection."""

    children: tuple[Node, ...]


class Or(NamedTuple):
    """A union."""

    children: tuple[Node, ...]


class Not(NamedTuple):
    """A complement."""

    child: Node


class Optional(NamedTuple):
    """Matches every document; `child` only adds to scores."""

    child: Node


class Weighted(NamedTuple):
    """Multiplies the scores of `child`."""

    child: Node
    weight: float


Node = Text | Phrase | Tags | Range | Circle | VectorRange | Missing | And | Or | Not | Optional | Weighted
EVERYTHING = And(())
NOTHING = Or(())


class Knn(NamedTuple):
    """The `k` nearest neighbours of the vector in `parameter`, with their distance as `alias`."""

    field: bytes
    k: int
    parameter: bytes
    alias: bytes
    ef_runtime: int
    exact: bool = False


class Query(NamedTuple):
    """A filter, perhaps with a KNN search among its matches. `aliases` are the names of all distances."""

    filter: Node
    knn: Knn | None
    aliases: tuple[bytes, ...]


def fields_in(node: Node | Knn | None) -> Iterator[tuple[bytes, ...]]:
    """For each term of a tree, the fields in any of which it may match."""
    if isinstance(node, And | Or):
        for child in node.children:
            yield from fields_in(child)
    elif isinstance(node, Not | Optional | Weighted):
        yield from fields_in(node.child)
    elif node is not None:
        yield node.fields if isinstance(node, Text | Phrase) else (node.field,)
