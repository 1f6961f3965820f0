"""Two regions whose nodes change their release, and the checks that apply at every stage."""

from __future__ import annotations

import json
import signal
import subprocess
import sys
from collections.abc import Callable, Iterator
from contextlib import closing, contextmanager
from functools import partial
from http.client import HTTPConnection
from pathlib import Path
from typing import Any

from everwrite.api.database import Database, open_database
from everwrite.server.common.settings.version import software_version
from tests.cluster.contention import contending
from tests.cluster.processes import HOST, Node, Region, add_witness, http_get
from tests.cluster.processes import everwrite as run_cli
from tests.cluster.quorum_load import Client, NotApplied, Unknown
from tests.compat.releases import PREVIOUS_RELEASE
from tests.compat.session_load import request
from tests.golden.make import SHOW
from tests.support import eventually

TIMEOUT_SECONDS = 180.0  # Only bounds a hang.
BUCKETS = ("--bucket=at-home:=@home", "--bucket=at-away:=@away")
CURRENT_RELEASE = ".".join(software_version().split(".")[:2])
UPGRADE_PATH = "one release at a time"


@contextmanager
def two_regions(folder: Path, python: str, home_nodes: int, away_nodes: int) -> Iterator[tuple[Region, Region]]:
    """The running regions `home` and `away`, founded under an interpreter."""
    home, away = regions = _regions(folder, home_nodes, away_nodes)
    with _running(python, regions):
        yield home, away


@contextmanager
def two_regions_and_witness(folder: Path, python: str) -> Iterator[tuple[Region, Region, Node]]:
    """As `two_regions`, with three nodes each and a witness."""
    home, away = regions = _regions(folder, 3, 3)
    witness = add_witness(folder, regions)
    with _running(python, regions, witness):
        yield home, away, witness


def _regions(folder: Path, home_nodes: int, away_nodes: int) -> list[Region]:
    home = Region(folder, home_nodes, *BUCKETS, name="home")
    return [home, Region(folder, away_nodes, *BUCKETS, name="away", beside=[home])]


@contextmanager
def _running(python: str, regions: list[Region], *others: Node) -> Iterator[None]:
    try:
        start_on(python, [*others, *(node for region in regions for node in region.nodes)])
        for region in regions:
            region.wait_whole()
        yield
    finally:
        for each in (*regions, *others):
            each.end()


def start_on(python: str, nodes: list[Node]) -> None:
    """Start nodes together under an interpreter, and wait for their `/readyz`, or a witness's `/livez`."""
    for node in nodes:
        node.python = python
        node.launch()
    for node in nodes:
        node.background.wait_ready([node.http_port], "/livez" if node.region == "witness" else "/readyz")


def stop(node: Node) -> None:
    """Stop a node as an operator would."""
    assert node.background.stop(signal.SIGTERM) == 0, node.background.output()


def tool(
    node: Node, command: str, python: str = sys.executable, *, check: bool = True
) -> subprocess.CompletedProcess[str]:
    """Run a command against a node, in the directory of its cluster."""
    words = [*command.split(), f"--node={HOST}:{node.http_port}"]
    return run_cli(*words, cwd=node.folder.parent, check=check, seconds=TIMEOUT_SECONDS, python=python)


def cluster_versions(nodes: list[Node]) -> set[tuple[str, bool]]:
    """The cluster versions that the nodes report, each with whether it is finalized."""
    reports = [json.loads(http_get(node.http_port, "/v1/upgrade")[1]) for node in nodes]
    return {(each["cluster_version"], each["finalized"]) for each in reports}


def finalize(nodes: list[Node]) -> None:
    """Finalize an upgrade, which must still be reversible."""
    assert cluster_versions(nodes) == {(PREVIOUS_RELEASE, False)}
    tool(nodes[0], "upgrade finalize")
    eventually(lambda: cluster_versions(nodes) == {(CURRENT_RELEASE, True)}, what="every node is finalized")


def check_replication(nodes: list[Node], stage: str) -> None:
    """Check that a write at each node reaches every replica without a quorum read or a session token."""
    keys = [f"marker:{stage}:{node.name}".encode() for node in nodes]
    with closing(Client()) as client:

        def answers(node: Node, command: tuple[Any, ...], expected: Any) -> bool:
            try:
                return request(client, node, ("EW.CONSISTENCY", "ONE"), command)[1] == expected
            except NotApplied, Unknown:
                return False

        steps = [(node, ("SET", key, key), b"OK") for node, key in zip(nodes, keys, strict=True)]
        steps += [(node, ("MGET", *keys), keys) for node in nodes]
        for node, command, expected in steps:
            what = f"{node.name} answers {command} with {expected}"
            eventually(partial(answers, node, command, expected), seconds=TIMEOUT_SECONDS, what=what)


def check_http(nodes: list[Node], stage: str) -> None:
    """Check `PUT ?type=` and `why` at each node for a key of each home."""

    def answer(node: Node, method: str, path: str, body: bytes | None = None) -> tuple[int, bytes]:
        with closing(HTTPConnection(HOST, node.http_port, timeout=TIMEOUT_SECONDS)) as connection:
            connection.request(method, path, body)
            response = connection.getresponse()
            return response.status, response.read()

    def check(node: Node, home: str) -> None:
        path, content = f"/v1/keys/at-{home}:{stage.replace(' ', '-')}:{node.name}", b'[[{"text": "m"}, {"text": ""}]]'
        eventually(lambda: answer(node, "PUT", f"{path}?type=set", content)[0] == 204, what=f"PUT {path}?type=set")
        eventually(lambda: json.loads(answer(node, "GET", f"{path}/why")[1]).get("type") == "set", what=f"{path}/why")

    for node in nodes:
        for home in ("home", "away"):
            check(node, home)


def check_linearizable(region: Region, seed: int) -> None:
    """Check the histories of keys for which clients contend at all nodes of a region."""
    region.wait_leaders()
    with contending(region, seed) as contention:
        eventually(lambda: all(contention.answered[node] >= 200 for node in region.nodes), seconds=TIMEOUT_SECONDS)
    problems = contention.errors + contention.violations()
    assert not problems, "\n".join(problems[:20])
    # The next stage uses the same keys, and its history starts with none.
    with region.nodes[0].client() as client:
        client.delete(*contention.calls)


def stop_and_compare(regions: list[Region], *checks: Callable[[str, Database], None]) -> int:
    """Check that all stores are intact and equal, and pass each to `checks`. Returns the number of keys."""
    nodes = [node for region in regions for node in region.nodes]
    check_replication(nodes, "end")
    eventually(lambda: all(map(Region.quiet, regions)), seconds=TIMEOUT_SECONDS, what="replication lag is zero")
    stores = {name: path for region in regions for name, path in region.stop().items()}
    contents = {}
    for name, path in stores.items():
        with open_database(path) as db:
            report = db.verify()
            assert report.ok, f"{name}: {report}"
            for check in checks:
                check(name, db)
            contents[name] = {key: SHOW[kind](db, key) for key, kind in db._keys(b"")}
    first = contents[nodes[0].name]
    for name, values in contents.items():
        different = [key for key in first | values if first.get(key) != values.get(key)]
        assert not different, f"{name} diverges from {nodes[0].name}: {different[:10]}"
    for node in nodes:
        assert "Traceback" not in node.background.output(), f"{node.name} has logged a traceback"
    return len(first)
