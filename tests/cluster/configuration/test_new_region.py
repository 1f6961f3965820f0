"""A region that is added while the others run, and know nothing of it but what it tells."""

from __future__ import annotations

from contextlib import ExitStack, closing
from pathlib import Path

import pytest

from everwrite.server.common.settings import certs
from tests.cluster.processes import HOST, Node
from tests.support import eventually


def _node(folder: Path, region: str, others: list[Node]) -> Node:
    """A node whose peers are those alone that are given."""
    (folder / region).mkdir()
    files = certs.make_node(folder / "certs", region=region, node=f"{region}-0")
    keys = [f"--certs-ca={files.ca}", f"--certs-cert={files.cert}", f"--certs-key={files.key}"]
    peers = [f"--peer={other.region}={HOST}:{other.peer_port}" for other in others]
    return Node(folder / region, f"--region={region}", f"--node={region}-0", *keys, *peers, region=region)


@pytest.mark.slow
def test_a_region_joins_by_knowing_one_node(tmp_path: Path) -> None:
    certs.init_authority(tmp_path / "certs")
    with ExitStack() as running:
        nodes: list[Node] = []
        for region in ("first", "second", "third", "fourth"):
            node = _node(tmp_path, region, nodes[:1])
            running.callback(node.end)
            nodes.append(node.start())
            client = running.enter_context(closing(node.client()))
            eventually(
                lambda client=client: client.set("of", b"") and client.wait(len(nodes) - 1, 1000) == len(nodes) - 1,
                what=f"{region} is connected with all others",
            )
            client.set(f"of:{region}", region)
        for node in nodes:
            client = running.enter_context(closing(node.client()))
            for region in ("first", "second", "third", "fourth"):
                eventually(lambda client=client, region=region: client.get(f"of:{region}") == region.encode())
