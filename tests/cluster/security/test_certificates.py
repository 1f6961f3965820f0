"""An authority and all certificates of a running region are replaced by others."""

from __future__ import annotations

import json
from pathlib import Path

import pytest

from everwrite.server.common.settings import certs
from tests.cluster.processes import Region, http_get, running_region
from tests.support import eventually


def rotated(region: Region, times: int) -> None:
    """Wait until each node has taken in so many replacements."""

    def all_have() -> bool:
        return all(status["replication"]["certificate_rotations"] == times for status in region.statuses())

    eventually(all_have, seconds=60.0, what="the nodes use the new files")


@pytest.mark.soak
def test_a_region_goes_over_to_another_authority_without_a_restart(tmp_path: Path) -> None:
    with running_region(tmp_path) as region:
        old = region.nodes[0].folder.parent / "certs"
        certs.init_authority(tmp_path / "next")
        trusted = (old / "ca.pem").read_bytes()
        (old / "ca.pem").write_bytes(trusted + (tmp_path / "next" / "ca.pem").read_bytes())
        rotated(region, 1)
        for node in region.nodes:
            made = certs.make_node(tmp_path / "next", region="local", node=node.name)
            (old / f"{node.name}.key").write_bytes(made.key.read_bytes())
            (old / f"{node.name}.pem").write_bytes(made.cert.read_bytes())
        rotated(region, 2)
        (old / "ca.pem").write_bytes((tmp_path / "next" / "ca.pem").read_bytes())
        rotated(region, 3)
        with region.nodes[0].client() as client:
            client.set("key", "value")
        # Its connections are new ones, of certificates of the new authority.
        restarted = region.nodes[2]
        restarted.start()
        region.wait_whole()
        assert http_get(restarted.http_port, "/v1/keys/key?consistency=ALL") == (200, b"value")
        errors = [peer["errors"] for peer in json.loads(http_get(restarted.http_port, "/v1/status")[1])["peers"]]
        assert errors == [{}, {}]
