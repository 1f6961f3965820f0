"""The syntax tree of a query. Nodes name fields of the schema, and are immutable so that trees can be cached."""

from collections.abc import Iterator
from typing import Final, NamedTuple

__all__ = [
    "EVERYTHING", "KEY", "NOTHING", "SCORE", "And", "Circle", "Knn", "Missing", "Near", "Node", "Not", "Optional", "Or",
    "Phrase", "Query", "Range", "Tags", "Term", "Text", "VectorRange", "Weighted", "fields_in", "is_word",
    "with_proximity",
]  # fmt: skip

# The properties that every result has.
KEY: Final = b"__key"
SCORE: Final = b"__score"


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


class Near(NamedTuple):
    """An intersection whose words are in one field, with at most `slop` others among them (-1: any number)."""

    children: tuple[Node, ...]
    slop: int
    in_order: bool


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


Node = Text | Phrase | Tags | Range | Circle | VectorRange | Missing | And | Near | Or | Not | Optional | Weighted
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
    if isinstance(node, And | Near | Or):
        for child in node.children:
            yield from fields_in(child)
    elif isinstance(node, Not | Optional | Weighted):
        yield from fields_in(node.child)
    elif node is not None:
        yield node.fields if isinstance(node, Text | Phrase) else (node.field,)


def is_word(node: Node) -> bool:
    """Whether a node matches at one position of a text."""
    if isinstance(node, Weighted):
        return is_word(node.child)
    if isinstance(node, Or):
        return bool(node.children) and all(map(is_word, node.children))
    return isinstance(node, Text) or (isinstance(node, Phrase) and len(node.words) == 1)


def with_proximity(node: Node, slop: int, in_order: bool) -> Node:
    """The tree with SLOP and INORDER on each intersection of words that has none of its own."""
    if isinstance(node, Not | Optional | Weighted):
        return node._replace(child=with_proximity(node.child, slop, in_order))
    if not isinstance(node, And | Or):
        return node
    children = tuple(with_proximity(each, slop, in_order) for each in node.children)
    if isinstance(node, And) and sum(map(is_word, children)) > 1:
        return Near(children, slop, in_order)
    return type(node)(children)
