"""What real regions find of one that half fails; `grey_soak` plays more of it, and for longer."""

from __future__ import annotations

from pathlib import Path

import pytest

from tests.cluster.grey_soak import running_cluster, suffer
from tests.cluster.processes import REGIONS


@pytest.mark.soak
def test_grey_failures_are_found_for_what_they_are(tmp_path: Path) -> None:
    with running_cluster(tmp_path) as (cluster, port), cluster.written([REGIONS[0], REGIONS[2]]):
        # Nobody writes in the region that fails: that would silence it, and it is to answer all but those who write.
        for fault in ("loss", "one-way-cut", "stuck-writes", "clocks-behind"):
            suffer(cluster, port, fault, 3.0)
