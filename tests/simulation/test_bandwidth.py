"""Control traffic on links that large values keep busy, and proof that the simulator notices when it waits."""

from __future__ import annotations

from types import SimpleNamespace

import pytest

from everwrite.server.control.region_health.health import Health, State
from everwrite.server.replication.protocol.wire import send_window
from everwrite.server.replication.protocol.wire.outbox import Outbox
from tests.simulation.harness.runner import SeedFailed, run_covering, run_seeds
from tests.simulation.scenarios import bandwidth
from tests.simulation.scenarios.health_world import Cluster
from tests.support.compiled import patch_compiled
from tests.support.sampling import seed_range, sized


@pytest.mark.slow
def test_large_values_delay_no_control_traffic() -> None:
    run_covering("bandwidth", seed_range(sized(6, 100)), ("large values", "late reports", "resyncs"))


def outbox_of_whole_frames():
    outbox = Outbox()
    return SimpleNamespace(put=outbox.put, take=outbox.take, delivered=lambda *_: None)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("owner", "broken", "finding"),
    [
        (bandwidth, {"Outbox": outbox_of_whole_frames}, "waits behind data"),
        (send_window, {f"WINDOW_BYTES_{each}": 1 << 40 for each in ("MIN", "FIRST", "MAX")}, "waits behind data"),
        (Health, {"traffic": lambda *_: None}, "finds a region (unhealthy|silent)"),
    ],
    ids=["whole frames", "no window", "only reports count"],
)
def test_canary(monkeypatch: pytest.MonkeyPatch, owner: object, broken: dict[str, object], finding: str) -> None:
    for name, value in broken.items():
        if owner is send_window:
            patch_compiled(monkeypatch, f"{send_window.__name__}.{name}", value)
        else:
            monkeypatch.setattr(owner, name, value)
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
