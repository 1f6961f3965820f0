"""Text for terminals and logs: escaping, and aligned tables."""

from collections.abc import Sequence

__all__ = ["columns", "escape", "escape_lines"]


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


def columns(rows: Sequence[Sequence[str]]) -> str:
    """Rows of cells as aligned text, with control characters escaped."""
    rows = [[escape(cell) for cell in row] for row in rows]
    widths = [max(map(len, cells)) for cells in zip(*rows, strict=True)]
    return "\n".join(
        "  ".join(cell.ljust(width) for cell, width in zip(row, widths, strict=True)).rstrip() for row in rows
    )
