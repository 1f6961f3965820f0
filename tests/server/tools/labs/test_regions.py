"""What the lab shows of its regions: health, where clients go, and what was left behind."""

from __future__ import annotations

import io
from typing import Any

import pytest

from everwrite.server.tools.labs.control import LabStatus, RegionStatus
from everwrite.server.tools.labs.regions import LabRegions
from everwrite.server.tools.labs.view import PlainView, region_row, status_text
from everwrite.util.terminal import columns

REGIONS = ("us-east", "eu-west", "apac")
END = {
    "region": "us-east", "before": "healthy", "after": "unhealthy", "lag_seconds": 2.2,
    "lag": [{"node": "apac/apac-0", "seconds": 2.4, "changes": 9}, {"node": "eu-west/e", "seconds": 2.1, "changes": 4}],
}  # fmt: skip
BACK = {"region": "us-east", "before": "unhealthy", "after": "healthy"}
NONE_LATE = {"region": "us-east", "before": "recovering", "after": "recovering", "missed": 0}
LATE = NONE_LATE | {"missed": 3}


class Told:
    """What nodes of all regions tell, one of each."""

    def __init__(self) -> None:
        self.regions = LabRegions(REGIONS, lambda _region: None)
        self.states = dict.fromkeys(REGIONS, "healthy")
        self.seconds = 90.0
        self.drained: dict[str, str] = {}
        self.behind = 0.0
        self.recovering_from: list[str] = []
        self.events: list[dict[str, Any]] = []
        self.now = 0.0

    def status(self, *silent: str) -> list[RegionStatus]:
        """What the lab shows when these say nothing."""
        self.now += 10.0
        regions = [
            {
                "region": name, "state": state, "seconds": self.seconds, "drained_to": self.drained.get(name),
                "nodes": [{"lag_seconds": self.behind if name == REGIONS[0] else 0.0}],
                "recovering_from": self.recovering_from if name == REGIONS[0] else [],
            }
            for name, state in self.states.items()
        ]  # fmt: skip
        for number, name in enumerate(REGIONS):
            if name not in silent:
                health = {"region": name, "regions": regions, "events": self.events}
                self.regions._hearing.heard(self.now, number, self.regions.heard(self.now, name, health))
        self.regions._hearing.note(self.now)
        return self.regions.status(self.now)

    def row(self, *silent: str) -> tuple[str, ...]:
        """The first region in the table."""
        return region_row(self.status(*silent)[0])


def test_the_table_tells_the_end_of_a_region_and_its_return() -> None:
    told = Told()
    assert told.row(*REGIONS) == ("us-east", "33%", "unknown", "-", "-")
    assert told.row() == ("us-east", "33%", "healthy", "90 s", "-")
    told.states["us-east"], told.seconds, told.events = "unhealthy", 240.0, [END]
    assert told.row("us-east") == ("us-east", "none", "unhealthy", "4 min", "RPO 2.1 s, 4 changes")
    assert [each.clients for each in told.status("us-east")] == [0.0, 0.5, 0.5]
    told.states["us-east"], told.behind = "recovering", 7.25
    assert told.row()[1:3] == ("none", "recovering (7.2 s behind)")
    # Little by little it gets its clients again.
    told.states["us-east"], told.behind, told.seconds, told.events = "healthy", 0.0, 6.0, [END, NONE_LATE, BACK]
    assert (told.row()[1], told.row()[4]) == ("5%", "no writes came late")
    told.events, told.seconds = [END, BACK, LATE], 8000.0
    assert told.row() == ("us-east", "33%", "healthy", "2 h", "3 writes came late")


def test_a_region_with_a_partial_copy_is_recovering_and_keeps_its_clients() -> None:
    told = Told()
    told.recovering_from = ["apac"]
    assert told.row()[1:3] == ("33%", "recovering")


def test_a_region_that_gets_no_clients_by_hand_is_shown_as_that() -> None:
    told = Told()
    told.drained["us-east"] = "apac"
    assert told.row()[1:3] == ("none, drained", "healthy")
    told.drained.clear()
    told.regions._weights.go_by({"eu-west": 0.0, "apac": 3.0})
    assert [region_row(each)[1] for each in told.status()] == ["25%", "none", "75%"]


def test_the_widest_rows_fit_on_a_terminal() -> None:
    widest = RegionStatus(
        region="me-central", state="recovering", seconds=100.0, clients=0.0, drained_to="us-east",
        behind_seconds=1234.5, lacking_seconds=12.5, lacking_changes=1234567,
    )  # fmt: skip
    status = LabStatus(pid=1, data="", wan=True, regions=[widest], nodes=[], links=[])
    assert max(map(len, status_text(status).splitlines())) <= 100
    assert columns([region_row(widest)]) in status_text(status)


def test_plain_output_has_a_line_for_each_change_of_a_region() -> None:
    told, output = Told(), io.StringIO()
    view = PlainView(output)

    def show() -> list[str]:
        at = output.tell()
        view.show(LabStatus(pid=1, data="", wan=True, regions=told.status(), nodes=[], links=[]))
        return output.getvalue()[at:].splitlines()

    assert show() == []
    told.states["us-east"], told.events = "unhealthy", [END]
    assert show() == ["region us-east: unhealthy, and gets no clients (RPO 2.1 s, 4 changes)"]
    assert show() == []
    told.states["us-east"], told.events = "healthy", [END, BACK]
    assert show() == ["region us-east: healthy"]
    for _ in range(2):
        told.events.append(LATE)
        assert show() == ["region us-east is back: 3 writes came late"]
        told.events.append(END)
        assert show() == []


@pytest.mark.parametrize("health", [{}, {"regions": [{}]}])
def test_what_isnt_the_health_of_regions_is_refused(health: Any) -> None:
    with pytest.raises(ValueError, match="malformed region health"):
        Told().regions.heard(0.0, "apac", health)
