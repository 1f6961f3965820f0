"""The one record and the one listing of writes that a failure has kept from taking effect in time."""

import base64
import json
from collections import Counter
from collections.abc import Mapping
from typing import Any, Literal, NamedTuple

import click

from everwrite.crdt.database_keys import client_key, database_number, database_of
from everwrite.server.tools.cmdline.support.options import echo_line
from everwrite.util.json_bytes import shown_bytes

__all__ = ["Listing", "LostWrite", "bytes_of", "name_of", "quoted"]


class LostWrite(NamedTuple):
    """The writes of one key that one detector has found. Bytes are as `shown_bytes` gives them, and None is unknown.

    Attributes:
        kind: `missed`: it had not left a region when that failed, and has merged since. `void`: a new leader has
            discarded it. `set_aside`: it came from a former home. `expelled`: only an expelled region's stores have it.
        region: Where it was written.
        at_ms: When it was written, or set aside.
        summary: What was written, as text.
        details: The same for JSON, with the further fields of its kind.
    """

    kind: Literal["missed", "void", "set_aside", "expelled"]
    database: int
    key: Mapping[str, Any]
    type: str | None
    region: str | None
    at_ms: int | None
    summary: str
    details: Mapping[str, Any]


class Listing:
    """Prints the `LostWrite`s whose keys have a `prefix`, as text under headings or as a JSON object per line."""

    def __init__(self, output: str, prefix: bytes = b"") -> None:
        self.counts = Counter[str]()  # of the printed writes, by kind
        self.is_json, self._prefix = output == "json", prefix
        self._database = 0

    def heading(self, text: str, database: int = 0) -> None:
        """Begin a section of the text. Its lines name only other databases than `database`."""
        self._database = database
        self.note(text)

    def note(self, text: str) -> None:
        """Print a line that only the text has."""
        if not self.is_json:
            echo_line(text)

    def add(self, write: LostWrite) -> bool:
        """Print a write, unless its key lacks the prefix. Returns whether it did."""
        # A key that is too long to be shown may match.
        if (key := bytes_of(write.key)) is not None and not key.startswith(self._prefix):
            return False
        self.counts[write.kind] += 1
        if self.is_json:
            *fields, _, details = write
            click.echo(json.dumps({**details, **dict(zip(write._fields, fields, strict=False))}))
        else:
            echo_line(f"  {quoted(write.key)} ({write.type or 'key'}{self.where(write.database)}): {write.summary}")
        return True

    def where(self, database: int) -> str:
        """The words that name a database other than that of the section."""
        return "" if database == self._database else f" in database {database}"


def name_of(stored: bytes) -> tuple[int, Mapping[str, Any]]:
    """The `database` and `key` of a stored key."""
    return database_number(database_of(stored)), shown_bytes(client_key(stored), whole=True)


def bytes_of(shown: Mapping[str, Any]) -> bytes | None:
    """The inverse of `shown_bytes`; None if that has given only the length."""
    if "text" in shown:
        return str(shown["text"]).encode()
    return base64.b64decode(shown["base64"]) if "base64" in shown else None


def quoted(shown: Mapping[str, Any]) -> str:
    """A result of `shown_bytes` as text."""
    if "text" in shown:
        return json.dumps(shown["text"], ensure_ascii=False)
    return f"base64:{shown['base64']}" if "base64" in shown else f"{shown['bytes']} bytes"
