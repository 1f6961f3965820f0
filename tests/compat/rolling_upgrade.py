"""A rolling upgrade, its rollback and its finalization under load: `python -m tests.compat.rolling_upgrade`.

Two regions of three and their witness go from the previous release to the current code, back, and forward again, one
node at a time. Clients run transactions, sessions and quorum requests throughout. At each checked stage all features
must work between all nodes. At the end, every node must hold every acknowledged write once, and all stores must be
equal.
"""

from __future__ import annotations

import argparse
import json
import shutil
import sys
import tempfile
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager
from functools import partial
from itertools import permutations
from pathlib import Path
from typing import Any

from everwrite.api.database import open_database
from everwrite.server.common.settings.version import software_version
from tests.cluster.processes import Node, Region, http_get
from tests.cluster.processes import everwrite as run_cli
from tests.cluster.quorum_history import violations
from tests.cluster.quorum_load import Load, check_end
from tests.compat.clusters import (
    TIMEOUT_SECONDS,
    check_http,
    check_linearizable,
    check_replication,
    cluster_versions,
    finalize,
    start_on,
    stop,
    stop_and_compare,
    tool,
    two_regions_and_witness,
)
from tests.compat.feature_checks import FeatureChecks
from tests.compat.ownership_checks import OwnershipChecks
from tests.compat.releases import PREVIOUS_RELEASE, build_release, package_path
from tests.compat.session_load import FeatureSessionLoad
from tests.compat.transaction_load import TransactionLoad
from tests.golden.make_release import read_files
from tests.golden.ownership import operate
from tests.golden.transcripts import await_transcript, mismatches, send, write_merge_rules, write_runs, write_types
from tests.golden.witnessed import document, witness_votes
from tests.support import eventually
from tests.support.sampling import FIRST_SEED

# Its home fails over automatically, so it needs a lease from the other region or from the witness.
LEASED = "leased:"


class Upgrade:
    """The cluster and its clients. `old` is the interpreter of the previous release."""

    def __init__(self, home: Region, away: Region, old: str, writes: int, seed: int) -> None:
        self.home, self.away, self.nodes = home, away, home.nodes + away.nodes
        self.old = old
        self._writes, self._seed = writes, seed
        self._features, self.ownership = FeatureChecks(self.nodes), OwnershipChecks(home, away)
        self._quorums, self._session = Load(home, 2, seed), FeatureSessionLoad(self.nodes, seed)
        # Each region writes keys of its own, and keys whose home is the other one.
        writers = (home, ""), (away, ""), (home, "at-away:"), (away, "at-home:")
        self.transactions = [TransactionLoad(region, seed, prefix) for region, prefix in writers]
        self.clients = [self._session, *self.transactions]
        self._running: list[Any] = []

    @contextmanager
    def under_load(self) -> Iterator[None]:
        """Run all clients during the block, and check their histories."""
        with ThreadPoolExecutor(len(self.clients)) as pool, ExitStack() as cleanup:
            for client in self.clients:
                cleanup.callback(client.stopping.set)
                self._running.append(pool.submit(client.run))
            self._quorums.start()
            cleanup.callback(self._quorums.stop)
            yield
        self._raise_client_errors()
        check_end(self.home, self._quorums)
        problems = self._quorums.errors + violations(self._quorums.history)
        assert not problems, "\n".join(problems[:20])

    def _raise_client_errors(self) -> None:
        for client in self._running:
            if client.done():
                client.result()

    def restart_on(self, python: str, nodes: list[Node]) -> None:
        """Restart the nodes one at a time. `/readyz` alone says that the next one may stop."""
        for node in nodes:
            stop(node)
            start_on(python, [node])

    def check_stage(self, stage: str) -> None:
        """Check every feature, and that all clients make progress."""
        start = len(self._session.verified)
        goals = {load: len(load.acknowledged) + self._writes for load in self.clients}
        self.home.wait_whole()
        self.away.wait_whole()
        check_replication(self.nodes, stage)
        check_http(self.nodes, stage)
        check_linearizable(self.home, self._seed)
        self._features.check_stage()
        self.ownership.check_stage()
        self._check_witness(stage)
        self._check_releases()

        def clients_have_advanced() -> bool:
            self._raise_client_errors()
            all_pairs = set(self._session.verified[start:]) == set(permutations(self.nodes, 2))
            return all_pairs and all(len(load.acknowledged) >= goal for load, goal in goals.items())

        eventually(clients_have_advanced, seconds=TIMEOUT_SECONDS + self._writes)
        print(f"{stage}: {'; '.join(map(str, self.transactions))}", flush=True)

    def _check_witness(self, stage: str) -> None:
        for node in self.nodes:
            eventually(partial(witness_votes, node), seconds=TIMEOUT_SECONDS, what=f"{node.name} sees the witness vote")
            await_transcript(node, [[f"SET {LEASED}{node.name} '{stage}'", "OK"]])

    def _check_releases(self) -> None:
        versions = {self.old: f"{PREVIOUS_RELEASE}.0", sys.executable: software_version()}
        expected = {node.name: versions[node.python] for node in self.nodes}

        def shown() -> dict[str, str]:
            status = json.loads(http_get(self.nodes[0].http_port, "/v1/cluster")[1])
            return {node["node"]: node["version"] for node in status["nodes"]}

        eventually(lambda: shown() == expected, what=f"the status shows {expected}")


def check_finalizing_is_refused(asked: Node, because_of: Node) -> None:
    """Check that the command names a node that is down or not upgraded, and changes nothing."""
    outcome = tool(asked, "upgrade finalize", check=False)
    assert outcome.returncode, outcome
    assert because_of.name in outcome.stdout + outcome.stderr, outcome
    assert cluster_versions([asked]) == {(PREVIOUS_RELEASE, False)}


def check_the_witness_decides(home: Region, away: Region) -> None:
    """Check that the home of `LEASED` fails over with the witness's vote, and keeps its keys."""
    survivor = away.nodes[0]
    await_transcript(home.nodes[0], [[f"SET {LEASED}kept yes", "OK"]])
    await_transcript(survivor, [[f"GET {LEASED}kept", "yes"]])
    eventually(lambda: "failover" not in document(survivor, "/v1/cluster")["failing_checks"], seconds=TIMEOUT_SECONDS)
    for node in home.nodes:
        node.end()
    eventually(lambda: send(survivor, f"APPEND {LEASED}kept ''") == [3], seconds=TIMEOUT_SECONDS, what="a failover")
    start_on(sys.executable, home.nodes)


def check_backups_restore_on(old: str, node: Node) -> None:
    """Check that the previous release restores an online and an offline backup of the current code."""
    folder = node.folder.parent
    transcript = write_types(node, "backup") + write_merge_rules(node, "backup") + write_runs(node, "backup")
    tool(node, "backup online")
    (folder / "target").mkdir()
    target = Node(folder / "target", f"--region={node.region}")
    try:
        start_on(old, [target])
        tool(target, "restore online --no-config", old)
        assert mismatches(target, transcript) == []
    finally:
        target.end()
    stop(node)
    run_cli("backup", str(node.folder / "data"), "offline", cwd=folder)
    start_on(node.python, [node])
    run_cli("restore", "offline", "restored", cwd=folder, python=old)
    checked = [
        json.loads(run_cli("doctor", name, "--output=json", cwd=folder, python=python).stdout)["keys"]
        for name, python in (("offline", sys.executable), ("restored", old))
    ]
    assert checked[0] == checked[1] > 0, checked


def check_no_way_back(old: str, node: Node, peer: Node) -> None:
    """Check that the previous release neither opens a finalized directory nor joins with an empty one."""
    data = node.folder / "data"
    stop(node)
    before, node.python = read_files(data, "**/*"), old
    node.launch()
    assert node.background.process.wait(TIMEOUT_SECONDS), "the previous release has exited without an error"
    after = read_files(data, "**/*")
    changed = sorted(name for name in before | after if before.get(name) != after.get(name))
    assert not changed, f"the previous release has changed {changed}"

    kept, logged = data.rename(node.folder / "kept"), len(peer.background.output())
    node.launch()
    refusal = f"{node.name} runs release {PREVIOUS_RELEASE}"
    eventually(lambda: refusal in peer.background.output()[logged:], seconds=TIMEOUT_SECONDS)
    node.end()
    with open_database(data) as db:
        assert db.key_count() == 0, "a refused node has received keys"
    shutil.rmtree(data)
    kept.rename(data)
    start_on(sys.executable, [node])


def run(folder: Path, old: str, writes: int, seed: int) -> None:
    """Run the upgrade in `folder`. Raises AssertionError if a guarantee is violated."""
    with two_regions_and_witness(folder, old) as (home, away, witness):
        eventually(lambda: witness_votes(home.nodes[0]), seconds=TIMEOUT_SECONDS, what="the witness votes")
        operate(home.nodes[0], f"home move {LEASED} home --failover automatic")
        upgrade = Upgrade(home, away, old, writes, seed)
        new, nodes = sys.executable, upgrade.nodes
        with upgrade.under_load():
            upgrade.check_stage("previous release")
            upgrade.restart_on(new, home.nodes)
            upgrade.check_stage("one region upgraded")
            check_finalizing_is_refused(nodes[0], nodes[-1])
            upgrade.restart_on(new, [witness, *away.nodes])
            upgrade.check_stage("all upgraded")
            check_backups_restore_on(old, nodes[0])

            # The old nodes are a minority in one region, and a majority in the other.
            upgrade.restart_on(old, nodes[1::2])
            upgrade.check_stage("both regions mixed")
            upgrade.restart_on(old, [*nodes[::2], witness])
            upgrade.check_stage("rolled back")

            upgrade.restart_on(new, [witness, *nodes])
            stop(nodes[-1])
            check_finalizing_is_refused(nodes[0], nodes[-1])
            start_on(new, nodes[-1:])
            finalize(nodes)
            tool(nodes[-1], "upgrade finalize")  # it is idempotent
            upgrade.check_stage("finalized")
        upgrade.ownership.hand_back()
        check_the_witness_decides(home, away)
        check_no_way_back(old, nodes[-1], nodes[-2])
        keys = stop_and_compare([home, away], *(client.check_store for client in upgrade.clients))
    print(f"ok: {len(nodes)} nodes converged on {keys} keys; no transaction was lost, doubled or partial")


def main() -> None:
    """Run the upgrade; keep the logs and data directories if it fails."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--release-python", type=Path, help="an interpreter with the previous release; default: build")
    parser.add_argument("--writes", type=int, default=100, help="minimum number of writes per client and stage")
    parser.add_argument("--seed", type=int, default=FIRST_SEED, help="seed of the workloads")
    arguments = parser.parse_args()
    # Resolving symbolic links would leave the virtual environment.
    python = str((arguments.release_python or build_release(PREVIOUS_RELEASE)).absolute())
    old, new = package_path(python), package_path(sys.executable)
    if old == new:
        sys.exit(f"both interpreters import {new}: check PYTHONPATH")
    folder = Path(tempfile.mkdtemp(prefix="everwrite-upgrade-"))
    print(f"upgrading from {old} to {new}; logs and data, kept on failure: {folder}", flush=True)
    run(folder, python, arguments.writes, arguments.seed)
    shutil.rmtree(folder)


if __name__ == "__main__":
    main()
