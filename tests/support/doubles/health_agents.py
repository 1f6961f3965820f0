"""A node's part in telling how regions are, with others that say what a test wants."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from pathlib import Path

import trio

from everwrite.server.control.region_health.alert_delivery import Alerts
from everwrite.server.control.region_health.health import Health
from everwrite.server.control.region_health.health_agent import DiskProbe, HealthAgent
from everwrite.server.control.region_health.listeners import AddressBook, Listeners
from everwrite.server.requests.rpc.rpc import Outcome

__all__ = ["FakeEvidence", "agent"]


class FakeEvidence:
    """A node's own view of itself."""

    def __init__(self) -> None:
        self.alive = 3
        self.told: list[str] = []
        self.is_stalled = False
        self.without_link: set[tuple[str, str]] = set()

    def commit(self) -> None:
        """Nothing was written."""

    def replicas(self) -> tuple[int, int, int]:
        return 3, self.alive, 2

    def reasons(self) -> list[str]:
        return self.told

    def cannot_commit(self) -> bool:
        return self.is_stalled

    def lag_seconds(self) -> float:
        return 0.5

    def behind(self) -> dict[str, tuple[float, int]]:
        return {"eu": (0.25, 3)}

    def lacks(self) -> tuple[str, ...]:
        return ()

    def comparing(self, *, awaited: bool, level: bool) -> bool:
        return False

    def traffic(self) -> dict[tuple[str, str], float]:
        return {}

    def unlinked(self) -> set[tuple[str, str]]:
        return self.without_link

    def is_quiet(self) -> bool:
        return False

    def has_many_peers(self) -> bool:
        return False

    def rest(self, nodes, seconds: float, least: float) -> None:
        """It has no links."""

    def away(self) -> tuple[str, ...]:
        return ()

    @property
    def stores(self) -> bool:
        return True


class IdleDisk(DiskProbe):
    """Never syncs, so that neither the real disk nor a thread has a say in a test on a mock clock."""

    async def run(self) -> None:
        await trio.sleep_forever()


def agent(
    folder: Path,
    evidence: FakeEvidence,
    answers: dict[str, bytes],
    alerts: Alerts,
    regions: Mapping[str, Sequence[str]] | None = None,
) -> HealthAgent:
    def call(node: str, _kind: int, _payload: bytes, _seconds: float, done) -> None:
        done(Outcome(answers.get(node)))

    made = HealthAgent(
        cluster="shop", health=Health("us", "us-0", trio.current_time()), addresses=AddressBook("us", "us-0"),
        data=folder, evidence=evidence,
        regions=lambda: regions or {"us": [], "eu": ["eu/eu-0"]}, call=call, alerts=alerts,
    )  # fmt: skip
    made._disk = IdleDisk(folder, evidence.commit)
    made.addresses.own = Listeners(clients="db1:7379")
    return made
