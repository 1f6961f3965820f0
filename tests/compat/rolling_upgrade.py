"""Rolling upgrade from each release under client load: `python -m tests.compat.rolling_upgrade`.

A region of three nodes and a region of one start on the release. Each node in turn is stopped and restarted on the
current code with the same data directory. At every stage, writes and session tokens must pass between all pairs of
nodes. At the end, every node must hold every acknowledged write, and all stores must be equal.

From 0.1, leases must stay inactive until the region's last node is upgraded; from then on its histories must be
linearizable. From later releases they must be linearizable at every stage, and the load also has streams, field TTLs,
float increments, functions, transactions, databases, users, pub/sub, the change feed and online backups.
From 0.3 it also has JSON documents, a regional database that was taken over, and a sealed home.
"""

from __future__ import annotations

import argparse
import json
import random
import shutil
import signal
import subprocess
import sys
import tempfile
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing
from functools import partial
from http.client import HTTPConnection
from itertools import permutations
from pathlib import Path
from typing import Any

import redis

import everwrite
from everwrite.crdt.database_keys import database_prefix
from everwrite.server.common.settings.version import software_version
from tests.cluster.contention import contending
from tests.cluster.processes import HOST, Node, Region, environment, http_get
from tests.cluster.quorum_history import violations
from tests.cluster.quorum_load import NOT_APPLIED, Client, Load, NotApplied, Unknown, check_end
from tests.compat.feature_checks import FeatureChecks
from tests.compat.ownership_checks import OwnershipChecks
from tests.golden.make import SHOW, stream_entries
from tests.golden.transcripts import EXPIRES_AT_MS
from tests.support import eventually
from tests.support.sampling import FIRST_SEED

FIRST_RELEASE = "0.1"
RELEASES = {"0.1": "f15238b", "0.2": "81c85918", "0.3": "f52622d2"}
ROOT = Path(__file__).resolve().parents[2]
# The last one is what the first release answers to a session's command while it drains.
TRANSIENT_ERRORS = (*NOT_APPLIED, "WRITETIMEOUT", "BEHIND", "the node's memory for requests is used up")
TIMEOUT_SECONDS = 180.0  # Only bounds a hang.
BACKOFF_SECONDS = 0.01
BUCKETS = ("--bucket=at-home:=@home", "--bucket=at-away:=@away")


def build_release(release: str) -> Path:
    """Install a release from git history into a cached virtual environment. Returns its interpreter."""
    venv = ROOT / "build" / f"release-{release}-{sys.implementation.cache_tag}"
    python, complete = venv / "bin" / "python", venv / "complete"
    if complete.exists() and python.exists():
        return python
    with tempfile.TemporaryDirectory() as scratch:
        source = Path(scratch) / "release.tar"
        archive = ["git", "archive", "--prefix=release/", f"--output={source}", RELEASES[release]]
        if subprocess.run(archive, cwd=ROOT, check=False).returncode:
            sys.exit(f"cannot export release {release}: run `git fetch --unshallow`, or pass --release-python")
        print(f"building {release} in {venv}", flush=True)
        subprocess.run([sys.executable, "-m", "venv", "--clear", venv], check=True)
        subprocess.run([python, "-I", "-m", "pip", "install", "--quiet", f"{source}[kafka]"], check=True)
    complete.touch()
    return python


def package_path(python: str) -> str:
    """The package directory that a node imports under this interpreter."""
    code = f"print(__import__({everwrite.__name__!r}).__path__[0])"
    return subprocess.check_output([python, "-P", "-c", code], env=environment(), text=True).strip()


def request(client: Client, node: Node, *commands: tuple[Any, ...]) -> list[Any]:
    """The replies to a pipeline. Raises NotApplied if it was not sent, and Unknown after a transient failure."""
    replies = client.call(node, *commands)
    for reply in replies:
        if isinstance(reply, redis.BusyLoadingError) or str(reply).startswith(TRANSIENT_ERRORS):
            raise Unknown(str(reply))
        assert not isinstance(reply, Exception), f"{node.name}: {commands}: {reply}"
    return replies


class SessionLoad:
    """One client session that writes at one node and reads the write at another, in any region."""

    def __init__(self, nodes: list[Node], seed: int) -> None:
        self.acknowledged: list[bytes] = []
        self.indeterminate = 0
        self.verified: list[tuple[Node, Node]] = []  # writer and reader of each write that was read back
        self.stopping = threading.Event()
        self._nodes = nodes
        self._rng = random.Random(seed)
        self._token = b""

    def run(self) -> None:
        """Write and read until `stopping` is set."""
        with closing(Client()) as client:
            while not self.stopping.is_set():
                try:
                    self._step(client, *self._rng.sample(self._nodes, 2))
                except (NotApplied, Unknown):
                    self.stopping.wait(BACKOFF_SECONDS)

    def _step(self, client: Client, writer: Node, reader: Node) -> None:
        key = b"upgrade:%d" % (len(self.acknowledged) + self.indeterminate)
        try:
            self._write(client, writer, key)
        except Unknown:
            self.indeterminate += 1
            raise
        self.acknowledged.append(key)
        self._read(client, writer, reader, key)
        self.verified.append((writer, reader))

    def _write(self, client: Client, writer: Node, key: bytes) -> None:
        self._call(client, writer, ("SET", key, key), ("SADD", "upgrade:set", key), ("INCR", "upgrade:count"))

    def _read(self, client: Client, writer: Node, reader: Node, key: bytes) -> None:
        replies = self._call(client, reader, ("GET", key), ("SISMEMBER", "upgrade:set", key), ("GET", "upgrade:count"))
        assert replies[:2] == [key, 1], f"{reader.name} misses {key!r}, written at {writer.name}: {replies}"
        self._check_counter(reader.name, replies[2])

    def _call(self, client: Client, node: Node, *commands: tuple[Any, ...]) -> list[Any]:
        _, *replies, self._token = request(client, node, ("EW.TOKEN", self._token), *commands, ("EW.TOKEN",))
        return replies

    def _check_counter(self, name: str, value: bytes | float) -> None:
        least, most = len(self.acknowledged), len(self.acknowledged) + self.indeterminate
        assert least <= int(value) <= most, f"{name}: the counter is {value!r}, expected {least} to {most}"

    def check_store(self, name: str, db: everwrite.Database) -> None:
        """Check that a store holds every acknowledged write, and no increment twice."""
        members = set(db.set(b"upgrade:set"))
        lost = [key for key in self.acknowledged if db.get(key) != key or key not in members]
        assert not lost, f"{name} lost {len(lost)} acknowledged writes: {lost[:10]}"
        self._check_counter(name, db[b"upgrade:count"])


class FeatureSessionLoad(SessionLoad):
    """A session that also uses the types and commands that 0.2 added."""

    LIBRARY = (
        "#!lua name=upgrade\n"
        "redis.register_function('upgrade_add', function(keys, args) return redis.call('SADD', keys[1], args[1]) end)"
    )

    def __init__(self, nodes: list[Node], seed: int) -> None:
        super().__init__(nodes, seed)
        self._entry_id = b""

    def run(self) -> None:
        """Create the function and the consumer group, then write and read until `stopping` is set."""
        with closing(Client()) as client:
            for node in self._nodes:
                request(client, node, ("FUNCTION", "LOAD", "REPLACE", self.LIBRARY))
            self._call(client, self._nodes[0], ("XGROUP", "CREATE", "upgrade:stream", "group", "0", "MKSTREAM"))
        super().run()

    def _write(self, client: Client, writer: Node, key: bytes) -> None:
        super()._write(client, writer, key)
        self._entry_id, *_ = self._call(
            client,
            writer,
            ("XADD", "upgrade:stream", "*", "key", key),
            ("XREADGROUP", "GROUP", "group", writer.name, "STREAMS", "upgrade:stream", ">"),
            ("HSET", "upgrade:fields", key, key),
            ("HPEXPIREAT", "upgrade:fields", EXPIRES_AT_MS, "FIELDS", 1, key),
            ("INCRBYFLOAT", "upgrade:halves", 0.5),
            ("FCALL", "upgrade_add", 1, "upgrade:scripted", key),
            ("MULTI",),
            ("RPUSH", b"{%s}:from" % key, key),
            ("LMOVE", b"{%s}:from" % key, b"{%s}:to" % key, "LEFT", "LEFT"),
            ("EXEC",),
            ("SELECT", 1),
            ("SET", key, key.upper()),
            ("SELECT", 0),
        )

    def _read(self, client: Client, writer: Node, reader: Node, key: bytes) -> None:
        super()._read(client, writer, reader, key)
        reads = {
            ("XRANGE", "upgrade:stream", self._entry_id, self._entry_id): [[self._entry_id, [b"key", key]]],
            ("XACK", "upgrade:stream", "group", self._entry_id): 1,
            ("HPEXPIRETIME", "upgrade:fields", "FIELDS", 1, key): [EXPIRES_AT_MS],
            ("SISMEMBER", "upgrade:scripted", key): 1,
            ("LRANGE", b"{%s}:to" % key, 0, -1): [key],
            ("SELECT", 1): b"OK",
            ("GET", key): key.upper(),
            ("SELECT", 0): b"OK",
        }
        *replies, halves = self._call(client, reader, *reads, ("GET", "upgrade:halves"))
        assert replies == list(reads.values()), f"{reader.name} misses {key!r}, written at {writer.name}: {replies}"
        self._check_counter(reader.name, 2 * float(halves))

    def _call(self, client: Client, node: Node, *commands: tuple[Any, ...]) -> list[Any]:
        # A pipeline that failed halfway may have left the connection in database 1.
        return super()._call(client, node, ("SELECT", 0), *commands)[1:]

    def check_store(self, name: str, db: everwrite.Database) -> None:
        """Check that a store holds every acknowledged write, and no increment twice."""
        super().check_store(name, db)
        entries = {key.encode() for _, key in stream_entries(db, b"upgrade:stream").values()}
        held = entries & set(db.map(b"upgrade:fields")) & set(db.set(b"upgrade:scripted"))
        lost = [
            key
            for key in self.acknowledged
            if key not in held
            or list(db.sequence(b"{%s}:to" % key)) != [key]
            or db.get(database_prefix(1) + key) != key.upper()
        ]
        assert not lost, f"{name} lost {len(lost)} acknowledged writes: {lost[:10]}"
        self._check_counter(name, 2 * float(db[b"upgrade:halves"]))


def check_replication(nodes: list[Node], stage: str) -> None:
    """Check that a write at each node reaches every replica without a quorum read or a session token."""
    keys = [f"marker:{stage}:{node.name}".encode() for node in nodes]
    with closing(Client()) as client:

        def answers(node: Node, command: tuple[Any, ...], expected: Any) -> bool:
            try:
                return request(client, node, ("EW.CONSISTENCY", "ONE"), command)[1] == expected
            except (NotApplied, Unknown):
                return False

        steps = [(node, ("SET", key, key), b"OK") for node, key in zip(nodes, keys, strict=True)]
        steps += [(node, ("MGET", *keys), keys) for node in nodes]
        for node, command, expected in steps:
            what = f"{node.name} answers {command} with {expected}"
            eventually(partial(answers, node, command, expected), seconds=TIMEOUT_SECONDS, what=what)


def check_http(nodes: list[Node], stage: str) -> None:
    """Check `PUT ?type=` and `why`, which 0.1 has no commands for, at each node for a key of each home."""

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


def check_versions(nodes: list[Node], upgraded: int, release: str) -> None:
    """Check that the status names the release of each node, of which the first `upgraded` run this one."""
    expected = {node.name: software_version() if node in nodes[:upgraded] else release for node in nodes}

    def shown() -> dict[str, str]:
        status = json.loads(http_get(nodes[0].http_port, "/v1/cluster")[1])
        return {node["node"]: node["version"] for node in status["nodes"]}

    eventually(lambda: shown() == expected, what=f"the status shows {expected}")


def check_leases(region: Region, capable: list[Node], seed: int) -> None:
    """Check that a region has leaders if and only if all its nodes are `capable` of leases."""
    if not set(region.nodes) <= set(capable):
        for node in set(region.nodes) & set(capable):
            assert b"\neverwrite_leases_active 0" in http_get(node.http_port, "/metrics")[1], node.name
            assert "event=features" not in node.background.output(), f"{node.name} had leases beside an old node"
        return
    region.wait_leaders()
    with contending(region, seed) as contention:
        eventually(lambda: all(contention.answered[node] >= 200 for node in region.nodes), seconds=TIMEOUT_SECONDS)
    problems = contention.errors + contention.violations()
    assert not problems, "\n".join(problems[:20])
    # The next stage uses the same keys, and its history starts with none.
    with region.nodes[0].client() as client:
        client.delete(*contention.calls)


def upgrade_under_load(
    home: Region,
    away: Region,
    load: Load,
    session: SessionLoad,
    features: FeatureChecks | None,
    release: str,
    writes: int,
    seed: int,
) -> None:
    """Replace the nodes one at a time while both workloads run. `features` is None for the first release."""
    nodes = home.nodes + away.nodes
    ownership = None if release in ("0.1", "0.2") else OwnershipChecks(home, away)
    with ThreadPoolExecutor(1) as pool, ExitStack() as cleanup:
        cleanup.callback(session.stopping.set)
        running = pool.submit(session.run)
        load.start()
        cleanup.callback(load.stop)

        def check_stage(stage: str) -> None:
            home.wait_whole()
            away.wait_whole()
            check_replication(nodes, stage)
            check_http(nodes, stage)
            if features:
                check_leases(home, nodes, seed)
                features.check_stage()
            if ownership:
                ownership.check_stage()
            start = len(session.verified)

            def all_pairs_verified() -> bool:
                if running.done():
                    running.result()
                pairs = session.verified[start:]
                return len(pairs) >= writes and set(pairs) == set(permutations(nodes, 2))

            eventually(all_pairs_verified, seconds=TIMEOUT_SECONDS + writes)
            print(f"{stage}: {len(session.acknowledged)} session writes acknowledged", flush=True)

        check_stage("release")
        # One region after the other, so that at one stage every cross-region link joins different versions.
        for number, node in enumerate(nodes, 1):
            assert node.background.stop(signal.SIGTERM) == 0, node.background.output()
            node.python = sys.executable
            node.start()
            check_stage(f"upgraded {node.name}")
            check_versions(nodes, number, release)
            if node in home.nodes and not features:
                check_leases(home, nodes[:number], seed)
    running.result()
    if ownership:
        ownership.hand_back()


def run(folder: Path, release: str, release_python: str, writes: int, seed: int) -> None:
    """Run the upgrade in `folder`. Raises AssertionError if a guarantee is violated."""
    home = Region(folder, 3, *BUCKETS, name="home")
    away = Region(folder, 1, *BUCKETS, name="away", beside=[home])
    nodes = home.nodes + away.nodes
    features = None if release == FIRST_RELEASE else FeatureChecks(nodes, folder)
    load, session = Load(home, 2, seed), (FeatureSessionLoad if features else SessionLoad)(nodes, seed)
    with ExitStack() as cleanup:
        for node in nodes:
            cleanup.callback(node.end)
            node.python = release_python
            node.launch()
        for node in nodes:
            node.wait_ready()
        if features:
            home.wait_leaders()
        upgrade_under_load(home, away, load, session, features, release, writes, seed)
        check_end(home, load)
        problems = load.errors + violations(load.history)
        assert not problems, "\n".join(problems[:20])
        check_replication(nodes, "end")
        eventually(lambda: home.quiet() and away.quiet(), seconds=TIMEOUT_SECONDS, what="replication lag is zero")
        stores = home.stop() | away.stop()
    contents = {}
    for name, path in stores.items():
        with everwrite.open(path) as db:
            report = db.verify()
            assert report.ok, f"{name}: {report}"
            session.check_store(name, db)
            contents[name] = {key: SHOW[kind](db, key) for key, kind in db._keys(b"")}
    first = contents[nodes[0].name]
    for name, values in contents.items():
        different = [key for key in first | values if first.get(key) != values.get(key)]
        assert not different, f"{name} diverges from {nodes[0].name}: {different[:10]}"
    print(f"ok: {len(nodes)} nodes converged on {len(first)} keys; no acknowledged write was lost")


def main() -> None:
    """Run the upgrades; keep the logs and data directories of one that fails."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--release", choices=RELEASES, help="the release to upgrade from; default: each in turn")
    parser.add_argument("--release-python", type=Path, help="an interpreter with --release installed; default: build")
    parser.add_argument("--writes", type=int, default=100, help="minimum number of session writes per stage")
    parser.add_argument("--seed", type=int, default=FIRST_SEED, help="seed of the workloads")
    arguments = parser.parse_args()
    if arguments.release_python and not arguments.release:
        parser.error("--release-python needs --release")
    for release in [arguments.release] if arguments.release else RELEASES:
        # Resolving symbolic links would leave the virtual environment.
        python = str((arguments.release_python or build_release(release)).absolute())
        old, new = package_path(python), package_path(sys.executable)
        if old == new and python != sys.executable:
            sys.exit(f"both interpreters import {new}: check PYTHONPATH")
        folder = Path(tempfile.mkdtemp(prefix="everwrite-upgrade-"))
        print(f"upgrading from {release} in {old} to {new}; logs and data, kept on failure: {folder}", flush=True)
        run(folder, release, python, arguments.writes, arguments.seed)
        shutil.rmtree(folder)


if __name__ == "__main__":
    main()
