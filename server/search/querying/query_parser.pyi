from collections.abc import Mapping, Sequence
from typing import final

from everwrite.server.search.querying.query import Circle, Query, Range
from everwrite.server.search.schema.definitions import Definition, Field
from everwrite.server.search.schema.words import Words

__all__ = ["QueryParser", "circle_of", "indexed_field", "range_of"]

def indexed_field(definition: Definition, name: bytes, kind: str = "") -> Field: ...
def range_of(field: bytes, low: bytes, high: bytes) -> Range: ...
def circle_of(field: bytes, words: Words) -> Circle: ...

@final
class QueryParser:
    def __init__(
        self, definition: Definition, text: bytes, parameters: Mapping[bytes, bytes], dialect: int, *, verbatim: bool
    ) -> None: ...
    @property
    def used_parameters(self) -> bool: ...
    def parse(self, in_fields: Sequence[bytes] = ()) -> Query: ...
