"""One replica's state of a key, as `GET /v1/cluster/key` shows it for each region."""

import hashlib
from collections.abc import Awaitable, Callable, Mapping, Sequence
from contextlib import suppress
from typing import TYPE_CHECKING, Any, Final

import msgspec
import trio

from everwrite.errors import ConfigError
from everwrite.server.commands.types.form_table import BY_KIND, VIEWS
from everwrite.server.commands.types.pages import PAGE_ROWS, Page, PageReader, View, whole_characters
from everwrite.types.table import KIND_NUMBERS, KINDS, types_with
from everwrite.util.json_bytes import SHOWN_VALUE_BYTES_MAX, shown_bytes

if TYPE_CHECKING:
    from everwrite.replica.store import Store

__all__ = ["key_page", "key_report", "readable"]

# A larger JSON document is shown in pages.
_WHOLE_VALUES_MAX: Final = 1000
_CELL_BYTES_MAX: Final = 1024
# More is hashed in a thread.
_HASHED_BYTES_MAX: Final = 256 << 10
_CELLS_MAX: Final = 1 + 2 * PAGE_ROWS

# Runs a command at this replica and returns its RESP2 reply. Raises `ConfigError` if it fails.
Run = Callable[[list[bytes]], Awaitable[Any]]


def readable(key: bytes, allows: Callable[[list[bytes]], bool]) -> list[str]:
    """The types whose pages a user may see, and the further commands for these that the user may run."""
    found = []
    for kind, view in VIEWS.items():
        allowed = [each for each in view.page_commands if allows([key if word is None else word for word in each])]
        if allowed and allowed[0] == view.page_commands[0]:
            found += [kind, *(name.decode() for name, *_ in allowed[1:] if name)]
    return [*dict.fromkeys(found)]


async def key_page(store: Store, key: bytes, cursor: bytes, rights: Sequence[str], run: Run) -> dict[str, Any]:
    """The `page` of a key at a cursor, which is TYPE:POSITION. Raises `ConfigError`."""
    name, _, position = cursor.partition(b":")
    if (kind := name.decode(errors="replace")) not in VIEWS or kind not in rights:
        raise ConfigError("the cursor is not one of this key, or the user may not read its type")
    view = VIEWS[kind]
    return {"page": _shown_page(kind, await view.page(_reader(store, key, view, rights, run), position))}


async def key_report(
    store: Store, why: Mapping[str, Any], names: Mapping[int, tuple[str, str]], rights: Sequence[str], run: Run
) -> dict[str, Any]:
    """The JSON form of a key's state. Replicas that show the same value have the same `fingerprint`.

    Args:
        why: The result of `Database.why`.
        names: The region and node of each origin.
        rights: The result of `readable`.
    """

    def author(origin: int, timestamp: int) -> dict[str, Any]:
        region, node = names.get(origin, (None, None))
        return {"region": region, "node": node, "origin": f"{origin:016x}", "at_ms": timestamp >> 16}

    kind, visible, substates = why["type"], why["visible"], why["substates"]
    size, value, page = await _preview(store, why, rights, run)
    elements: list[Sequence[bytes]] | None = None
    if size is not None and page is not None:
        elements = [] if kind in types_with("whole") else [row[:_CELLS_MAX] for row in page.rows[:PAGE_ROWS]]
    if page is None:
        page = _page_of_value(VIEWS.get(kind), value)
    values = [] if value is None else value if isinstance(value, list) else [value]
    # A partial preview or a count proves nothing, so the newest write stands in for the elements.
    is_partial = size > len(elements or ()) if size is not None else kind in types_with("tallied")
    content = visible if is_partial else elements
    return {
        "type": kind,
        "values": [shown_bytes(_text(each)) for each in values],
        "size": size,
        "elements": elements and [[shown_bytes(part) for part in element] for element in elements],
        "page": page and _shown_page(kind, page),
        "rule": why["rule"],
        "written": visible and author(visible["origin"], visible["timestamp"]),
        "lost": [author(dot["origin"], dot["timestamp"]) for dot in why["lost"]],
        "increments": [
            author(row["origin"], row["timestamp"]) | {"amount": str(row["amount"])} for row in substates["counter"]
        ],
        "expires_at_ms": why["expires_at_ms"],
        "fingerprint": await _fingerprint([kind, values, size, content]),
    }


async def _preview(
    store: Store, why: Mapping[str, Any], rights: Sequence[str], run: Run
) -> tuple[int | None, Any, Page | None]:
    """A key's number of elements or its whole value, and its first page unless the value is short."""
    kind, key = why["type"], why["key"]
    form, view = BY_KIND.get(kind), VIEWS.get(kind)
    size, value = None, why.get("value")
    if form is not None and "value" not in why:
        size = why["substates"][kind][KINDS[KIND_NUMBERS[kind]].unit]
    with suppress(ConfigError):  # the key may change its type between these reads
        if form is not None and kind in types_with("summary"):  # which counts as an element
            size = await run([form.size_command, key])
        if view is not None and kind in rights:
            if form is not None and kind in types_with("whole") and size is not None and size <= _WHOLE_VALUES_MAX:
                size, value = None, await run([key if word is None else word for word in form.whole])
            if _is_long(value) or not isinstance(value, bytes | list):
                return size, value, await view.page(_reader(store, key, view, rights, run), b"")
    return size, value, None


def _page_of_value(view: View | None, value: object) -> Page | None:
    if isinstance(value, dict):
        return Page(facts=[(str(name), _text(each)) for name, each in value.items()])
    if view is not None and isinstance(value, bytes | int) and not _is_long(value):
        return view.layout(_text(value))
    return None


def _is_long(value: object) -> bool:
    return isinstance(value, bytes) and len(value) > SHOWN_VALUE_BYTES_MAX


def _text(value: object) -> bytes:
    return value if isinstance(value, bytes) else str(value).encode()


def _reader(store: Store, key: bytes, view: View, rights: Sequence[str], run: Run) -> PageReader:
    denied = {name for name, *_ in view.page_commands[1:] if name and name.decode() not in rights}

    async def run_allowed(name: bytes, *arguments: object) -> Any:
        words = [name, *(key if each is None else _text(each) for each in arguments)]
        return None if name in denied else await run(words)

    return PageReader(store, key, run_allowed)


def _cell(data: bytes) -> dict[str, object]:
    """As `shown_bytes`. A long one has its beginning, and its length as `bytes`."""
    if len(data) <= _CELL_BYTES_MAX:
        return shown_bytes(data)
    return shown_bytes(whole_characters(data[:_CELL_BYTES_MAX])) | {"bytes": len(data)}


def _shown_page(kind: str, page: Page) -> dict[str, Any]:
    def cursor(position: bytes | None) -> str | None:
        return None if position is None else f"{kind}:{position.decode()}"

    return {
        "facts": [(name, _cell(value)) for name, value in page.facts],
        "lines": [shown_bytes(line, whole=True) for line in page.lines],
        "columns": page.columns,
        "rows": [[_cell(cell) for cell in row[:_CELLS_MAX]] for row in page.rows],
        "cells_left_out": [max(len(row) - _CELLS_MAX, 0) for row in page.rows],
        "has_pairs": page.has_pairs,
        "numbering": page.numbering,
        "times": page.times,
        "links": [*map(cursor, page.links)],
        "next": cursor(page.next),
        "last": cursor(page.last),
    }


async def _fingerprint(parts: object) -> str:
    data, digest = msgspec.msgpack.encode(parts), hashlib.blake2b(digest_size=8)
    if len(data) <= _HASHED_BYTES_MAX:
        digest.update(data)
    else:
        await trio.to_thread.run_sync(digest.update, data)
    return digest.hexdigest()
