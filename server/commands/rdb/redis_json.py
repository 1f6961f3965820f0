"""The module type in which RedisJSON and Valkey's JSON module save a document."""

import math
from collections.abc import Iterator
from typing import Any, Final

from everwrite.server.commands.rdb.values import Document, RdbError, Unsupported
from everwrite.types.json.json_text import DEPTH_MAX, dump_json

__all__ = ["TYPE_NAME", "VERSION", "ModuleItem", "document_of"]

TYPE_NAME: Final = "ReJSON-RL"
# The document is one string of JSON text. Version 2 adds the name of a search index to it. Version 0 is a tree.
VERSION: Final = 3
_TEXT_VERSIONS: Final = (2, VERSION)
_TREE_VERSION: Final = 0
_NULL, _STRING, _NUMBER, _INTEGER, _BOOLEAN, _OBJECT, _ARRAY, _MEMBER = (1 << bit for bit in range(8))

# What a module saves. Integers are unsigned.
ModuleItem = int | float | bytes


def document_of(version: int, items: list[ModuleItem]) -> Document:
    """The document that a module has saved as `items`. Raises `Unsupported`, or `RdbError` if they are malformed."""
    rest = iter(items)
    if version in _TEXT_VERSIONS:
        return Document(_next(rest, bytes))
    if version != _TREE_VERSION:
        raise Unsupported(f"version {version} of the module type {TYPE_NAME} is not supported")
    try:
        return Document(dump_json(_tree(rest, 0)))
    except UnicodeDecodeError:
        raise Unsupported("a JSON document has a string that is not UTF-8") from None


def _malformed() -> RdbError:
    return RdbError("a JSON document is malformed")


def _next(items: Iterator[ModuleItem], expected: type) -> Any:
    if type(item := next(items, None)) is not expected:
        raise _malformed()
    return item


def _tree(items: Iterator[ModuleItem], depth: int) -> object:
    """The next value of RedisJSON 1: its tag, then a scalar, or the number of children and each of them."""
    tag = _next(items, int)
    if tag in (_OBJECT, _ARRAY):
        if depth == DEPTH_MAX:
            raise Unsupported(f"a JSON document is nested more than {DEPTH_MAX} levels deep")
        children = range(_next(items, int))
        if tag == _ARRAY:
            return [_tree(items, depth + 1) for _ in children]
        return {_member_name(items): _tree(items, depth + 1) for _ in children}
    if tag == _NULL:
        return None
    if tag == _STRING:
        return _next(items, bytes).decode()
    if tag == _BOOLEAN:
        return _next(items, bytes).startswith(b"1")
    if tag == _INTEGER:
        return (_next(items, int) ^ 1 << 63) - (1 << 63)
    if tag == _NUMBER and math.isfinite(number := _next(items, float)):
        return number
    raise _malformed()


def _member_name(items: Iterator[ModuleItem]) -> str:
    if _next(items, int) != _MEMBER:
        raise _malformed()
    return str(_next(items, bytes), "utf-8")
