"""GLOBAL_QUORUM in three regions: over real links, with some of them cut."""

from __future__ import annotations

from pathlib import Path

import pytest
import redis

import everwrite
from tests.cluster.processes import HOST, REGIONS, Lab, http_get, running_lab
from tests.support import eventually

FIRST, SECOND, THIRD = REGIONS


def written(lab: Lab) -> list[redis.Redis]:
    """Clients that have written something."""
    clients = lab.clients()
    for number, client in enumerate(clients):
        client.set(f"greeting:{number}", "hello")
    return clients


def are_connected(lab: Lab) -> bool:
    """Whether what each region writes gets to the others; no node writes before it has caught up with its region."""
    try:
        return all(client.wait(2, 1000) == 2 for client in written(lab))
    except redis.BusyLoadingError:
        return False


def globally(lab: Lab, region: str) -> redis.Redis:
    client = lab.client(region)
    assert client.execute_command("EW.CONSISTENCY", "GLOBAL_QUORUM") == b"OK"
    return client


def test_what_one_region_has_acknowledged_all_others_see(connected_lab: Lab) -> None:
    clients = [globally(connected_lab, region) for region in REGIONS]
    for number in range(30):
        clients[number % 3].set("seen", number)
        assert [client.get("seen") for client in clients] == [b"%d" % number] * 3
    assert [client.incr("counted") for client in clients] == [1, 2, 3]
    url = "/v1/keys/seen?consistency=GLOBAL_QUORUM"
    assert http_get(connected_lab.port(SECOND, "http"), url) == (200, b"29")


@pytest.mark.slow
def test_two_regions_of_three_go_on_and_one_refuses_at_once(connected_lab: Lab) -> None:
    alone, *others = (globally(connected_lab, region) for region in REGIONS)
    connected_lab.control("cut", FIRST, SECOND)
    connected_lab.control("cut", FIRST, THIRD)
    others[0].set("divided", "1")
    assert others[1].get("divided") == b"1"

    def refused(*command: str) -> bool:
        with pytest.raises(redis.ResponseError) as caught:
            alone.execute_command(*command)
        return str(caught.value).startswith("UNAVAILABLE") and f"{THIRD}, {SECOND} can't" in str(caught.value)

    # Before that a write would have an unknown outcome, and might win in the end.
    eventually(lambda: refused("GET", "divided"), what="the region that is alone knows it")
    assert refused("SET", "divided", "2")
    assert alone.execute_command("EW.CONSISTENCY", "LOCAL_QUORUM") == b"OK"
    assert alone.get("divided") is None
    connected_lab.heal()
    eventually(lambda: alone.get("divided") == b"1", what="the log brings it")


def test_the_python_client_asks_for_it(connected_lab: Lab) -> None:
    here, there = (everwrite.Client(f"{HOST}:{connected_lab.port(region)}") for region in (FIRST, THIRD))
    with here, there:
        here.put(b"by client", b"1", consistency="GLOBAL_QUORUM")
        assert there.get(b"by client", consistency="GLOBAL_QUORUM") == b"1"


@pytest.mark.soak
def test_regions_of_several_nodes(tmp_path: Path) -> None:
    with running_lab(tmp_path, nodes=3) as lab:
        eventually(lambda: are_connected(lab), what="all are connected")
        clients = [globally(lab, region) for region in REGIONS]
        for number in range(30):
            clients[number % 3].set("seen", number)
            lab.client(REGIONS[number % 3], node=1 + number % 2).set("other", number)
            assert [client.get("seen") for client in clients] == [b"%d" % number] * 3
