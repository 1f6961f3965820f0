"""The configuration of three regions, with real processes: it holds everywhere, and one leader at a time changes it."""

from __future__ import annotations

import http.client
import json
import random
import subprocess
import threading
from contextlib import suppress
from typing import Any

import pytest

from tests.cluster.processes import HOST, REGIONS, Background, Lab, everwrite, http_get
from tests.support import eventually
from tests.support.sampling import FIRST_SEED

pytestmark = pytest.mark.slow


def config(lab: Lab, region: str, *words: str, check: bool = True) -> subprocess.CompletedProcess[str]:
    """`everwrite ... --node` of a region."""
    return everwrite(*words, f"--node={HOST}:{lab.port(region, 'http')}", cwd=lab.folder, check=check)


def shown(lab: Lab, region: str, what: str = "") -> Any:
    return json.loads(http_get(lab.port(region, "http"), f"/v1/config{what}")[1])


def post(lab: Lab, region: str, body: dict[str, Any], what: str = "") -> tuple[int, Any]:
    """`post_to` a region of the lab."""
    return post_to(lab.port(region, "http"), body, what)


def post_to(port: int, body: dict[str, Any], what: str = "") -> tuple[int, Any]:
    """Status and answer; raises what a node that ends meanwhile makes of it."""
    connection = http.client.HTTPConnection(HOST, port, timeout=20)
    try:
        connection.request("POST", f"/v1/config{what}", json.dumps(body))
        response = connection.getresponse()
        return response.status, json.loads(response.read())
    finally:
        connection.close()


def test_settings_hold_in_all_regions_at_once_and_live(lab: Lab) -> None:
    eventually(lambda: config(lab, "apac", "config", "set", "regions.apac.weight=0.5", check=False).returncode == 0)
    first = shown(lab, "apac")["version"]
    node = f"--node={HOST}:{lab.port('us-east', 'http')}"
    watching = Background(["config", "watch", node], lab.folder, "watch")
    zone = ["--zone=db.example", "--port=0", "--region=apac=192.0.2.3", "--region=us-east=192.0.2.1"]
    naming = Background(["dns", *zone, node], lab.folder, "dns")
    try:
        eventually(lambda: f"version {first}" in watching.output())
        eventually(lambda: "apac has the weight 0.5" in naming.output())
        pairs = ("buckets:cart=x",)
        assert "there is no such setting" in config(lab, "us-east", "config", "set", *pairs, check=False).stderr
        config(lab, "us-east", "config", "set", "buckets.cart:.policy=siblings", "buckets.cart:.consistency=ONE")
        for region in REGIONS:
            eventually(lambda region=region: shown(lab, region)["version"] == first + 1)
            client = lab.client(region)
            assert client.execute_command("EW.CONSISTENCY", "GET", "cart:1") == b"ONE"
            buckets = json.loads(http_get(lab.port(region, "http"), "/v1/buckets")[1])
            assert buckets == [{"prefix": "cart:", "policy": "siblings", "resolver": None}]
            assert shown(lab, region, "/history")[-1]["by"] == "apac/apac-0"
        config(lab, "eu-west", "bucket", "clear", "cart:")
        eventually(lambda: "- buckets.cart:.policy=siblings" in watching.output())
    finally:
        watching.end()
        naming.end()
    late = config(lab, "apac", "config", "rollback", str(first + 1), f"--expect={first}", check=False)
    assert (late.returncode, f"version {first + 2} is current" in late.stderr) == (1, True), late.stderr
    config(lab, "apac", "config", "rollback", str(first + 1), f"--expect={first + 2}")
    assert shown(lab, "apac")["settings"]["buckets"]["cart:"] == {"policy": "siblings", "consistency": "ONE"}


@pytest.mark.soak
def test_a_leader_that_is_cut_off_changes_nothing_and_another_one_does(lab: Lab) -> None:
    eventually(lambda: config(lab, "us-east", "config", "lead", "us-east", check=False).returncode == 0)
    config(lab, "us-east", "config", "set", "regions.us-east.weight=1")
    before = shown(lab, "us-east")
    eventually(lambda: shown(lab, "eu-west") == before)
    lab.control("cut", "us-east", "eu-west")
    lab.control("cut", "us-east", "apac")
    eventually(lambda: post(lab, "us-east", {"changes": {"regions.us-east.weight": 2}})[0] in (503, 504))
    assert post(lab, "eu-west", {"changes": {"regions.us-east.weight": 3}})[0] in (503, 504)
    eventually(lambda: post(lab, "eu-west", {"region": "eu-west"}, "/lead")[0] == 200)
    status, found = post(lab, "apac", {"changes": {"regions.us-east.weight": 4}})
    assert (status, found["leader"], found["term"]) == (200, "eu-west", before["term"] + 1), found
    assert shown(lab, "us-east") == before
    lab.heal()
    eventually(lambda: shown(lab, "us-east") == found)
    assert found["settings"]["regions"]["us-east"]["weight"] == 4


@pytest.mark.soak
def test_no_change_that_was_acknowledged_is_lost_while_leaders_are_killed_and_replaced(lab: Lab) -> None:
    eventually(lambda: post(lab, "us-east", {"changes": {"regions.apac.weight": 0}})[0] == 200)
    stop = threading.Event()
    acknowledged: dict[int, float] = {}
    versions: dict[int, Any] = {}
    failures: list[str] = []

    def write(number: int, region: str) -> None:
        while not stop.is_set():
            number += len(REGIONS)
            with suppress(OSError, http.client.HTTPException, ValueError):
                status, found = post(lab, region, {"changes": {"regions.apac.weight": number}})
                if status == 200:
                    before = acknowledged.setdefault(found["version"], number)
                    if before != number:
                        failures.append(f"version {found['version']} is {before}, and {number}")
                elif status not in (503, 504):
                    failures.append(str(found))

    def look() -> None:
        """What was a version once is it for ever, whoever is asked."""
        for region in REGIONS:
            with suppress(OSError, http.client.HTTPException, ValueError):
                for each in shown(lab, region, "/history"):
                    assert versions.setdefault(each["version"], each) == each

    def follow() -> None:
        while not stop.wait(0.05):
            try:
                look()
            except AssertionError as error:
                failures.append(str(error))

    threads = [threading.Thread(target=write, args=(number + 1, region)) for number, region in enumerate(REGIONS)]
    threads.append(threading.Thread(target=follow))
    for thread in threads:
        thread.start()
    chance = random.Random(FIRST_SEED + 7)
    try:
        for _ in range(8):
            region, other = chance.sample(REGIONS, 2)
            killed = chance.random() < 0.5
            lab.command(*(("kill", region) if killed else ("cut", region, other)))
            new = other if killed else chance.choice(REGIONS)
            with suppress(OSError, http.client.HTTPException, ValueError):
                post(lab, new, {"region": new}, "/lead")
            known = len(acknowledged)
            if killed:
                eventually(lambda known=known: failures or len(acknowledged) > known + 2, what="the others go on")
                lab.control("start", region)
            else:
                lab.heal()
            known = len(acknowledged)
            eventually(lambda known=known: failures or len(acknowledged) > known + 2, what="all go on")
    finally:
        stop.set()
        for thread in threads:
            thread.join()
    assert not failures
    eventually(lambda: shown(lab, "us-east") == shown(lab, "eu-west") == shown(lab, "apac"))
    look()
    missing = {
        version: number
        for version, number in acknowledged.items()
        if version in versions and versions[version]["settings"]["regions"]["apac"]["weight"] != number
    }
    assert not missing
    assert len(acknowledged.keys() & versions.keys()) > 20


def test_rings_follow_the_configuration_and_the_configuration_follows_rings(lab: Lab) -> None:
    eventually(lambda: post(lab, "us-east", {"region": "us-east"}, "/lead")[0] == 200)
    eventually(lambda: post(lab, "us-east", {"changes": {"features.rings": True}})[0] == 200)
    assert {*shown(lab, "us-east")["settings"]["nodes"]} == {f"{region}/{region}-0" for region in REGIONS}
    config(lab, "us-east", "config", "set", "nodes.apac/apac-0.weight=2")
    eventually(lambda: json.loads(http_get(lab.port("apac", "http"), "/v1/ring")[1])["nodes"][0]["weight"] == 2)
    lab.control("cut", "apac", "us-east")
    lab.control("cut", "apac", "eu-west")
    config(lab, "apac", "ring", "apply", "--weight=apac-0=3")
    lab.heal()
    eventually(lambda: shown(lab, "eu-west")["settings"].get("nodes", {}).get("apac/apac-0", {}).get("weight") == 3)
    assert "nodes" not in post(lab, "us-east", {"changes": {"features.rings": None}})[1]["settings"]
