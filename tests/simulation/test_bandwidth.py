"""Control traffic on links that large values keep busy, and proof that the simulator notices when it waits."""

from __future__ import annotations

import pytest

from everwrite.server.failover.health import Health, State
from everwrite.server.peers.outbox import Outbox
from everwrite.server.peers.send_window import SendWindow
from tests.simulation.health_world import Cluster
from tests.simulation.runner import SeedFailed, run_seeds
from tests.support.sampling import sized


@pytest.mark.slow
def test_large_values_delay_no_control_traffic() -> None:
    counts = run_seeds("bandwidth", "engine", range(sized(6, 100)))
    for what in ("large values", "late reports", "resyncs"):
        assert counts[what], f"no run had any {what}"


@pytest.mark.slow
@pytest.mark.parametrize(
    ("owner", "name", "broken", "finding"),
    [
        (Outbox, "delivered", lambda *_: None, "waits behind data"),
        (SendWindow, "open", True, "waits behind data"),
        (Health, "traffic", lambda *_: None, "finds a region (unhealthy|silent)"),
    ],
    ids=["whole frames", "no window", "only reports count"],
)
def test_canary(monkeypatch: pytest.MonkeyPatch, owner: type, name: str, broken: object, finding: str) -> None:
    monkeypatch.setattr(owner, name, broken)
    with pytest.raises(SeedFailed, match=finding):
        run_seeds("bandwidth", "engine", range(30))


def test_a_region_whose_reports_wait_behind_data_is_healthy_until_the_data_stops() -> None:
    cluster = Cluster(1, regions=3, nodes=1)
    cluster.congested["r0"] = cluster.now + 60.0
    cluster.run(20.0)
    assert not cluster.changes
    cluster.kill("r0")
    cluster.run(4.0)
    assert cluster.states("r0") == {State.UNHEALTHY}
