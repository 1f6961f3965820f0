"""The commands that edit a JSON document in Redis.

The feed names no item of an array, but gives the whole array. A large one is compared with the target's copy.
"""

import re
from bisect import bisect_right
from collections import defaultdict
from collections.abc import Iterator, Mapping
from typing import Any, Final

from everwrite.errors import EverwriteError
from everwrite.server.commands.rdb.commands import Command
from everwrite.server.commands.types.forms import Ask
from everwrite.types.json.json_text import dump_json, parse_json

__all__ = ["can_address", "changes_to", "edit_document"]

# A shorter text costs less than reading the target's.
COMPARED_BYTES_MIN = 128
# Of a command, apart from its arguments.
_COMMAND_BYTES: Final = 40
_ITEMS_PER_COMMAND: Final = 1000
# JSON modules differ in how a path escapes these.
_ESCAPED: Final = re.compile(rb"[\"'\\\x00-\x1f]")


def can_address(pointer: bytes) -> bool:
    """Whether every JSON module has the same path for a JSON Pointer."""
    return all(map(_is_plain, pointer.split(b"/")[1:]))


def edit_document(key: bytes, whole: bytes | None, texts: Mapping[bytes, bytes | None], ask: Ask) -> Iterator[Command]:
    """Write the `whole` document if there is one, and then the `texts` by JSON Pointer; None deletes a member."""
    if whole is not None:
        yield b"JSON.SET", key, b"$", whole
    # The target's copy of a value is current only if no other edit overlaps it.
    parents = {pointer[: found.start()] for pointer in texts for found in re.finditer(b"/", pointer)}
    overlap = whole is not None or not parents.isdisjoint(texts)
    for pointer, text in texts.items():
        names = (name.replace(b"~1", b"/").replace(b"~0", b"~") for name in pointer.split(b"/")[1:])
        path = b"$" + b"".join(b'["%b"]' % name for name in names)
        if text is None:
            yield b"JSON.DEL", key, path
        elif not overlap and text.startswith(b"[") and (edits := changes_to(key, path, text, ask)) is not None:
            yield from edits
        else:
            yield b"JSON.SET", key, path, text
    if None in texts.values():
        yield b"EXISTS", key  # Redis 8 deletes a document that has become empty


def changes_to(key: bytes, path: bytes, text: bytes, ask: Ask) -> list[Command] | None:
    """The edits that turn the target's array at `path` into the array `text`; None if writing that is no longer."""
    if len(text) < COMPARED_BYTES_MIN:
        return None
    [reply] = ask([(b"JSON.GET", key, path)])
    try:
        found = parse_json(reply, any_size=True) if isinstance(reply, bytes) else None
    except EverwriteError, ValueError:  # the reply is nested one level deeper than the document may be
        return None
    if not (isinstance(found, list) and len(found) == 1 and isinstance(found[0], list)):
        return None
    return _shorter(_edit_array(key, path, found[0], parse_json(text, any_size=True)), text)


def _is_plain(name: bytes) -> bool:
    return bool(name) and not _ESCAPED.search(name)


def _shorter(edits: Iterator[Command], text: bytes) -> list[Command] | None:
    """The `edits`, unless they are longer than one command with `text`."""
    commands, size = [], -2 * _COMMAND_BYTES
    for words in edits:
        commands.append(words)
        size += _COMMAND_BYTES + sum(len(word) for word in words if isinstance(word, bytes))
        if size > len(text):
            return None
    return commands


def _edit_value(key: bytes, path: bytes, old: Any, new: Any) -> list[Command]:
    text, edits = dump_json(new), None
    if text == dump_json(old):
        return []
    if isinstance(old, list) and isinstance(new, list):
        edits = _shorter(_edit_array(key, path, old, new), text)
    elif isinstance(old, dict) and isinstance(new, dict) and all(_is_plain(name.encode()) for name in (*old, *new)):
        edits = _shorter(_edit_object(key, path, old, new), text)
    return [(b"JSON.SET", key, path, text)] if edits is None else edits


def _edit_object(key: bytes, path: bytes, old: dict[str, Any], new: dict[str, Any]) -> Iterator[Command]:
    for name in new | old:
        below = b'%b["%b"]' % (path, name.encode())
        if name not in new:
            yield b"JSON.DEL", key, below
        elif name not in old:
            yield b"JSON.SET", key, below, dump_json(new[name])
        else:
            yield from _edit_value(key, below, old[name], new[name])


def _edit_array(key: bytes, path: bytes, old: list[Any], new: list[Any]) -> Iterator[Command]:
    """Invariant: the target has `new[:done]`, followed by `old[used:]`."""
    before, after = [*map(dump_json, old)], [*map(dump_json, new)]
    places_before, places_after = _places(before), _places(after)
    used = done = 0
    while used < len(old) and done < len(new):
        if before[used] == after[done]:
            used, done = used + 1, done + 1
            continue
        removed, added = _distance(places_before[after[done]], used), _distance(places_after[before[used]], done)
        if not (removed or added) or before[used + 1 : used + 4] == after[done + 1 : done + 4]:
            yield from _edit_value(key, b"%b[%d]" % (path, done), old[used], new[done])
            used, done = used + 1, done + 1
        elif removed and (not added or removed <= added):
            if done == 0:
                yield b"JSON.ARRTRIM", key, path, removed, len(old) - used - 1
            else:
                yield from [(b"JSON.ARRPOP", key, path, done)] * removed
            used += removed
        else:
            for start in range(done, done + added, _ITEMS_PER_COMMAND):
                yield b"JSON.ARRINSERT", key, path, start, *after[start : min(start + _ITEMS_PER_COMMAND, done + added)]
            done += added
    if used < len(old):
        yield (b"JSON.ARRTRIM", key, path, 0, done - 1) if done else (b"JSON.SET", key, path, b"[]")
    for start in range(done, len(new), _ITEMS_PER_COMMAND):
        yield b"JSON.ARRAPPEND", key, path, *after[start : start + _ITEMS_PER_COMMAND]


def _places(items: list[bytes]) -> defaultdict[bytes, list[int]]:
    places = defaultdict[bytes, list[int]](list)
    for index, item in enumerate(items):
        places[item].append(index)
    return places


def _distance(places: list[int], index: int) -> int:
    """From `index` to the next of the ascending `places` behind it; 0 if there is none."""
    at = bisect_right(places, index)
    return places[at] - index if at < len(places) else 0
