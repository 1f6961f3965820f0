"""Eight regions as real processes, in three areas whose hubs pass changes on."""

from __future__ import annotations

import json
from pathlib import Path
from typing import Any

import pytest

from tests.cluster.processes import Lab, http_get, running_lab
from tests.support import eventually


def peers_of(lab: Lab, region: str) -> dict[str, Any]:
    """What a region's node says of the others, by region."""
    code, body = http_get(lab.port(region, "http"), "/v1/status")
    assert code == 200, body
    return {peer["region"]: peer for peer in json.loads(body)["peers"]}


def write_and_wait(lab: Lab, name: str, regions: tuple[str, ...]) -> None:
    """Each of these regions writes, and all of them get everything."""
    clients = {region: lab.client(region) for region in regions}
    for region, client in clients.items():
        for number in range(50):
            client.set(f"{name}:{region}:{number}", region)
        client.incr(f"{name}:count", 50)

    def everywhere() -> bool:
        return all(
            client.get(f"{name}:count") == b"%d" % (50 * len(regions))
            and client.exists(*(f"{name}:{region}:{number}" for region in regions for number in range(50)))
            == 50 * len(regions)
            for client in clients.values()
        )

    eventually(everywhere, seconds=60, what=f"all of {name} is everywhere")


@pytest.mark.soak
def test_eight_regions_pass_changes_on_and_get_round_a_hub_that_is_gone(tmp_path: Path) -> None:
    with running_lab(tmp_path, regions=8, topology="hierarchical") as lab:

        def has_hubs() -> bool:
            vias = {region: peer["via"] for region, peer in peers_of(lab, "us-west").items()}
            return vias == {region: None if region == "us-east" else "us-east" for region in vias}

        eventually(has_hubs, seconds=30, what="ways by the hubs")
        far = set(lab.regions) - {"apac", "oceania"}
        eventually(lambda: all(peers_of(lab, region)["oceania"]["via"] for region in far), what="ways to oceania")
        before = {region: peer["received_changes"] for region, peer in peers_of(lab, "oceania").items()}
        write_and_wait(lab, "first", lab.regions)
        got = {region: peer["received_changes"] - before[region] for region, peer in peers_of(lab, "oceania").items()}
        # From its hub alone, as good as nothing from the authors.
        assert got.pop("apac") >= 7 * 51
        assert sum(got.values()) < 51

        lab.control("kill", "us-east")
        left = tuple(region for region in lab.regions if region != "us-east")
        write_and_wait(lab, "second", left)
        lab.control("cut", "us-west", "apac")
        write_and_wait(lab, "third", left)
        lab.control("heal")
        lab.control("start", "us-east")
        write_and_wait(lab, "fourth", lab.regions)
        assert len({lab.client(region).dbsize() for region in lab.regions}) == 1
