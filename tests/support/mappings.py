"""For tests of work that spills to mapped files."""

from __future__ import annotations

import shutil
from pathlib import Path

import pytest

import everwrite


def mappings_below(folder: Path) -> list[str]:
    """The lines of this process's memory map for files in a folder, also deleted ones."""
    maps = Path("/proc/self/maps")
    return [line for line in maps.read_text().splitlines() if f"{folder}/" in line] if maps.exists() else []


def require_mapped_files(folder: Path) -> None:
    """Skip the test where the engine would use the heap instead, as on overlayfs."""
    with everwrite.open(folder / "probe", "os") as db:
        db[b"k"] = b"v"
        if not mappings_below(folder / "probe" / "wal") or shutil.disk_usage(folder).free < 2 << 30:
            pytest.skip("needs 2 GiB free on ext4, XFS or tmpfs")
