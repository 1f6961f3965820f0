"""JSON documents in embedded stores."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

from everwrite.api.database import Database
from everwrite.documents.paths import compile_path
from everwrite.types.json.json_access import Documents, read_text
from everwrite.types.json.json_text import parse_json

KEY = b"doc"
# The options of a store that keeps to the formats of release 0.4, and so has an element for each item.
WITHOUT_RUNS = {"table_bytes": 0}


def write_text(db: Database, key: bytes, text: bytes) -> None:
    """Write a key's whole document, and keep its TTL."""
    db.json(key).set("$", parse_json(text))


def run(db: Database, operation: Callable[..., Any], path: str, *arguments: Any, key: bytes = KEY, **named: Any) -> Any:
    """Run one of `everwrite.documents.operations`, and return its result."""
    with Documents(db, writable=True) as documents:
        return operation(documents.open(key), compile_path(path), *arguments, **named)


def shown(db: Database, key: bytes = KEY, absent: Any = None) -> Any:
    """The value of a whole document."""
    text = read_text(db, key)
    return absent if text is None else parse_json(text)
