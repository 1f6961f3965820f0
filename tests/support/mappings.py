"""For tests that need more of the file system: mapped files, or reads that do not wait."""

from __future__ import annotations

import os
import shutil
from pathlib import Path

import pytest

from everwrite.api.database import open_database


def mappings_below(folder: Path) -> list[str]:
    """The lines of this process's memory map for files in a folder, also deleted ones."""
    maps = Path("/proc/self/maps")
    return [line for line in maps.read_text().splitlines() if f"{folder}/" in line] if maps.exists() else []


def require_mapped_files(folder: Path) -> None:
    """Skip the test where the engine would use the heap instead, as on overlayfs."""
    with open_database(folder / "probe", "os") as db:
        db[b"k"] = b"v"
        if not mappings_below(folder / "probe" / "wal") or shutil.disk_usage(folder).free < 2 << 30:
            pytest.skip("needs 2 GiB free on ext4, XFS or tmpfs")


def require_nonblocking_reads(folder: Path) -> None:
    """Skip the test where RWF_NOWAIT is not supported, as on tmpfs."""
    with (folder / "nowait").open("w+b", buffering=0) as file:
        file.write(b"x")
        try:
            os.preadv(file.fileno(), [bytearray(1)], 0, os.RWF_NOWAIT)
        except OSError, AttributeError:
            pytest.skip("the file system or this build of Python cannot read without waiting")
        finally:
            (folder / "nowait").unlink()
