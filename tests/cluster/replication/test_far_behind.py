"""A region that has missed much more than there is, and a link that takes its time."""

from __future__ import annotations

import random
import re
from contextlib import ExitStack, closing
from pathlib import Path

import pytest

from tests.cluster.links import running_links
from tests.cluster.processes import Region, http_get
from tests.support import eventually

KEYS = 600
SLOW = "--link-bytes-per-second=250000"


@pytest.mark.soak
def test_whole_states_arrive_while_everybody_forgets_deletes(tmp_path: Path) -> None:
    """They take longer than it is from one collection to the next, and aren't begun anew for that."""
    with running_links() as links, ExitStack() as stack:
        one = Region(tmp_path, 1, SLOW, name="one", links=links)
        two = Region(tmp_path, 1, SLOW, name="two", links=links, beside=[one])
        for region in (one, two):
            stack.callback(region.end)
            region.start()
        here, there = (stack.enter_context(closing(region.nodes[0].client())) for region in (one, two))
        eventually(lambda: here.set("of", "") and here.wait(1, 500) == 1, what="the regions are connected")
        links.cut("one-0", "two-0")
        value = random.Random(1).randbytes
        for start in range(0, 4000, 100):
            pipeline = here.pipeline(transaction=False)
            for number in range(start, start + 100):
                pipeline.set(f"k{number % KEYS}", value(10_000))
            pipeline.execute()
        links.heal()

        def arrived() -> bool:
            there.incr("own")
            return there.exists(*(f"k{number}" for number in range(KEYS))) == KEYS

        eventually(arrived, seconds=90, what="all keys are there")
        eventually(lambda: there.get("k1") == here.get("k1"), what="and the newest values")
        _, figures = http_get(one.nodes[0].http_port, "/metrics")
        # One may have begun while the link was cut.
        resyncs = re.findall(rb"^everwrite_replication_sent_resyncs_total.* (\d)\.0$", figures, re.MULTILINE)
        assert resyncs in ([b"1"], [b"2"])
