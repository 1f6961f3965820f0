"""Turns the syntax of a command into the tree of arguments that COMMAND DOCS replies with."""

import re
from collections import deque
from collections.abc import Iterator
from itertools import count
from typing import Any, Final

from everwrite.server.commands.handlers.rows import Row
from everwrite.server.commands.resp.resp import Simple

__all__ = ["arguments_of"]

_Argument = dict[str, Any]

_WORDS: Final = re.compile(r"\.\.\.|[][()|]|[^][()|\s.]+")
_NAMES_BY_TYPE: Final = {
    "key": "key other-key source destination",
    "integer": "bit bits client-id count cursor decrement increment index limit milliseconds minimum number numfields "
    "numids numkeys numlocal numregions numvertices offset other-index protocol rank seconds slot start stop",
    "double": "amount height latitude longitude radius score timeout weight width",
    "unix-time": "unix-seconds unix-milliseconds",
    "pattern": "pattern",
}
_TYPES: Final = {name: kind for kind, names in _NAMES_BY_TYPE.items() for name in names.split()}


def arguments_of(row: Row) -> list[_Argument]:
    """Empty for a command that takes none, is internal or is refused."""
    arguments = _sequence(deque(_WORDS.findall(row.syntax)))
    _number_keys(arguments, len(row.keys), count())
    return arguments


def _sequence(words: deque[str]) -> list[_Argument]:
    arguments = []
    while words and words[0] not in ("|", "]", ")"):
        word = words.popleft()
        argument = _choice(words) if word in ("[", "(") else _single(word)
        flags = ["optional"] * (word == "[")
        if words and words[0] == "...":
            words.popleft()
            flags += ["multiple"] + ["multiple_token"] * ("token" in argument)
        if flags:
            argument["flags"] = [*map(Simple, flags), *argument.get("flags", ())]
        arguments.append(argument)
    return arguments


def _single(word: str) -> _Argument:
    if word.islower():
        return {"name": word, "type": _TYPES.get(word, "string")}
    return {"name": word.lower(), "type": "pure-token", "token": word}


def _choice(words: deque[str]) -> _Argument:
    """What stands up to the closing bracket."""
    options = [_block(_sequence(words))]
    while words.popleft() == "|":
        options.append(_block(_sequence(words)))
    return options[0] if len(options) == 1 else _compound("oneof", options)


def _block(arguments: list[_Argument]) -> _Argument:
    first, *rest = arguments
    if not rest:
        return first
    is_keyword = first["type"] == "pure-token" and "flags" not in first
    if not is_keyword or "token" in rest[0] or "optional" in rest[0].get("flags", ()):
        return _compound("block", arguments)
    return {**(rest[0] if len(rest) == 1 else _compound("block", rest)), "token": first["token"]}


def _compound(kind: str, arguments: list[_Argument]) -> _Argument:
    return {"name": f"{arguments[0]['name']}-{kind}", "type": kind, "arguments": arguments}


def _number_keys(arguments: list[_Argument], specs: int, numbers: Iterator[int]) -> None:
    for argument in arguments:
        if argument["type"] == "key" and specs:
            argument["key_spec_index"] = min(next(numbers), specs - 1)
        elif argument["type"] == "key":
            argument["type"] = "string"
        _number_keys(argument.get("arguments", []), specs, numbers)
