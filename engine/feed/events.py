"""The events of a change feed, and their encodings."""

from base64 import b64encode
from collections.abc import Callable, Sequence
from math import isfinite
from typing import Any, Final

import msgspec

__all__ = ["CONTROL", "Change", "as_document", "pack", "unpack"]

# The operations that are about the feed itself, and have no key.
CONTROL: Final = frozenset({"snapshot_begin", "snapshot_end", "rewind"})


class Change(msgspec.Struct, array_like=True, gc=False):
    """One event of a change feed. Applying events in order, repeats included, reproduces the database.

    Attributes:
        op: "set" replaces the key's content with `value` or `elements`. "update" changes the named `elements`, and
            first empties the key if it had another type. "ttl" changes only `expires_at_ms`. "delete" and "expire"
            remove the key. "snapshot_begin", "snapshot_end" and "rewind" have no key. In a feed of full states,
            "omitted" stands for the "set" of a collection or document above 1 MiB.
        key: The key, without its database.
        type: The type's name, such as "string", "hash", "zset" or "json"; "none" if it is no longer known.
        value: Of a string its bytes, of "json" its text as bytes, of "multi" a list of bytes, of a flag True, and of
            the other types without elements an integer.
        elements: Of a hash, set, zset, list or stream, by name; None marks a removed one. A set's members map to True
            and a zset's to their scores. A list's items have opaque names that sort in list order. A stream's IDs map
            to lists of alternating fields and values. An "update" of "json" maps JSON Pointers to JSON texts; skip a
            pointer whose parent is no object in the copy, because a later event restates that parent.
        expires_at_ms: When the key expires (Unix milliseconds), or None.
        fields_expire_at_ms: The same for those of a hash's `elements` that have a TTL.
        region: The region that made the change; empty for an embedded store.
        origin: The store and incarnation that made it.
        timestamp: Its hybrid logical timestamp, unique within `origin`.
        part: Tells apart the events that share an origin and timestamp.
        snapshot: Whether the event belongs to a snapshot.
    """

    op: str
    key: bytes = b""
    type: str = "none"
    value: Any = None
    elements: dict[bytes, Any] | None = None
    expires_at_ms: int | None = None
    fields_expire_at_ms: dict[bytes, int] | None = None
    region: str = ""
    origin: int = 0
    timestamp: int = 0
    part: str = ""
    snapshot: bool = False

    @property
    def id(self) -> str:
        """Names the change; the same at every node and in every delivery."""
        return f"{self.timestamp:016x}-{self.origin:016x}{self.part}"

    @property
    def timestamp_ms(self) -> int:
        """When the change was made, in Unix milliseconds."""
        return self.timestamp >> 16


_decoder: Final = msgspec.msgpack.Decoder(list[Change])


def pack(changes: Sequence[Change]) -> bytes:
    """Events as msgpack, for clients and other nodes."""
    return msgspec.msgpack.encode(changes)


def unpack(packed: bytes) -> list[Change]:
    """The inverse of `pack`. Raises `msgspec.DecodeError`."""
    return _decoder.decode(packed)


def as_document(change: Change) -> dict[str, Any]:
    """An event for JSON. Its byte strings are text if all are UTF-8; otherwise all are base64, and `encoding` says so.

    >>> from everwrite.feed.events import Change, as_document
    >>> document = as_document(Change("set", b"k", "string", b"\\xff"))
    >>> document["key"], document["value"], document["encoding"]
    ('aw==', '/w==', 'base64')
    """
    if change.op in CONTROL:
        return {"op": change.op}
    try:
        return _document(change, bytes.decode)
    except UnicodeDecodeError:
        return _document(change, lambda data: b64encode(data).decode()) | {"encoding": "base64"}


def _document(change: Change, text: Callable[[bytes], str]) -> dict[str, Any]:
    document: dict[str, Any] = {"id": change.id, "op": change.op, "key": text(change.key), "type": change.type}
    if change.value is not None:
        document["value"] = _shown(change.value, text)
    if change.elements is not None:
        document["elements"] = {text(name): _shown(value, text) for name, value in change.elements.items()}
    if change.expires_at_ms is not None:
        document["expires_at_ms"] = change.expires_at_ms
    if change.fields_expire_at_ms:
        document["fields_expire_at_ms"] = {text(name): at for name, at in change.fields_expire_at_ms.items()}
    document["region"] = change.region
    document["timestamp_ms"] = change.timestamp >> 16
    if change.snapshot:
        document["snapshot"] = True
    return document


def _shown(value: Any, text: Callable[[bytes], str]) -> Any:
    if isinstance(value, bytes):
        return text(value)
    if isinstance(value, list):
        return [text(each) for each in value]
    return str(value) if isinstance(value, float) and not isfinite(value) else value
