"""Up to which moment all regions are equal, over real links."""

from __future__ import annotations

import json
import subprocess
import threading
import time

import pytest

from tests.cluster.processes import HOST, REGIONS, Lab, everwrite
from tests.support import eventually

pytestmark = pytest.mark.usefixtures("connected_lab")

FIRST, SECOND, THIRD = REGIONS


def converged(lab: Lab, region: str) -> subprocess.CompletedProcess[str]:
    node = f"--node={HOST}:{lab.port(region, 'http')}"
    return everwrite("region", "converged", node, "--output=json", cwd=lab.folder, check=False)


@pytest.mark.soak
def test_all_regions_are_proven_equal_also_beside_writes(lab: Lab) -> None:
    clients = lab.clients()
    stop = threading.Event()

    def write() -> None:
        number = 0
        while not stop.is_set():
            number += 1
            clients[number % 3].set(f"beside:{number % 500}", number)

    writer = threading.Thread(target=write)
    writer.start()
    try:
        for region in REGIONS:
            before_ms = time.time() * 1000
            found = json.loads(converged(lab, region).stdout)
            assert found["regions"] == sorted(REGIONS)
            assert abs(found["as_of_ms"] - before_ms) < 30_000
    finally:
        stop.set()
        writer.join()
    eventually(lambda: json.loads(converged(lab, FIRST).stdout)["keys_differed"] == 0, what="nothing differs")


@pytest.mark.soak
def test_a_region_that_is_cut_off_is_named(lab: Lab) -> None:
    lab.control("cut", FIRST, SECOND)
    eventually(lambda: f"region {SECOND}" in converged(lab, FIRST).stderr, what="the node knows it")
    assert converged(lab, FIRST).returncode == 1
    lab.control("heal")
    eventually(lambda: converged(lab, FIRST).returncode == 0, seconds=30, what="all are connected again")


@pytest.mark.slow
def test_while_a_region_is_away_the_others_get_what_one_of_them_has_of_it(lab: Lab) -> None:
    first, second, third = lab.clients()
    lab.control("cut", SECOND, THIRD)
    third.set("half:way", "there")
    eventually(lambda: first.get("half:way") == b"there", what="one region has it")
    lab.control("kill", THIRD)
    try:
        lab.heal()
        eventually(lambda: f"region {THIRD}" in converged(lab, SECOND).stderr, what="the node knows it")
        assert second.get("half:way") == b"there"
    finally:
        lab.control("start", THIRD)
