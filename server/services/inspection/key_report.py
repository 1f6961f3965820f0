"""One replica's state of a key, as `GET /v1/cluster/key` shows it for each region."""

from __future__ import annotations

import hashlib
from collections.abc import Awaitable, Callable, Mapping, Sequence
from typing import Any, Final

import msgspec

from everwrite.server.commands.types.form_table import BY_KIND
from everwrite.server.commands.types.forms import PREVIEW_ELEMENTS
from everwrite.types.table import KIND_NUMBERS, KINDS, types_with
from everwrite.util.json_bytes import shown_bytes

__all__ = ["PREVIEWS", "key_report", "preview_command"]

# A JSON document is shown whole, or only by its number of values.
_PREVIEW_JSON_VALUES: Final = 1000
# By type, the command that reads the first elements of a collection, without its key.
PREVIEWS: Final = {kind: form.preview for kind, form in BY_KIND.items() if form.preview}


def preview_command(kind: str, key: bytes) -> list[bytes]:
    """The command that previews `key`, a collection of a type in `PREVIEWS`."""
    name, *arguments = PREVIEWS[kind]
    return [name, key, *arguments]


async def key_report(
    why: Mapping[str, Any],
    names: Mapping[int, tuple[str, str]],
    previews: Sequence[str],
    run: Callable[[list[bytes]], Awaitable[Any]],
) -> dict[str, Any]:
    """The JSON form of a key's state. Replicas that show the same value have the same `fingerprint`.

    Args:
        why: The result of `Database.why`.
        names: The region and node of each origin.
        previews: The collection types whose elements the user may read.
        run: Runs a command at this replica and returns its RESP2 reply, or None if it failed.
    """

    def author(origin: int, timestamp: int) -> dict[str, Any]:
        region, node = names.get(origin, (None, None))
        return {"region": region, "node": node, "origin": f"{origin:016x}", "at_ms": timestamp >> 16}

    kind, visible, substates = why["type"], why["visible"], why["substates"]
    size, value = None, why.get("value")
    elements: list[list[bytes]] | None = None
    if kind in PREVIEWS:
        size, is_whole = substates[kind][KINDS[KIND_NUMBERS[kind]].unit], kind in types_with("whole")
        if kind in types_with("summary"):  # which counts as an element
            size = await run([BY_KIND[kind].size_command, why["key"]]) or 0
        if kind in previews and is_whole and size > _PREVIEW_JSON_VALUES:
            elements = []
        elif kind in previews and (reply := await run(preview_command(kind, why["key"]))) is not None:
            if is_whole:
                size, value = None, reply
            else:
                elements = BY_KIND[kind].previewed(reply)[:PREVIEW_ELEMENTS]
    values = [] if value is None else value if isinstance(value, list) else [value]
    # A partial preview proves nothing, so the newest write stands in for the elements.
    content = visible if size is not None and size > len(elements or ()) else elements
    return {
        "type": kind,
        "values": [shown_bytes(each if isinstance(each, bytes) else str(each).encode()) for each in values],
        "size": size,
        "elements": elements and [[shown_bytes(part) for part in element] for element in elements],
        "rule": why["rule"],
        "written": visible and author(visible["origin"], visible["timestamp"]),
        "lost": [author(dot["origin"], dot["timestamp"]) for dot in why["lost"]],
        "increments": [
            author(row["origin"], row["timestamp"]) | {"amount": str(row["amount"])} for row in substates["counter"]
        ],
        "expires_at_ms": why["expires_at_ms"],
        "fingerprint": _fingerprint([kind, values, size, content]),
    }


def _fingerprint(parts: object) -> str:
    return hashlib.blake2b(msgspec.msgpack.encode(parts), digest_size=8).hexdigest()
