"""Write the golden data of a release: `python -m tests.golden.make_release VERSION`.

Run it once, with the build of the release commit and a redis-server. The archive is never overwritten. It contains:

    region/NODE/data/   the data directories of four nodes with three replicas, after a ring change
    backup/             a backup of an embedded store with every type
    batches/            the replication batches of another such store
    expected.json       the contents of all these, and session tokens of versions 1 and 2

From 0.2 on, the region has hash tags, pins, the data of `transcripts` and a cluster setting, and there are also:

    node-backup/        an offline backup of the first node
    repository/         an online backup of the region, with an archived log
    migration/          the same nodes in the middle of `ring migrate`, and their exchange files
    source/dump.rdb     the Redis that an import followed, at the checkpoint that the region holds
    shop.toml, shop/    a cluster file and its founders file
    expected.json       also feed cursors and a checkpoint of the Kafka sink

From 0.3 on, the region and the batches have JSON documents, the region has sealed tenures, and there is also:

    ownership/NODE/data/  three regions, after a takeover, the seal of a home and evictions

From 0.4 on, small collections are packed, the region has the data of `write_merge_rules`, and there are also:

    residency/NODE/data/  three regions with a residency rule, a regional prefix, a limited user and an erasure
    encrypted/            an encrypted backup of these, from before the erasure

From 0.5 on, the region has JSON runs, index definitions and Redis's HyperLogLog hash, and there is also:

    upgraded/data/      a node that was finalized from 0.4, with split tables and both hashes, after a live export

From 0.6 on, there is also:

    witnessed/NODE/data/  two regions and a witness, with Bloom filters, lifetime and state records, the record of an
                          import, an alias, search checkpoints and history

The ring files hold the loopback addresses of the generating run. Configured peer addresses take precedence, so the
nodes start on any ports. Certificates are not stored: each test run issues its own.
"""

from __future__ import annotations

import argparse
import json
import sys
import tempfile
import time
import zipfile
from pathlib import Path
from typing import Any

import redis

from everwrite.api.database import open_database
from everwrite.crdt.tokens import TokenKey, decode_token, encode_token
from everwrite.server.common.settings.config import NodeConfig
from tests.cluster.processes import HOST, Node, Region, http_get, running_node
from tests.cluster.processes import everwrite as run_cli
from tests.golden import tool_state
from tests.golden.make import FOLDER, fill, make, show
from tests.golden.ownership import make_ownership
from tests.golden.residency import make_residency
from tests.golden.transcripts import (
    DATABASES,
    EXPIRES_AT_MS,
    mismatches,
    send,
    write,
    write_documents,
    write_features,
    write_indexes,
    write_merge_rules,
    write_runs,
    write_types,
)
from tests.golden.upgraded import ITEMS, make_upgraded
from tests.golden.witnessed import make_witnessed, stored_contents
from tests.support import eventually

NODES = 4
REPLICAS = 3
TOKEN_SECRET = bytes(range(32))
TOKEN_KEY = TokenKey.of(TOKEN_SECRET, NodeConfig().cluster)
PINS = ("--pinned-buckets=pinned:", "--pinned-databases=1")
SETTING = "buckets.cart:.policy"
ARCHIVED = (
    "region/*/data/**/*",
    "ownership/*/data/**/*",
    "residency/*/data/**/*",
    "upgraded/data/**/*",
    "witnessed/*/data/**/*",
    "encrypted/**/*",
    "backup/**/*",
    "batches/*",
    "repository/**/*",
    "source/dump.rdb",
    "shop.toml",
    "shop/founders.json",
)


def golden_region(folder: Path, nodes: int = NODES, *options: str) -> Region:
    """A region, not yet started, that accepts unsigned tokens and those signed with TOKEN_KEY."""
    region = Region(folder, nodes, "--partitions=16", f"--replication-factor={REPLICAS}", *options)
    (folder / "certs" / "tokens.key").write_text(f"{TOKEN_SECRET.hex()}\nunsigned\n", encoding="ascii")
    return region


def ring_summary(node: Node) -> dict[str, Any]:
    """The epoch of a node's ring, and the number of partitions of each member."""
    ring = json.loads(http_get(node.http_port, "/v1/ring")[1])
    return {"epoch": ring["epoch"], "partitions": {each["name"]: each["partitions"] for each in ring["nodes"]}}


def placement_of(node: Node) -> dict[str, Any]:
    """A node's placement rule, with its pins."""
    return json.loads(http_get(node.http_port, "/v1/ring")[1])["placement"]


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


def changed_keys(node: Node, database: int, cursor: str) -> tuple[list[str], str]:
    """The keys that have changed in a database since a cursor, or none without one, and the next cursor."""
    keys: set[str] = set()
    caught_up = False
    while not caught_up:
        _, reply = send(node, f"SELECT {database}", f"EW.CHANGES CURSOR {cursor}" if cursor else "EW.CHANGES")
        assert isinstance(reply, list), f"{node.name}: {reply}"
        cursor, events, caught_up = reply
        for event in map(json.loads, events):
            assert "key" in event, f"{node.name} did not resume exactly: {event}"
            keys.add(event["key"])
    return sorted(keys), cursor


def key_count(node: Node) -> int:
    """The number of keys in all databases of the region."""
    return sum(send(node, f"SELECT {database}", "DBSIZE")[1] for database in DATABASES)


def make_region(folder: Path) -> dict[str, Any]:
    """Write the node directories and what is derived from the running region. Returns their expected contents."""
    (folder / "region").mkdir()
    region = golden_region(folder / "region", NODES - 1, *PINS)
    try:
        first = region.start().nodes[0]
        region.wait_leaders()
        with first.client() as client:
            replies = write_keys(client, "table")
        transcript = (
            write_features(first, "table") + write_documents(first, "table") + write_merge_rules(first, "table")
        )
        transcript += write_runs(first, "table")
        searches = write_indexes(first, "table")
        write(first, f"PFADD sketch:redis {' '.join(ITEMS)}")
        imported = tool_state.make_import(first, folder)
        replies |= {f"GET {key}": value for key, value in imported.items()}
        keys = key_count(first)
        # A weight that is in no configuration: only the ring files give the resulting placement.
        joined = region.join(f"local-{NODES - 1}")
        added = f"--add={joined.name}={HOST}:{joined.peer_port},weight=0.5"
        run_cli("ring", "apply", f"--node={HOST}:{first.http_port}", "--wait", added, cwd=folder)
        eventually(
            lambda: sum(status["store"]["keys"] for status in region.statuses()) == REPLICAS * keys,
            seconds=120,
            what="moved partitions are dropped",
        )
        for node in region.nodes:
            write(node, "EW.COMPACT")  # an embedded open would replay the log without packing
        for path in region.stop().values():
            with open_database(path) as db:
                db.compact(keep_log=True)

        region.start().wait_leaders()
        setting = ["config", "set", f"--node={HOST}:{first.http_port}", f"{SETTING}=siblings"]
        eventually(lambda: run_cli(*setting, cwd=folder, check=False).returncode == 0, what="the setting is accepted")
        cursors = {database: changed_keys(first, database, "")[1] for database in DATABASES}
        with (
            tool_state.archiving(first, folder),
            joined.client(single_connection_client=True, decode_responses=True) as client,
        ):
            transcript += write_features(joined, "wal") + write_documents(joined, "wal")
            transcript += write_merge_rules(joined, "wal") + write_runs(joined, "wal")
            searches += write_indexes(joined, "wal")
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
        assert not mismatches(first, transcript)
        feeds = [
            {"database": database, "cursor": cursor, "keys": changed_keys(first, database, cursor)[0]}
            for database, cursor in cursors.items()
        ]
        ring, placement, keys = ring_summary(first), placement_of(first), key_count(first)
        # Two nodes shut down cleanly; the others are killed and need crash recovery.
        for node in region.nodes[2:]:
            node.end()
            region.leave(node)
        region.stop()
    finally:
        region.end()
    positions = decode_token(signed.encode(), [TOKEN_KEY])
    tokens = {"1": encode_token(positions).decode(), "2": signed}
    return {
        "replies": replies,
        "ring": ring,
        "tokens": tokens,
        "token_positions": sorted(positions.items()),
        "placement": placement,
        "key_count": keys,
        "transcript": transcript,
        "searches": searches,
        "feeds": feeds,
        "sink_checkpoint": tool_state.make_sink_checkpoint(cursors[1], b"wal:", 1),
    }


def make_batches(folder: Path) -> dict[str, Any]:
    """Write the batches that replicate a store with every type. Returns the store's keys."""
    (folder / "batches").mkdir()
    (folder / "sender").mkdir()
    with running_node(folder / "sender") as node:
        write_types(node.wait_ready(), "batch")
        write_documents(node, "batch")
        write_merge_rules(node, "batch")
        write_runs(node, "batch")
    with open_database(folder / "sender" / "data", "os") as db:
        fill(db, b"a")
        for number, batch in enumerate(db.changes({})):
            (folder / "batches" / f"{number:04}").write_bytes(batch)
        return show(db)["keys"]


def read_files(folder: Path, *patterns: str) -> dict[str, bytes]:
    """The content of the matching files, by relative path."""
    return {
        str(path.relative_to(folder)): path.read_bytes()
        for pattern in patterns
        for path in folder.glob(pattern)
        if path.is_file() and path.name not in ("LOCK", "health-probe")
    }


def main() -> None:
    """Write the archive of the installed build."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("version", help="the number of the release, which names the archive")
    target = FOLDER / f"release-{parser.parse_args().version}.zip"
    if target.exists():
        sys.exit(f"{target.name} exists: the golden data of a release is never regenerated")
    with tempfile.TemporaryDirectory() as scratch:
        folder = Path(scratch)
        expected = {"backup": make(folder), "batches": make_batches(folder), "nodes": {}}
        expected["ownership"] = make_ownership(folder / "ownership")
        expected["residency"] = make_residency(folder)
        expected["upgraded"] = make_upgraded(folder / "upgraded")
        expected["witnessed"] = make_witnessed(folder / "witnessed")
        expected |= make_region(folder)
        expected["bundles"] = tool_state.make_cluster_directory(folder)
        expected["written_at_ms"] = time.time_ns() // 1_000_000
        # Read the files first: opening a store modifies them.
        files = read_files(folder, *ARCHIVED)
        expected["witnessed"]["nodes"] = stored_contents(folder / "witnessed", expected["written_at_ms"])
        stores = sorted(folder.glob("region/*/data"))
        for path in stores:
            with open_database(path) as db:
                expected["nodes"][path.parent.name] = show(db)
        run_cli("backup", str(stores[0]), "node-backup", cwd=folder)
        expected["migration"] = tool_state.make_migration(folder, stores)
        files |= read_files(folder, "node-backup/**/*", "migration/**/*")
    files["expected.json"] = json.dumps(expected, sort_keys=True).encode()
    with zipfile.ZipFile(target, "x") as archive:
        for name, data in sorted(files.items()):
            archive.writestr(zipfile.ZipInfo(name), data, zipfile.ZIP_DEFLATED, 9)
    print(f"{target.name}: {target.stat().st_size} bytes, {len(files)} files")


if __name__ == "__main__":
    main()
