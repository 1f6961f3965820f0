"""The state that the command-line tools store, for `make_release`: repositories, checkpoints and exchange files."""

from __future__ import annotations

import json
import shutil
import signal
import time
import tomllib
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any
from unittest import mock

from everwrite.api.database import open_database
from everwrite.server.tools.sink.coordination import Checkpoint, Topics
from tests.cluster.processes import HOST, Background, Node, client
from tests.cluster.processes import everwrite as run_cli
from tests.golden.make import show
from tests.support import eventually
from tests.support.differential import redis_server

# Pings would move the source's offset past the checkpoint.
SOURCE_OPTIONS = ("--repl-ping-replica-period", "3600", "--repl-diskless-sync-delay", "0")
CLUSTER_FILE = """\
cluster = "shop"

[settings]
partitions = 64

[regions.eu]
eu-0 = "127.0.1.1"
eu-1 = { address = "127.0.1.2", rack = "b", weight = 2.0 }

[regions.us]
us-0 = "127.0.2.1"
"""


@contextmanager
def running_tool(folder: Path, *arguments: str) -> Iterator[None]:
    """Run a command during the block, and stop it with SIGTERM."""
    tool = Background(list(arguments), folder, arguments[0])
    try:
        yield
        assert tool.stop(signal.SIGTERM) == 0, tool.output()
    finally:
        tool.end()


@contextmanager
def archiving(node: Node, folder: Path) -> Iterator[None]:
    """Back up the cluster to `repository`, and archive the log of the writes in the block."""

    def restorable_until_ms() -> int:
        listed = json.loads(run_cli("backups", "list", "repository", "--output=json", cwd=folder).stdout)
        return listed["backups"][-1]["until_ms"]

    with running_tool(folder, "backup", f"--node={HOST}:{node.http_port}", "repository", "--archive-log"):
        eventually(lambda: any(folder.glob("repository/backups/2*Z")), what="the first backup is complete")
        yield
        written_ms = time.time_ns() // 1_000_000
        eventually(lambda: restorable_until_ms() > written_ms, what="the log is archived")


def make_import(node: Node, folder: Path) -> dict[str, str]:
    """Follow a Redis, and save it to `source/dump.rdb` at the checkpoint. Returns the keys written to the cluster."""
    (folder / "source").mkdir()
    with (
        redis_server(folder / "source", *SOURCE_OPTIONS) as server,
        client(server.port) as source,
        node.client(decode_responses=True) as target,
    ):
        source.set("imported", 1)
        urls = f"redis://{HOST}:{server.port}", f"--to=redis://{HOST}:{node.redis_port}"
        with running_tool(folder, "import", *urls, "--follow"):
            eventually(lambda: target.get("imported") == "1")
            source.incr("imported")
            eventually(lambda: target.get("imported") == "2")
        source.save()
        key = f"everwrite:import:{HOST}:{server.port}"
        checkpoint = target.get(key)
        assert json.loads(checkpoint)["applied"] == source.info("replication")["master_repl_offset"]
    return {"imported": "2", key: checkpoint}


def make_sink_checkpoint(cursor: str, prefix: bytes, database: int) -> str:
    """The value of the record that the Kafka sink produces for a checkpoint."""
    producer = mock.Mock()
    Topics({}, "changes").write_checkpoint(producer, Checkpoint(cursor, prefix, database))
    return producer.produce.call_args.args[1].decode()


def bundle_settings(directory: Path) -> dict[str, Any]:
    """The settings in each bundle of a cluster directory."""
    return {path.stem: tomllib.loads(path.read_text(encoding="utf-8")) for path in directory.glob("nodes/*/*.toml")}


def make_cluster_directory(folder: Path) -> dict[str, Any]:
    """Write `shop.toml` and its directory, with one node that is not a founder. Returns the nodes' settings."""
    (folder / "shop.toml").write_text(CLUSTER_FILE, encoding="ascii")
    run_cli("cluster", "init", "shop.toml", cwd=folder)
    run_cli("cluster", "add-node", "shop.toml", "eu", "eu-2=127.0.1.3", cwd=folder)
    return bundle_settings(folder / "shop")


def migrate(folder: Path, stores: list[Path], status: int = 0) -> None:
    """Migrate stores to other pins, through `exchange` in `folder`. The exit `status` is 1 if they have to wait."""
    arguments = ["--exchange=exchange", "--pin=wal:", "--pin-database=15", *map(str, stores)]
    outcome = run_cli("ring", "migrate", *arguments, cwd=folder, check=False)
    assert outcome.returncode == status, outcome.stdout + outcome.stderr


def make_migration(folder: Path, stores: list[Path]) -> dict[str, Any]:
    """Copy a migration to `migration` when only the last node has finished. Returns each node's keys at its end."""
    for path in stores:
        with open_database(path) as db:
            db.compact()  # keeps the archive small
    migrate(folder, stores[:-1], status=1)
    migrate(folder, stores[-1:])
    shutil.copytree(folder / "exchange", folder / "migration" / "exchange")
    for path in stores:
        shutil.copytree(path, folder / "migration" / path.parent.name)
    migrate(folder, stores[:-1])
    keys = {}
    for path in stores:
        with open_database(path) as db:
            keys[path.parent.name] = sorted(show(db)["keys"])
    return keys
