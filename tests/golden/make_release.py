"""Write the golden data of a release: `python -m tests.golden.make_release`.

Run it once, at the release commit. The archive is never overwritten. It contains:

    region/NODE/data/   the data directories of four nodes with three replicas, after a ring change
    backup/             a backup of an embedded store with every type
    batches/            the replication batches of another such store
    expected.json       the contents of all these, and session tokens of versions 1 and 2

The ring files hold the loopback addresses of the generating run. Configured peer addresses take precedence, so the
nodes start on any ports. Certificates are not stored: each test run issues its own.
"""

from __future__ import annotations

import json
import sys
import tempfile
import zipfile
from importlib import metadata
from pathlib import Path
from typing import Any

import redis

import everwrite
from everwrite.crdt.tokens import TokenKey, decode_token, encode_token
from everwrite.server.conf.config import NodeConfig
from tests.cluster.processes import HOST, Node, Region, http_get
from tests.cluster.processes import everwrite as run_cli
from tests.golden.make import FOLDER, NOW_MS, fill, make, show
from tests.support import eventually

NODES = 4
REPLICAS = 3
TOKEN_SECRET = bytes(range(32))
TOKEN_KEY = TokenKey.of(TOKEN_SECRET, NodeConfig().cluster)
EXPIRES_AT_MS = 7_258_118_400_000  # 2200-01-01


def golden_region(folder: Path, nodes: int = NODES) -> Region:
    """A region, not yet started, that accepts unsigned tokens and those signed with TOKEN_KEY."""
    region = Region(folder, nodes, "--partitions=16", f"--replication-factor={REPLICAS}")
    (folder / "certs" / "tokens.key").write_text(f"{TOKEN_SECRET.hex()}\nunsigned\n", encoding="ascii")
    return region


def ring_summary(node: Node) -> dict[str, Any]:
    """The epoch of a node's ring, and the number of partitions of each member."""
    ring = json.loads(http_get(node.http_port, "/v1/ring")[1])
    return {"epoch": ring["epoch"], "partitions": {each["name"]: each["partitions"] for each in ring["nodes"]}}


def write_keys(client: redis.Redis, prefix: str) -> dict[str, Any]:
    """Write keys of several types. Returns the expected reply to each read command."""
    replies: dict[str, Any] = {}
    for number in range(24):
        client.set(f"{prefix}:string:{number}", f"value {number}")
        replies[f"GET {prefix}:string:{number}"] = f"value {number}"
    for number in range(4):
        key = f"{prefix}:{number}"
        client.set(f"{key}:deleted", "value")
        client.delete(f"{key}:deleted")
        client.set(f"{key}:ttl", "value", pxat=EXPIRES_AT_MS)
        client.incrby(f"{key}:counter", 10)
        client.decrby(f"{key}:counter", number)
        client.sadd(f"{key}:set", "a", "b", "removed")
        client.srem(f"{key}:set", "removed")
        client.hset(f"{key}:hash", mapping={"field": "value", "removed": "value"})
        client.hincrby(f"{key}:hash", "count", 7)
        client.hdel(f"{key}:hash", "removed")
        client.execute_command("EW.BCOUNTER", f"{key}:bounded", "MIN", 0, "ADD", 100)
        replies |= {
            f"GET {key}:deleted": None,
            f"GET {key}:ttl": "value",
            f"PEXPIRETIME {key}:ttl": EXPIRES_AT_MS,
            f"GET {key}:counter": str(10 - number),
            f"SMEMBERS {key}:set": ["a", "b"],
            f"HGETALL {key}:hash": {"field": "value", "count": "7"},
            f"GET {key}:bounded": "100",
        }
    return replies


def read_keys(client: redis.Redis, commands: list[str]) -> dict[str, Any]:
    """The reply to each read command, as JSON values."""
    replies = {command: client.execute_command(*command.split()) for command in commands}
    return {command: sorted(reply) if isinstance(reply, set | list) else reply for command, reply in replies.items()}


def make_region(folder: Path) -> dict[str, Any]:
    """Write the node directories. Returns their expected contents and the session tokens."""
    folder.mkdir()
    region = golden_region(folder, NODES - 1)
    try:
        first = region.start().nodes[0]
        with first.client() as client:
            replies = write_keys(client, "table")
        # A weight that is in no configuration: only the ring files give the resulting placement.
        joined = region.join(f"local-{NODES - 1}")
        added = f"--add={joined.name}={HOST}:{joined.peer_port},weight=0.5"
        run_cli("ring", "apply", f"--node={HOST}:{first.http_port}", "--wait", added, cwd=folder)
        keys = len({command.split()[1] for command, reply in replies.items() if reply is not None})
        eventually(
            lambda: sum(status["store"]["keys"] for status in region.statuses()) == REPLICAS * keys,
            seconds=120,
            what="moved partitions are dropped",
        )
        for path in region.stop().values():
            with everwrite.open(path) as db:
                db.compact(keep_log=True)

        region.start()
        with joined.client(single_connection_client=True, decode_responses=True) as client:
            client.execute_command("EW.CONSISTENCY", "ALL")
            client.execute_command("EW.TOKEN", "")
            replies |= write_keys(client, "wal")
            client.delete("table:string:0")
            client.set("table:string:1", "overwritten")
            client.incr("table:0:counter")
            replies |= {"GET table:string:0": None, "GET table:string:1": "overwritten", "GET table:0:counter": "11"}
            assert read_keys(client, list(replies)) == replies
            signed = client.execute_command("EW.TOKEN")
        eventually(region.quiet)
        ring = ring_summary(first)
        # Two nodes shut down cleanly; the others are killed and need crash recovery.
        for node in region.nodes[2:]:
            node.end()
            region.leave(node)
        region.stop()
    finally:
        region.end()
    positions = decode_token(signed.encode(), [TOKEN_KEY])
    tokens = {"1": encode_token(positions).decode(), "2": signed}
    return {"replies": replies, "ring": ring, "tokens": tokens, "token_positions": sorted(positions.items())}


def make_batches(folder: Path) -> dict[str, Any]:
    """Write the batches that replicate a store with every type. Returns the store's keys."""
    (folder / "batches").mkdir()
    with everwrite.open(folder / "sender", "os", now_ms=NOW_MS) as db:
        empty = db.applied
        fill(db, b"a")
        for number, batch in enumerate(db.changes(empty)):
            (folder / "batches" / f"{number:04}").write_bytes(batch)
        return show(db)["keys"]


def main() -> None:
    """Write the archive of the installed version."""
    target = FOLDER / f"release-{metadata.version('everwrite')}.zip"
    if target.exists():
        sys.exit(f"{target.name} exists: the golden data of a release is never regenerated")
    with tempfile.TemporaryDirectory() as scratch:
        folder = Path(scratch)
        expected = {"backup": make(folder), "batches": make_batches(folder), "nodes": {}}
        expected |= make_region(folder / "region")
        # Read the files first: opening a store modifies them.
        files = {
            str(path.relative_to(folder)): path.read_bytes()
            for pattern in ("region/*/data/**/*", "backup/**/*", "batches/*")
            for path in folder.glob(pattern)
            if path.is_file() and path.name != "LOCK"
        }
        for path in folder.glob("region/*/data"):
            with everwrite.open(path) as db:
                expected["nodes"][path.parent.name] = show(db)
    files["expected.json"] = json.dumps(expected, sort_keys=True).encode()
    with zipfile.ZipFile(target, "x") as archive:
        for name, data in sorted(files.items()):
            archive.writestr(zipfile.ZipInfo(name), data, zipfile.ZIP_DEFLATED, 9)
    print(f"{target.name}: {target.stat().st_size} bytes, {len(files)} files")


if __name__ == "__main__":
    main()
