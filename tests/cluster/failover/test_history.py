"""The history of real nodes, which are killed or run the previous release."""

import json

import pytest

from tests.cluster.processes import Region, http_get, running_lab
from tests.compat.releases import PREVIOUS_RELEASE, build_release
from tests.support import eventually

pytestmark = pytest.mark.soak


def history(port, query=""):
    status, body = http_get(port, f"/v1/cluster/history{query}")
    assert status == 200, body
    return json.loads(body)


def total(found, name, figure):
    """The commands or errors in a series of rates."""
    values = found["series"].get(name, {}).get(figure, ())
    return sum(value or 0 for value in values) * found["step_ms"] / 1000


def test_the_history_of_a_killed_region_stays_and_survives_everywhere(tmp_path):
    with running_lab(tmp_path, regions=2) as lab:
        us, eu = (lab.port(region, "http") for region in lab.regions)
        eventually(lambda: "eu-west/eu-west-0" in history(eu)["latest"])
        with lab.client("eu-west").pipeline(transaction=False) as pipeline:
            for _ in range(1000):
                pipeline.set("private-key", "private-value").llen("private-key")
            pipeline.execute(raise_on_error=False)

        def shows_load(port):
            found = history(port)
            commands, errors = (total(found, "eu-west", f"{name}_per_second") for name in ("commands", "errors"))
            return 1800 < commands < 2200 and 900 < errors < 1100

        # Nobody has asked us-east, which copies by itself.
        eventually(lambda: shows_load(eu))
        copy = eventually(lambda: [*lab.data.glob("us-east*/**/history/eu-west*")], seconds=60)[0]
        assert b"private" not in copy.read_bytes()
        eventually(lambda: shows_load(us))
        lab.control("kill", "eu-west")
        eventually(lambda: "eu-west is unhealthy" in [each["title"] for each in history(us)["events"]], seconds=60)
        assert shows_load(us)
        lab.control("kill", "us-east")
        lab.control("start", "eu-west")
        assert shows_load(eu)
        assert history(eu)["series"]["us-east"]["memory_bytes"].count(None) < history(eu)["points"]


def test_a_node_of_the_previous_release_is_plotted_from_its_reports(tmp_path):
    region = Region(tmp_path, 2)
    old, new = region.nodes
    old.python = str(build_release(PREVIOUS_RELEASE))
    old.variables["PYTHONPATH"] = ""  # it may name this checkout
    try:
        region.start()
        with old.client() as client:

            def is_plotted():
                client.set("k", "v")
                found = history(new.http_port, "?region=local")
                rates = [total(found, node.name, "commands_per_second") for node in region.nodes]
                return sum(rates) > 0 and any(found["series"][old.name]["memory_bytes"])

            eventually(is_plotted)
            client.rpush("list", *range(30))
        for node in region.nodes:
            [found] = json.loads(http_get(node.http_port, "/v1/cluster/key?key=list")[1])["regions"]
            assert len(found["elements"]) == 20
        assert not [*tmp_path.rglob("history")], "the cluster version is not 0.6 yet"
    finally:
        region.end()
