"""A stopped cluster of any release starts on the current code; a running one of an older release is refused."""

from __future__ import annotations

import shutil
import sys
from pathlib import Path
from typing import Any

import pytest

from tests.cluster.processes import Node
from tests.compat import clusters
from tests.compat.clusters import UPGRADE_PATH, check_replication, cluster_versions, start_on, stop, two_regions
from tests.compat.feature_checks import FeatureChecks
from tests.compat.ownership_checks import OwnershipChecks
from tests.compat.releases import OLDER_RELEASES, PREVIOUS_RELEASE, RELEASES, build_release
from tests.golden.make_release import read_keys, write_keys
from tests.golden.transcripts import await_transcript, write_runs
from tests.golden.upgraded import default_hash
from tests.support import eventually
from tests.support.sampling import FIRST_SEED

pytestmark = [pytest.mark.soak, pytest.mark.xdist_group("cluster")]


def written_at(node: Node, prefix: str) -> dict[str, Any]:
    with node.client() as client:
        return write_keys(client, prefix)


def check_keys(nodes: list[Node], replies: dict[str, Any]) -> None:
    for node in nodes:
        with node.client(decode_responses=True) as client:
            assert read_keys(client, list(replies)) == replies, node.name


@pytest.mark.parametrize("release", RELEASES)
def test_a_stopped_cluster_starts_with_all_data(release: str, tmp_path: Path) -> None:
    old = str(build_release(release))
    with two_regions(tmp_path, old, 3, 1) as (home, away):
        first, crashing, lagging, remote = nodes = home.nodes + away.nodes
        replies = written_at(first, "replicated")
        check_replication(nodes, "released")
        features = FeatureChecks(nodes)
        ownership = None if release in ("0.1", "0.2") else OwnershipChecks(home, away)
        if release != "0.1":
            features.check_stage()
        if ownership:
            ownership.check_stage()

        # Each region ends with writes that the other lacks, and one replica lacks those of its own region.
        stop(remote)
        stop(lagging)
        check_replication([first, crashing], "two replicas")
        replies |= written_at(first, "only-home")
        crashing.end()
        stop(first)
        remote_replies = written_at(remote.start(), "only-away")
        stop(remote)

        start_on(sys.executable, nodes)
        check_keys(home.nodes, replies)
        check_replication(nodes, "started")
        check_keys(nodes, replies | remote_replies)
        clusters.check_http(nodes, "started")
        clusters.check_linearizable(home, FIRST_SEED)
        features.check_stage()
        clusters.finalize(nodes)
        if ownership:
            ownership.check_stage()
            ownership.hand_back()
        clusters.stop_and_compare([home, away])


@pytest.mark.parametrize(("founded", "expected"), [("0.4", "everwrite"), ("0.5", "redis")])
def test_a_stopped_cluster_rolls_back_and_keeps_its_hash(founded: str, expected: str, tmp_path: Path) -> None:
    def restart_on(python: str, stage: str) -> None:
        for node in nodes:
            stop(node)
            start_on(python, [node])
            check_replication(nodes, f"{stage} {node.name}")
            replies.update(written_at(node, f"{stage}-{node.name}"))
        check_replication(nodes, stage)
        check_keys(nodes, replies)
        assert {default_hash(node) for node in nodes} == {expected}

    old, replies = str(build_release(PREVIOUS_RELEASE)), dict[str, Any]()
    with two_regions(tmp_path, str(build_release(founded)), 1, 1) as (home, away):
        nodes = home.nodes + away.nodes
        home.stop()
        away.stop()
        start_on(sys.executable, nodes)
        check_replication(nodes, "started")
        restart_on(old, "rolled-back")
        restart_on(sys.executable, "again")
        clusters.finalize(nodes)
        restart_on(sys.executable, "finalized")

        stop(nodes[1])
        shutil.rmtree(nodes[1].folder / "data")
        nodes[1].start()
        check_replication(nodes, "emptied")
        assert default_hash(nodes[1]) == expected


@pytest.mark.parametrize("release", OLDER_RELEASES)
@pytest.mark.parametrize("index", [2, 3], ids=["one of three", "alone in its region"])
def test_a_node_that_skips_a_release_is_refused_until_all_stop(release: str, index: int, tmp_path: Path) -> None:
    with two_regions(tmp_path, str(build_release(release)), 3, 1) as (home, away):
        nodes = home.nodes + away.nodes
        mistaken = nodes[index]
        replies = written_at(mistaken, "before")
        check_replication(nodes, "released")
        stop(mistaken)
        mistaken.python = sys.executable
        mistaken.start()
        eventually(lambda: UPGRADE_PATH in mistaken.background.output(), what="the log has the upgrade path")
        check_replication([node for node in nodes if node is not mistaken], "refused")
        replies |= written_at(nodes[0], "meanwhile")
        assert not any(peer["connected"] for peer in (home.statuses() + away.statuses())[index]["peers"])
        home.stop()
        away.stop()

        start_on(sys.executable, nodes)
        check_replication(nodes, "started")
        check_keys(nodes, replies)
        assert not (mistaken.folder / "data" / "damaged").exists()
        clusters.stop_and_compare([home, away])


def test_a_node_that_skips_a_finalization_is_refused_and_can_go_back(tmp_path: Path) -> None:
    old = str(build_release(PREVIOUS_RELEASE))
    with two_regions(tmp_path, str(build_release(OLDER_RELEASES[-1])), 1, 1) as (home, away):
        peer, mistaken = nodes = home.nodes + away.nodes
        check_replication(nodes, "founded")
        for node in nodes:
            stop(node)
            start_on(old, [node])
        stop(mistaken)
        mistaken.python = sys.executable
        mistaken.start()
        eventually(lambda: "upgrade finalize" in mistaken.background.output(), what="the log names the missing step")
        replies, transcript = written_at(mistaken, "refused"), write_runs(mistaken, "refused")
        assert not any(each["connected"] for each in away.statuses()[0]["peers"])
        assert cluster_versions([peer]) == {(OLDER_RELEASES[-1], False)}
        stop(mistaken)

        start_on(old, [mistaken])
        check_replication(nodes, "returned")
        clusters.tool(peer, "upgrade finalize", old)
        stop(mistaken)
        start_on(sys.executable, [mistaken])
        check_replication(nodes, "upgraded")
        check_keys(nodes, replies)
        await_transcript(peer, transcript)
