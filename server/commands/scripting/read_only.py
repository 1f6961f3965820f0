"""Tells from its text that a script cannot write, so that it needs no home. In doubt, it counts as writing."""

import re
from typing import Final

from everwrite.server.commands.handlers.command_table import row_of

__all__ = ["is_read_only"]

_FLAGGED: Final = re.compile(rb"#![^\n]*\bflags=\S*\bno-writes\b")
# Each way to get at the library, with the command if that is a literal, or else with another member.
_USES: Final = re.compile(
    rb"\b(?:redis|server|_G|getfenv|load|loadstring)\b"
    rb"(?:(?<=redis|erver)\.(?:p?call\s*\(\s*(['\"])([\w.]+)\1\s*[,)]|(?!p?call\b)(\w+)))?"
)


def is_read_only(body: bytes) -> bool:
    """Whether a script has the flag `no-writes`, or names only commands that read in its calls."""
    return bool(_FLAGGED.match(body)) or all(use[3] or _reads(use[2]) for use in _USES.finditer(body))


def _reads(name: bytes | None) -> bool:
    # The subcommands of a container may write.
    return name is not None and (row := row_of([name])) is not None and row.run is not None and not row.writes
