"""Files that are replaced while a node runs: how it notices."""

from __future__ import annotations

from collections.abc import Iterable
from pathlib import Path
from typing import Final

__all__ = ["LOOK_SECONDS", "Signature", "signature_of"]

# How often such files are looked at.
LOOK_SECONDS: Final = 10.0

Signature = tuple[tuple[int, int, int] | None, ...]


def signature_of(paths: Iterable[Path]) -> Signature:
    """What becomes another one when one of these files is written anew, or is gone."""
    found: list[tuple[int, int, int] | None] = []
    for path in paths:
        try:
            status = path.stat()
            found.append((status.st_mtime_ns, status.st_size, status.st_ino))
        except OSError:
            found.append(None)
    return tuple(found)
