"""Sizes at which a state of a few kilobytes takes the way of one of gigabytes."""

import pytest

from tests.support.compiled import patch_compiled


def use_small_parts(monkeypatch: pytest.MonkeyPatch, part_bytes: int) -> None:
    """States above two parts are read from a snapshot, and those above three are spooled to a file."""
    patch_compiled(monkeypatch, "everwrite.crdt.parts.PART_BYTES", part_bytes)
    patch_compiled(monkeypatch, "everwrite.replica.repair.state_parts.SMALL_STATE_BYTES", 2 * part_bytes)
    patch_compiled(monkeypatch, "everwrite.storage.spool.SPOOL_MEMORY_BYTES", 3 * part_bytes)
    patch_compiled(monkeypatch, "everwrite.replica.log.frames.PIECE_BYTES", 2 * part_bytes + 1)
    patch_compiled(monkeypatch, "everwrite.replica.receiving.large_join.JOIN_STEP_BYTES", max(2 * part_bytes, 1000))
    patch_compiled(monkeypatch, "everwrite.replica.receiving.large_targets.SWEPT_ELEMENTS_MAX", part_bytes // 4)
