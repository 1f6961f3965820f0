"""The CPU time of a node's start until its index is complete: from a checkpoint, and by a rebuild.

The documents are those of `bench.node.search`, with FLAT vectors. A start with an empty index shows what both spend
on the interpreter, the libraries and the store.

    python -m bench.node.search_restart
    python -m bench.node.search_restart --documents 2000
"""

from __future__ import annotations

import argparse
import shutil
import signal
import socket
import tempfile
import time
from pathlib import Path

from bench.harness.processes import HOST, cpu_seconds
from bench.node.search import Corpus, exchange, index_definition, wait_until_indexed
from tests.cluster.processes import Node, running_node


def restart(node: Node, *, keep_checkpoints: bool = True) -> float:
    node.background.stop(signal.SIGTERM)
    if not keep_checkpoints:
        shutil.rmtree(node.folder / "data/indexes", ignore_errors=True)
    with socket.create_connection((HOST, node.start().redis_port)) as connection:
        wait_until_indexed([connection])
    return cpu_seconds(node.process.pid)


def measure(folder: Path, corpus: Corpus) -> tuple[float, float, float]:
    """Seconds with an empty index, with a checkpoint, and without one."""
    with running_node(folder, "--durability", "os") as node:
        with socket.create_connection((HOST, node.redis_port)) as connection:
            corpus.load([connection])
            exchange([connection], [("EW.COMPACT",), ("FT.CREATE", "i", "ON", "JSON", "SCHEMA", "$.n", "NUMERIC")])
        empty = restart(node)
        with socket.create_connection((HOST, node.redis_port)) as connection:
            exchange([connection], [("FT.DROPINDEX", "i"), index_definition("FLAT")])
        rebuilt = restart(node, keep_checkpoints=False)
        while not any(each.suffix == "" for each in node.folder.glob("data/indexes/*")):
            time.sleep(0.2)
        return empty, restart(node), rebuilt


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--documents", type=int, default=100_000, help="at least 1,000")
    options = parser.parse_args()
    with tempfile.TemporaryDirectory(prefix="everwrite-bench-") as folder:
        empty, restored, rebuilt = measure(Path(folder), Corpus(options.documents))
    print("| empty index, s | checkpoint, s | rebuild, s | ratio | ratio without the first |\n|---|---|---|---|---|")
    net = (restored - empty) / (rebuilt - empty)
    print(f"| {empty:.2f} | {restored:.2f} | {rebuilt:.2f} | {restored / rebuilt:.2f} | {net:.2f} |")


if __name__ == "__main__":
    main()
