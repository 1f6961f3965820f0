"""What people are told of regions, by whom, and in which order."""

from __future__ import annotations

import threading
from collections.abc import Mapping, Sequence
from http.server import BaseHTTPRequestHandler, HTTPServer
from pathlib import Path
from typing import Any

import pytest
import trio
from trio.testing import MockClock

from everwrite.server.control.region_health.alert_delivery import Alerts
from everwrite.server.control.region_health.alerting import Notice, RegionAlerts
from everwrite.server.control.region_health.health import Finding, Health, HealthReport
from tests.support import free_port
from tests.support.doubles.health_agents import FakeEvidence, agent


class Told(Alerts):
    """Keeps what people are told."""

    def __init__(self) -> None:
        super().__init__("", "")
        self.alerts: list[Mapping[str, Any]] = []

    @property
    def able(self) -> bool:
        return True

    async def send(self, alert: Mapping[str, Any]) -> bool:
        self.alerts.append(alert)
        return True


def test_people_are_told_once_and_again_when_it_is_over(tmp_path: Path) -> None:
    told, evidence = Told(), FakeEvidence()

    async def run() -> None:
        node = agent(tmp_path, evidence, {}, told)
        async with trio.open_nursery() as nursery:
            nursery.start_soon(node.run)
            await trio.sleep(1.0)
            evidence.alive = 1
            await trio.sleep(30.0)
            evidence.alive = 3
            await trio.sleep(30.0)
            nursery.cancel_scope.cancel()
        assert node.codes()["us"] == 0

    trio.run(run, clock=MockClock(autojump_threshold=0))
    assert [(each["status"], each["key"], each["after"]) for each in told.alerts if each["region"] == "us"] == [
        ("firing", "everwrite/shop/us", "unhealthy"),
        ("resolved", "everwrite/shop/us", "healthy"),
    ]


class Ledger:
    """What people were told, where all nodes can read it."""

    def __init__(self) -> None:
        self.told: dict[str, Notice] = {}

    def read(self) -> dict[str, Notice]:
        return dict(self.told)

    async def write(self, region: str, notice: Notice) -> None:
        self.told[region] = notice


def telling(alerts: Alerts, ledger: Ledger, seconds: Sequence[tuple[float, HealthReport | None]]) -> None:
    """A node of `us`, which has just started, hears these reports of `eu`, each for so many seconds."""

    async def run() -> None:
        health = Health("us", "us-0", trio.current_time())
        node = RegionAlerts("shop", ("us", "us-0"), health, alerts, ledger)
        async with trio.open_nursery() as nursery:
            for lasts, report in seconds:
                end = trio.current_time() + lasts
                while (now := trio.current_time()) < end:
                    health.heard(now, HealthReport("us", "us-0", True, Finding.WELL, (), 0.0, health.sees(now), {}))
                    if report is not None:
                        health.heard(now, report)
                    for change in health.look(now, ["us", "eu"]):
                        node.changed({"region": change.region, "after": change.after.value})
                    node.send_due(now, nursery)
                    await trio.sleep(0.5)
            nursery.cancel_scope.cancel()

    trio.run(run, clock=MockClock(autojump_threshold=0))


WELL = HealthReport("eu", "eu-0", True, Finding.WELL, (), 0.0, {}, {})
ILL = HealthReport("eu", "eu-0", True, Finding.PARTIAL, ("the disk is slow",), 0.0, {}, {})


def test_what_a_node_has_told_another_one_takes_back() -> None:
    """The node that has told of the failure ended, and this one never saw it."""
    told, ledger = Told(), Ledger()
    ledger.told["eu"] = Notice("unhealthy", 1, "asia/asia-0")
    telling(told, ledger, [(20.0, WELL)])
    assert [(each["status"], each["region"]) for each in told.alerts] == [("resolved", "eu")]
    assert ledger.told["eu"].after == "healthy"


def test_what_was_told_isnt_told_again_after_a_restart() -> None:
    told, ledger = Told(), Ledger()
    telling(told, ledger, [(5.0, WELL), (30.0, None)])
    telling(told, ledger, [(60.0, None)])
    assert [each["status"] for each in told.alerts] == ["firing"]


def test_a_region_that_is_back_in_part_isnt_told_to_be_well() -> None:
    told = Told()
    telling(told, Ledger(), [(5.0, WELL), (10.0, None), (30.0, ILL), (40.0, WELL)])
    assert [(each["status"], each["after"]) for each in told.alerts] == [
        ("firing", "unhealthy"), ("firing", "degraded"), ("resolved", "healthy"),
    ]  # fmt: skip


def test_alerts_that_are_off_hide_no_end_and_only_what_is_over_before_they_are_on() -> None:
    told, ledger = Told(), Ledger()
    telling(told, ledger, [(5.0, WELL), (10.0, None)])
    told.on = False
    telling(told, ledger, [(40.0, WELL), (10.0, None), (30.0, WELL), (5.0, None)])
    assert [each["status"] for each in told.alerts] == ["firing", "resolved"]
    told.on = True
    telling(told, ledger, [(20.0, None)])
    assert [each["status"] for each in told.alerts] == ["firing", "resolved", "firing"]


def test_an_end_is_told_after_what_it_ends() -> None:
    """Though the first attempts to tell of the failure take longer than that."""

    class Slow(Told):
        async def send(self, alert: Mapping[str, Any]) -> bool:
            await trio.sleep(0.0 if alert["status"] == "resolved" else 30.0)
            return await super().send(alert)

    told = Slow()
    telling(told, Ledger(), [(5.0, WELL), (5.0, None), (60.0, WELL)])
    assert [each["status"] for each in told.alerts] == ["firing", "resolved"]


def test_what_couldnt_be_told_is_tried_again() -> None:
    class Away(Told):
        async def send(self, alert: Mapping[str, Any]) -> bool:
            return trio.current_time() > 100.0 and await super().send(alert)

    told = Away()
    telling(told, Ledger(), [(5.0, WELL), (400.0, None)])
    assert [each["status"] for each in told.alerts] == ["firing"]


def test_alerts_go_to_a_command_and_to_a_web_server(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("everwrite.server.control.region_health.alert_delivery.PAUSE_SECONDS", 0.01)
    bodies: list[bytes] = []

    class Handler(BaseHTTPRequestHandler):
        def do_POST(self) -> None:
            bodies.append(self.rfile.read(int(self.headers["Content-Length"])))
            # The first attempt fails.
            if len(bodies) > 1:
                self.send_response(200)
                self.end_headers()
            else:
                self.wfile.write(b"garbage\r\n\r\n")

        def log_message(self, *_arguments: object) -> None:
            """Nothing for the terminal."""

    server = HTTPServer(("127.0.0.1", 0), Handler)
    thread = threading.Thread(target=server.serve_forever, args=(0.01,))
    thread.start()
    try:
        alerts = Alerts(f"tee {tmp_path / 'told'}", f"http://127.0.0.1:{server.server_port}/alerts")
        trio.run(alerts.send, {"status": "firing"})
        nobody = Alerts("false", "")
        trio.run(nobody.send, {"status": "firing"})
    finally:
        server.shutdown()
        thread.join()
        server.server_close()
    assert bodies == [b'{"status": "firing"}'] * 2
    assert (tmp_path / "told").read_bytes() == bodies[0]
    assert (alerts.counts, nobody.counts) == ({"sent": 2, "failed": 0}, {"sent": 0, "failed": 1})


def test_failed_deliveries_log_no_credentials(
    monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    monkeypatch.setattr("everwrite.server.control.region_health.alert_delivery.ATTEMPTS", 1)
    monkeypatch.setenv("no_proxy", "127.0.0.1")
    caplog.set_level("DEBUG")
    url = f"http://me:secret@127.0.0.1:{free_port()}/secret?token=secret"
    assert not trio.run(Alerts(f"false {url}", url).send, {"status": "firing"})
    assert "false exited with status 1" in caplog.text
    assert "Connection refused" in caplog.text
    assert "secret" not in caplog.text
