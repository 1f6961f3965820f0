"""An automatic join that would shard the region needs the traffic report of every live node."""

from types import SimpleNamespace

import pytest
import trio
from trio.testing import MockClock

from everwrite.server.common.placement.ring import RingNode, initial_ring
from everwrite.server.control.rings import auto_join


@pytest.mark.parametrize(("alive", "proposes"), [("abcd", False), ("bcd", True)])
def test_only_a_node_that_is_down_may_be_missing(monkeypatch, alive, proposes):
    host = SimpleNamespace(ring=initial_ring("eu", map(RingNode, "abc"), 16), states=lambda: ({}, set(alive)))
    host.spreads, host.placement = True, SimpleNamespace(slots=False)
    proposed = []

    async def traffic():
        return {"items": [], "missing": ["eu/a"]}

    async def carry_out(_host, change):
        proposed.append(change)
        await trio.sleep_forever()

    async def run():
        with trio.move_on_after(600):
            await joining.run()

    joining = auto_join.AutoJoin(host, RingNode("d"), SimpleNamespace(load=lambda: None), traffic)
    monkeypatch.setattr(auto_join, "carry_out", carry_out)
    trio.run(run, clock=MockClock(autojump_threshold=0))
    assert len(proposed) == proposes
    assert "eu/a did not report" in joining.ready_reasons()[0]
