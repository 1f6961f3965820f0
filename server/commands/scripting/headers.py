"""The shebang lines of scripts and function libraries."""

import re

from everwrite.server.commands.resp.arguments import CommandError, shown
from everwrite.server.commands.scripting.redis_library import FLAG_NAMES, LEGACY

__all__ = ["parse_library", "parse_script"]

_WORDS_MAX = 64


def _split(text: bytes, unterminated: str) -> tuple[list[bytes], bytes]:
    """The words of the first line, and the rest from its line break on, which keeps the line numbers."""
    end = text.find(b"\n")
    if end < 0:
        raise CommandError(unterminated)
    return text[:end].split(maxsplit=_WORDS_MAX), text[end:]


def parse_script(body: bytes) -> tuple[bytes, int]:
    """The Lua source of a script and the bits of its flags. Raises `CommandError` for an invalid shebang."""
    if not body.startswith(b"#!"):
        return body, LEGACY
    (engine, *options), source = _split(body, "ERR Invalid script shebang")
    if engine != b"#!lua":
        raise CommandError(f"ERR Unexpected engine in script shebang: {shown(engine)}")
    flags = 0
    for option in options:
        if not option.startswith(b"flags="):
            raise CommandError(f"ERR Unknown lua shebang option: {shown(option)}")
        names = option.removeprefix(b"flags=")
        for name in map(shown, names.split(b",", _WORDS_MAX) if names else ()):
            if name not in FLAG_NAMES:
                raise CommandError(f"ERR Unexpected flag in script shebang: {name}")
            flags |= 1 << FLAG_NAMES.index(name)
    return source, flags


def parse_library(code: bytes) -> tuple[bytes, bytes]:
    """The name of a library and its Lua source. Raises `CommandError` for an invalid shebang."""
    if not code.startswith(b"#!"):
        raise CommandError("ERR Missing library metadata")
    (engine, *options), source = _split(code, "ERR Invalid library metadata")
    name = None
    for option in options:
        if option[:5].lower() != b"name=":
            raise CommandError(f"ERR Invalid metadata value given: {shown(option)}")
        if name is not None:
            raise CommandError("ERR Invalid metadata value, name argument was given multiple times")
        name = re.sub(rb"""^(["'])(.*)\1$""", rb"\2", option[5:])
    if name is None:
        raise CommandError("ERR Library name was not given")
    if not re.fullmatch(rb"\w+", name):
        raise CommandError(
            "ERR Library names can only contain letters, numbers, or underscores(_) and must be at least one "
            "character long"
        )
    if engine.lower() != b"#!lua":
        raise CommandError(f"ERR Engine '{shown(engine[2:])}' not found")
    return name, source
