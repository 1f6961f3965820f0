"""The Python client and the command-line tools of the previous release work against a finalized cluster."""

from __future__ import annotations

import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.cluster.processes import HOST, Node, everwrite
from tests.compat.clusters import CURRENT_RELEASE, TIMEOUT_SECONDS, cluster_versions, tool, two_regions
from tests.compat.releases import PREVIOUS_RELEASE, build_release
from tests.golden.transcripts import send, write
from tests.support import eventually

pytestmark = [pytest.mark.soak, pytest.mark.xdist_group("cluster")]

# Each command, and a part of its output.
COMMANDS = {
    "region converged": "",
    "ring show": "home-0",
    "repair": "away-0",
    "why tool": "string",
    "conflicts list": "",
    "config set buckets.tool:.policy=siblings": "",
    "config get": "tool:",
    "ownership": "tool:",
    "home move moved-tool: away": "",
    "ownership --exact": "moved-tool:",
}


@pytest.fixture(scope="module")
def nodes(tmp_path_factory: pytest.TempPathFactory) -> Iterator[list[Node]]:
    with two_regions(tmp_path_factory.mktemp("cluster"), sys.executable, 1, 1) as (home, away):
        nodes = home.nodes + away.nodes
        eventually(lambda: cluster_versions(nodes) == {(CURRENT_RELEASE, True)}, what="a new cluster is finalized")
        yield nodes


def test_python_client(nodes: list[Node]) -> None:
    program, key = Path(__file__).with_name("released_client.py"), "client"
    addresses = [f"{HOST}:{node.redis_port}" for node in nodes]
    python = build_release(PREVIOUS_RELEASE)
    subprocess.run([python, "-I", program, key, *addresses], check=True, timeout=TIMEOUT_SECONDS)
    assert send(nodes[0], f"GET {key}") == ["done"]


def test_operator_commands(nodes: list[Node]) -> None:
    python = str(build_release(PREVIOUS_RELEASE))
    write(nodes[0], "SET tool value")
    for command, part in COMMANDS.items():
        assert part in tool(nodes[0], command, python).stdout, command


def test_status_export_and_import(nodes: list[Node], tmp_path: Path) -> None:
    python, url = str(build_release(PREVIOUS_RELEASE)), f"redis://{HOST}:{nodes[0].redis_port}"
    assert "away-0" in tool(nodes[0], "status --wait=60s", python).stdout
    write(nodes[0], "HSET exported field value")
    everwrite("export", "dump.rdb", f"--from={url}", cwd=tmp_path, python=python)
    write(nodes[0], "DEL exported")
    everwrite("import", "dump.rdb", f"--to={url}", cwd=tmp_path, python=python)
    assert send(nodes[0], "HGET exported field") == ["value"]
