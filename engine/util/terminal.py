"""Escaping of text for terminals and logs."""

from __future__ import annotations

__all__ = ["escape", "escape_lines"]


def escape(text: str | bytes) -> str:
    r"""Return `text` as one line, with control characters and invalid UTF-8 written as backslash escapes.

    Backslashes are left alone, so escaping twice changes nothing.

    >>> from everwrite.util.terminal import escape
    >>> print(escape("cart\x1b[2J\n"), escape(b"\xff"))
    cart\x1b[2J\n \xff
    """
    if isinstance(text, bytes):
        text = text.decode(errors="backslashreplace")
    if text.isprintable():
        return text
    return "".join(each if each.isprintable() else each.encode("unicode_escape").decode() for each in text)


def escape_lines(text: str) -> str:
    """Like `escape`, but keep line feeds: for reports and tracebacks."""
    return "\n".join(map(escape, text.split("\n")))
