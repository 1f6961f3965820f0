"""The current code reads the node directories, backups, batches and session tokens of every release."""

from __future__ import annotations

import json
import zipfile
from collections import Counter
from itertools import cycle
from pathlib import Path
from typing import Any

import pytest

import everwrite
from everwrite.crdt.tokens import decode_token
from tests.golden.make import FOLDER, NOW_MS, show
from tests.golden.make_release import REPLICAS, TOKEN_KEY, golden_region, read_keys, ring_summary

ARCHIVES = sorted(FOLDER.glob("release-*.zip"))


@pytest.fixture(params=ARCHIVES, ids=lambda path: path.stem)
def expected(request: pytest.FixtureRequest, tmp_path: Path) -> dict[str, Any]:
    """Extract an archive into `tmp_path` and return its expected contents."""
    with zipfile.ZipFile(request.param) as archive:
        archive.extractall(tmp_path)
        return json.loads(archive.read("expected.json"))


def test_an_archive_exists() -> None:
    assert ARCHIVES


def test_node_directories_open_with_all_data(expected: dict[str, Any], tmp_path: Path) -> None:
    replicas: Counter[str] = Counter()
    for name, contents in expected["nodes"].items():
        with everwrite.open(tmp_path / "region" / name / "data") as db:
            assert show(db) == contents
            assert db.verify().ok
        replicas.update(list(contents["keys"]))
    live = [command.split()[1] for command, reply in expected["replies"].items() if reply is not None]
    assert replicas == dict.fromkeys(live, REPLICAS)


def test_backup_is_restored(expected: dict[str, Any], tmp_path: Path) -> None:
    everwrite.restore(tmp_path / "backup", tmp_path / "restored")
    with everwrite.open(tmp_path / "restored", now_ms=NOW_MS + 1000) as db:
        assert show(db) == expected["backup"]
        assert db.verify().ok


def test_batches_are_applied(expected: dict[str, Any], tmp_path: Path) -> None:
    with everwrite.open(tmp_path / "receiver", now_ms=NOW_MS + 1000) as db:
        for path in sorted((tmp_path / "batches").iterdir()):
            db.apply(path.read_bytes())
        assert show(db)["keys"] == expected["batches"]


@pytest.mark.parametrize("version", ["1", "2"])
def test_tokens_are_decoded(expected: dict[str, Any], version: str) -> None:
    key = TOKEN_KEY if version == "2" else None
    assert decode_token(expected["tokens"][version].encode(), [key]) == dict(expected["token_positions"])


@pytest.mark.xdist_group("cluster")
def test_nodes_start_and_serve_every_key(expected: dict[str, Any], tmp_path: Path) -> None:
    region = golden_region(tmp_path)
    for node in region.nodes:
        (tmp_path / "region" / node.name / "data").rename(node.folder / "data")
        node.options.append("--request-timeout-ms=30000")
    replies = expected["replies"]
    try:
        region.start()
        for node, token in zip(region.nodes, cycle(["NONE", *expected["tokens"].values()])):
            assert ring_summary(node) == expected["ring"]
            with node.client(single_connection_client=True, decode_responses=True) as client:
                client.execute_command("EW.TOKEN", token)
                assert read_keys(client, list(replies)) == replies
        for count, node in enumerate(region.nodes, int(replies["GET table:0:counter"]) + 1):
            with node.client() as client:
                client.incr("table:0:counter")
                assert int(client.get("table:0:counter")) == count
    finally:
        region.end()
