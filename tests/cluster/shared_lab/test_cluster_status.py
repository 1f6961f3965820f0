"""`/v1/cluster` and the lab's controls, over HTTP."""

import json

import httpx2
import pytest

from tests.cluster.processes import REGIONS, http_get
from tests.support import eventually


def get(lab, path):
    status, body = http_get(lab.port("us-east", "http"), path)
    assert status == 200, body
    return json.loads(body)


def post(lab, command, *arguments, **options):
    url = f"http://127.0.0.1:{lab.port('us-east', 'http')}/v1/lab"
    body = {"command": command, "arguments": arguments}
    return httpx2.post(url, json=body, trust_env=False, verify=False, timeout=60, **options)


def values(lab, key):
    regions = get(lab, f"/v1/cluster/key?key={key}")["regions"]
    return {each["region"]: [value["text"] for value in each.get("values", ())] for each in regions}


def picture(lab):
    """The regions that report, and the links that are down."""
    status = get(lab, "/v1/cluster")
    down = {(link["from"], link["to"]) for link in status["links"] if not link["connected"]}
    return {node["region"] for node in status["nodes"] if node["reachable"]}, down


def test_one_node_shows_all_regions(connected_lab):
    lab = connected_lab
    lab.client("apac").set("inspected", "v")
    eventually(lambda: picture(lab) == (set(REGIONS), set()))
    eventually(lambda: values(lab, "inspected") == {region: ["v"] for region in REGIONS})


def test_converged_replicas_of_a_large_collection_have_one_fingerprint(connected_lab):
    lab = connected_lab
    for number, client in enumerate(lab.clients()):
        client.sadd("inspected-set", *range(10 * number, 10 * number + 30))
        client.srem("inspected-set", number)

    def agree():
        regions = get(lab, "/v1/cluster/key?key=inspected-set")["regions"]
        shown = {(each.get("size", 0) >= 47, each.get("fingerprint")) for each in regions}
        return len(regions) == len(REGIONS) and len(shown) == 1 and shown.pop()[0]

    eventually(agree)


def test_other_origins_and_bad_commands_cannot_control_the_lab(lab):
    foreign = ({"origin": "http://page.example"}, {"sec-fetch-site": "same-site"}, {"host": "page.example"})
    assert [post(lab, "cut", "us-east", "apac", headers=each).status_code for each in foreign] == [403] * 3
    assert post(lab, "status").status_code == 400
    refused = post(lab, "cut", "us-east", "atlantis")
    assert (refused.status_code, refused.json()["error"]["code"]) == (409, "lab_refused")
    assert get(lab, "/v1/lab")["cut"] == []


@pytest.mark.soak
def test_a_cut_link_hides_no_region(connected_lab):
    lab = connected_lab
    assert post(lab, "cut", "us-east", "eu-west").json()["cut"] == [["eu-west", "us-east"]]
    lab.client("eu-west").set("behind-the-cut", "v")
    eventually(lambda: picture(lab) == (set(REGIONS), {("us-east", "eu-west"), ("eu-west", "us-east")}))
    # With a region named, the answer has to come over the peer links.
    eventually(lambda: values(lab, "behind-the-cut&region=eu-west") == {"eu-west": ["v"]})
