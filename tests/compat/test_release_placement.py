"""Stores and regions keep the placement of the release that made them. The first run builds those releases."""

from __future__ import annotations

import ast
import json
import shutil
import subprocess
import sys
from pathlib import Path
from typing import Any

import pytest

from everwrite.api.database import open_database
from everwrite.crdt.placement import PlacementRule
from everwrite.reconcile import Initiator, Responder
from everwrite.replica.sharding.placement_switch import set_placement
from tests.cluster.processes import Region, http_get
from tests.cluster.processes import everwrite as run_cli
from tests.cluster.stopped import check_stopped
from tests.compat.clusters import start_on
from tests.compat.releases import FIRST_RELEASE, PREVIOUS_RELEASE, build_release
from tests.support import eventually

pytestmark = [pytest.mark.soak, pytest.mark.xdist_group("cluster")]

# Evaluates one expression a line on a store of the release.
SERVANT = """
import sys, everwrite
from everwrite.reconcile import Initiator, Responder
with everwrite.open(sys.argv[1], "os") as db:
    for line in sys.stdin:
        print(repr(eval(line)), flush=True)
"""


@pytest.fixture(scope="module")
def release() -> str:
    return str(build_release(FIRST_RELEASE))


@pytest.mark.parametrize("rule", [PlacementRule(), PlacementRule(8, [b"new"])], ids=lambda rule: rule.name)
def test_embedded_stores_sync_with_the_previous_release(tmp_path: Path, rule: PlacementRule) -> None:
    command = [str(build_release(PREVIOUS_RELEASE)), "-I", "-c", SERVANT, str(tmp_path / "old")]
    with (
        subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True) as process,
        open_database(tmp_path / "new", "os") as db,
    ):
        set_placement(db, rule)

        def old(expression: str) -> Any:
            assert process.stdin is not None
            assert process.stdout is not None
            print(expression, file=process.stdin, flush=True)
            return ast.literal_eval(process.stdout.readline())

        def diverge(name: bytes) -> None:
            db.update({b"new {%d} %s" % (n % 7, name + b"%d" % n): b"value" for n in range(300)})
            old(f"db.update({ {b'old {%d} %s' % (n % 7, name + b'%d' % n): b'value' for n in range(300)} })")
            assert old("db.digest()") != db.digest()

        diverge(b"log")
        for batch in db.changes(old("dict(db.applied)")):
            old(f"db.apply({batch!r}) and None")
        for batch in old(f"list(db.changes({dict(db.applied)}))"):
            db.apply(batch)
        assert old("db.digest()") == db.digest()

        for thorough in (False, True):
            diverge(b"new asks %d " % thorough)
            old("bool(answering := Responder(db))")
            asking = Initiator(db, thorough=thorough)
            message: bytes | None = asking.start()
            while message is not None:
                message = asking.receive(old(f"answering.receive({message!r})"))
            assert (asking.result.keys, old("db.digest()")) == (600, db.digest())

            diverge(b"old asks %d " % thorough)
            answering = Responder(db)
            message = old(f"(asking := Initiator(db, thorough={thorough})).start()")
            while message is not None:
                message = old(f"asking.receive({answering.receive(message)!r})")
            assert old("asking.result.keys, db.digest()") == (600, db.digest())


def test_the_release_refuses_a_store_with_hash_tags(release: str, tmp_path: Path) -> None:
    command = [release, "-I", "-c", SERVANT, str(tmp_path)]
    for rule, refused in ((PlacementRule(8), True), (PlacementRule(), False)):
        with open_database(tmp_path, pack_bytes=0) as db:
            set_placement(db, rule)
            db[b"{tag}key"] = b"value"
        outcome = subprocess.run(command, input="db.verify().ok\n", capture_output=True, text=True, check=False)
        assert "identity of format version 2" in outcome.stderr if refused else outcome.stdout == "True\n"


def test_new_nodes_adopt_the_rule_of_the_release_until_all_are_migrated(release: str, tmp_path: Path) -> None:
    region = Region(tmp_path, 4, "--request-timeout-ms=30000")
    kept, emptied, *_ = region.nodes
    pairs = {f"{{tag}}{n}": b"%d" % n for n in range(100)}
    try:
        start_on(release, region.nodes)
        region.wait_whole()
        shutil.rmtree(region.stop()[emptied.name])
        start_on(sys.executable, region.nodes)
        assert json.loads(http_get(emptied.http_port, "/v1/ring")[1])["placement"]["rule"] == "whole-key"
        with kept.client() as one, emptied.client() as other:
            for number, (key, value) in enumerate(pairs.items()):
                (one, other)[number % 2].set(key, value)
            assert one.mget(list(pairs)) == other.mget(list(pairs)) == list(pairs.values())
        eventually(region.quiet)
        folders = region.stop()
        run_cli("ring", "migrate", "--exchange=exchange", *map(str, folders.values()), cwd=tmp_path)
        assert len(check_stopped({"local": folders})) == len(pairs)
        region.start()
        with emptied.client() as client:
            assert client.mget(list(pairs)) == list(pairs.values())
    finally:
        region.end()


def test_an_existing_region_of_six_keeps_its_first_ring(tmp_path: Path) -> None:
    region = Region(tmp_path, 6, "--partitions=16", "--request-timeout-ms=30000")
    upgraded, replaced, *_ = region.nodes
    pairs = {f"key:{n}": b"%d" % n for n in range(100)}
    try:
        for node in region.nodes:
            node.python = str(build_release("0.2"))
        region.start()
        with upgraded.client() as client:
            client.mset(pairs)
        eventually(region.quiet)
        before = [node["partitions"] for node in region.leadership()[0]["nodes"]]
        shutil.rmtree(region.stop()[replaced.name])
        start_on(sys.executable, region.nodes)
        for node in (replaced, upgraded):
            with node.client() as client:
                assert client.mget(list(pairs)) == list(pairs.values())
        region.wait_connected()
        for ring in region.leadership():
            assert (ring["epoch"], [node["partitions"] for node in ring["nodes"]]) == (1, before)
            assert not any("group" in node for node in ring["nodes"])
    finally:
        region.end()
