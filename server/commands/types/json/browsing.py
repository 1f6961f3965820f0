"""A large JSON document in pages, one container or string at a time."""

import re
from dataclasses import replace
from typing import Annotated, Final

import msgspec

from everwrite.errors import ConfigError
from everwrite.server.commands.types.pages import PAGE_BYTES, PAGE_ROWS, Page, PageReader, text_page
from everwrite.types.json.json_access import Documents
from everwrite.types.json.json_view import JsonNode, JsonView

__all__ = ["browse"]

_PLAIN_NAME: Final = re.compile(r"[A-Za-z_]\w*", re.ASCII)
_SHORT_BYTES: Final = 200

_Index = Annotated[int, msgspec.Meta(ge=0, le=1 << 40)]
_Path = list[str | _Index]


def browse(reader: PageReader, position: bytes) -> Page:
    """The page at a position, which is the path of a value and its first member, item or byte. Raises `ConfigError`."""
    try:
        path, first = msgspec.json.decode(position or b"[[],null]", type=tuple[_Path, str | _Index | None])
    except msgspec.DecodeError, UnicodeDecodeError:
        raise ConfigError("the cursor is not one of this key") from None
    start = first if isinstance(first, int) else 0
    with Documents(reader.store) as documents:
        document = documents.open(reader.key)
        node = document.root
        for step in path:
            if node is not None:
                node = document.member(node, step) if isinstance(step, str) else document.item(node, step)
        if node is None:
            raise ConfigError("the document no longer has this value")
        facts = [("Path", _path_text(path))]
        if node.type == "array":
            children = document.items(node, start, PAGE_ROWS + 1)
            steps: _Path = [*range(start, start + len(children))]
        elif node.type == "object":
            children = document.members(node, first if isinstance(first, str) else "", PAGE_ROWS + 1)
            steps = [child.key for child in children]
        else:
            text = node.text or b""
            page = text_page(text[start : start + PAGE_BYTES], start, len(text), lambda at: _position(path, at))
            return replace(page, facts=[*facts, *page.facts])
        shown = [*zip(steps, children[:PAGE_ROWS], strict=False)]
        return Page(
            facts=facts,
            columns=("Index" if node.type == "array" else "Member", "Value"),
            rows=[(msgspec.json.encode(step), _summary(document, child)) for step, child in shown],
            links=[_position([*path, step], None) if _opens(child) else None for step, child in shown],
            next=_position(path, steps[PAGE_ROWS]) if len(steps) > PAGE_ROWS else None,
        )


def _position(path: _Path, first: str | int | None) -> bytes:
    return msgspec.json.encode((path, first))


def _path_text(path: _Path) -> bytes:
    return b"$" + b"".join(
        f".{step}".encode() if isinstance(step, str) and _PLAIN_NAME.fullmatch(step) else msgspec.json.encode([step])
        for step in path
    )


def _opens(node: JsonNode) -> bool:
    return node.type in ("array", "object") or len(node.text or b"") > _SHORT_BYTES


def _summary(document: JsonView, node: JsonNode) -> bytes:
    if node.type not in ("array", "object"):
        return node.text or b""
    return (b"[%s]" if node.type == "array" else b"{%s}") % (b"..." if document.is_longer(node, 0) else b"")
