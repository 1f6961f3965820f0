"""The formats of the sink's records. docs/reference/feed.md shows their fields."""

import re
from base64 import b64encode
from typing import Any, Final

from msgspec import Raw
from msgspec.json import encode as to_json

from everwrite.errors import EverwriteError
from everwrite.feed.events import Change, as_document
from everwrite.server.tools.sink.envelope import Envelopes

__all__ = ["FORMATS", "DeltaRecords", "TableRecords"]

# Kafka Connect's types by field; "?" marks an optional one.
_KEY: Final = {"key": "string", "key_encoding": "string"}
_ROW: Final = {**_KEY, "type": "string", "value": "string?", "value_encoding": "string?", "expires_at_ms": "int64?"}
_SOURCE: Final = {
    **dict.fromkeys(("version", "connector", "name", "db", "id", "event", "region", "snapshot"), "string"),
    "ts_ms": "int64",
}


class DeltaRecords:
    """Each event as it is, without a schema, under the unchanged key."""

    def __init__(self, name: str, version: str, database: int) -> None:
        self.key = bytes
        self.value = Envelopes(name, version, database).encode


class TableRecords:
    """One row per key, with a Kafka Connect schema, from a feed of full states.

    Every write is an insert ("c") that replaces the row: Flink rejects an update without the previous row.
    """

    def __init__(self, name: str, version: str, database: int) -> None:
        self._source = {"version": version, "connector": "everwrite", "name": name, "db": str(database)}
        # Debezium's transforms recognize records by these suffixes. Avro restricts the characters.
        prefix = "everwrite._" + re.sub(r"[^A-Za-z0-9]", "_", name)
        row = _struct(f"{prefix}.Value", _ROW) | {"optional": True}
        envelope = _struct(f"{prefix}.Envelope", {"op": "string", "ts_ms": "int64?"})
        nested = {"before": row, "after": row, "source": _struct("everwrite.Source", _SOURCE)}
        envelope["fields"][:0] = [schema | {"field": field} for field, schema in nested.items()]
        self._key_schema, self._value_schema = Raw(to_json(_struct(f"{prefix}.Key", _KEY))), Raw(to_json(envelope))

    def key(self, key: bytes) -> bytes:
        """The record's key: the primary key of the row."""
        return to_json({"schema": self._key_schema, "payload": _primary_key(key)})

    def value(self, change: Change, now_ms: int) -> bytes:
        """The record's value. Raises `EverwriteError` for an event that has only a part of its key."""
        if change.op in ("update", "ttl"):
            raise EverwriteError("a node's release cannot send whole keys: --format table needs all nodes upgraded")
        document, removed = as_document(change), change.op in ("delete", "expire")
        content = document.get("value", document.get("elements"))
        if change.type == "list" and content is not None:
            document = as_document(Change("set", value=[item for _, item in sorted((change.elements or {}).items())]))
            content = document["value"]
        elif change.type == "set" and content is not None:
            content = list(content)
        row = {
            **_primary_key(change.key),
            "type": change.type,
            "value": content if content is None or isinstance(content, str) else to_json(content).decode(),
            "value_encoding": None if content is None else document.get("encoding", "utf8"),
            "expires_at_ms": change.expires_at_ms,
        }
        source = {
            **self._source, "id": change.id, "event": change.op, "region": change.region,
            "snapshot": "true" if change.snapshot else "false", "ts_ms": change.timestamp_ms or now_ms,
        }  # fmt: skip
        payload = {
            "before": row if removed else None,
            "after": None if removed else row,
            "source": source,
            "op": "d" if removed else "r" if change.snapshot else "c",
            "ts_ms": now_ms,
        }
        return to_json({"schema": self._value_schema, "payload": payload})


FORMATS: Final[dict[str, type[DeltaRecords | TableRecords]]] = {"delta": DeltaRecords, "table": TableRecords}


def _struct(name: str, fields: dict[str, str]) -> dict[str, Any]:
    described = [{"field": field, "type": kind.rstrip("?"), "optional": "?" in kind} for field, kind in fields.items()]
    return {"type": "struct", "name": name, "optional": False, "fields": described}


def _primary_key(key: bytes) -> dict[str, str]:
    """Unlike in an event, the key's encoding must not depend on the value."""
    try:
        return {"key": key.decode(), "key_encoding": "utf8"}
    except UnicodeDecodeError:
        return {"key": b64encode(key).decode(), "key_encoding": "base64"}
