"""The history of real nodes that are killed."""

import json

import pytest

from tests.cluster.processes import http_get, running_lab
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
