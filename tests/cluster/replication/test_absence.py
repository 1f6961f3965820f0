"""A region that was away for longer than the logs of others reach back."""

from __future__ import annotations

from pathlib import Path

import pytest

from tests.cluster.absence_soak import away


@pytest.mark.soak
def test_it_gets_what_differs_and_brings_nothing_back(tmp_path: Path) -> None:
    back = away(tmp_path, base=10_000, changes=40_000, deletes=4_000, value_bytes=3000)
    assert back.keys == 41_000
    assert back.resyncs
