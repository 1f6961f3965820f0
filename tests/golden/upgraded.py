"""A node that began before release 0.5: split tables, both HyperLogLog hashes and an interrupted live export."""

from __future__ import annotations

import re
from pathlib import Path
from typing import Any

import msgspec

from everwrite.api.database import open_database
from everwrite.server.common.placement.file import RingFile
from tests.cluster.processes import HOST, Node, client, running_node
from tests.cluster.processes import everwrite as run_cli
from tests.golden.make import show
from tests.golden.tool_state import SOURCE_OPTIONS, running_tool
from tests.golden.transcripts import send, write
from tests.support import eventually
from tests.support.differential import redis_server

EXPORT_CHECKPOINT = "everwrite:export:checkpoint"
ITEMS = [f"item{number}" for number in range(50)]


def default_hash(node: Node) -> str:
    """The hash function of a node's new HyperLogLogs."""
    named = re.search(r"hyperloglog_hashes:(\w+)", send(node, "INFO server")[0])
    return named[1] if named else "everwrite"


def make_upgraded(folder: Path) -> dict[str, Any]:
    """Write the node's directory `folder/data`. Returns its keys, the checkpoint and the sketches' counts."""
    (folder / "redis").mkdir(parents=True)
    with open_database(folder / "data") as db:
        db.hyperloglog(b"sketch:everwrite").add(*map(str.encode, ITEMS))
        db.map(b"spanning").set({b"%03d" % number: b"%d " % number * 50 for number in range(200)})
    RingFile(folder / "data", "features").save(msgspec.msgpack.encode(0x0B55_2BFF))  # as release 0.4 leaves it
    with (
        running_node(folder) as node,
        node.wait_ready().client() as source,
        redis_server(folder / "redis", *SOURCE_OPTIONS) as server,
        client(server.port) as target,
    ):
        address = f"--node={HOST}:{node.http_port}"
        run_cli("upgrade", "finalize", address, cwd=folder)
        assert default_hash(node) == "everwrite"
        target.pfadd("sketch:redis", *ITEMS)
        run_cli("import", f"redis://{HOST}:{server.port}", f"--to=redis://{HOST}:{node.redis_port}", cwd=folder)
        target.flushall()
        write(node, "SET exported 1", "SET changed 1")
        with running_tool(folder, "export", address, f"--to=redis://{HOST}:{server.port}", "--follow"):
            eventually(lambda: target.get("changed") == b"1")
            source.incr("changed")
            eventually(lambda: target.get("changed") == b"2")
        source.incr("changed")
        checkpoint = target.get(EXPORT_CHECKPOINT).decode()
        counts = {key: source.pfcount(key) for key in ("sketch:everwrite", "sketch:redis")}
    # Last, because a node would merge such small tables.
    with open_database(folder / "data", table_bytes=4096) as db:
        db.compact(keep_log=True)
        return {"keys": show(db)["keys"], "checkpoint": checkpoint, "counts": counts}
