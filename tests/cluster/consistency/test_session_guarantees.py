"""The four session guarantees, across regions whose links are cut: kept with tokens, and not without."""

from __future__ import annotations

import pytest

from tests.cluster.processes import REGIONS, Lab
from tests.cluster.session_soak import hop
from tests.support import eventually

pytestmark = pytest.mark.soak


def test_tokens_keep_what_sessions_were_promised(lab: Lab) -> None:
    client = lab.client(REGIONS[0])
    client.set("ready", "yes")
    eventually(lambda: client.wait(2, 1000) == 2, what="all regions are connected")
    with_tokens = hop(lab, 20_000)
    assert not with_tokens.errors
    assert not with_tokens.violations
    assert with_tokens.done["cuts"]
    without = hop(lab, 20_000, tokens=False, seed=1)
    assert not without.errors
    assert without.violations
