"""Search beside RediSearch: indexed writes, queries, recall and memory, on one node with durability `os`.

A document is a hash with 50 words of a Zipf distribution, a tag, a number, and a vector of 384 floats near a subspace
of 24 dimensions. Eight connections send queries, which all differ. Rates are per second of the server's CPU time, and
writes include all background work. Memory is the private memory of the process after the queries.

    python -m bench.node.search --redis PATH/redis-server --module PATH/redisearch.so
    python -m bench.node.search --documents 2000
"""

from __future__ import annotations

import argparse
import socket
import tempfile
import time
from collections.abc import Callable, Sequence
from contextlib import ExitStack
from pathlib import Path
from typing import Any

import hiredis
import numpy as np
import psutil

from bench.harness.processes import HOST, Server, cpu_seconds, everwrite, peer_server

DIMENSIONS, WORDS, VOCABULARY, CONNECTIONS, QUERIES = 384, 50, 20_000, 8, 400
Command = tuple[Any, ...]


class Corpus:
    """Seeded documents and queries."""

    def __init__(self, count: int) -> None:
        random = np.random.default_rng(1)
        vectors = random.standard_normal((count + QUERIES, DIMENSIONS), np.float32)
        vectors += random.standard_normal((len(vectors), 24), np.float32) @ random.standard_normal((24, DIMENSIONS))
        vectors /= np.linalg.norm(vectors, axis=1)[:, None]
        self.vectors, self.probes = vectors[:count], vectors[count:]
        self.nearest = [
            {b"doc:%d" % each for each in np.argpartition(-row, 10)[:10]} for row in self.probes @ self.vectors.T
        ]
        weights = 1 / np.arange(10, VOCABULARY + 10)
        self.words = random.choice(VOCABULARY, (count, WORDS), p=weights / weights.sum()).tolist()

    def write(self, at: int) -> Command:
        text = " ".join(f"w{each}" for each in self.words[at])
        return (
            "HSET",
            f"doc:{at}",
            "text",
            text,
            "tag",
            f"t{at % 100}",
            "n",
            at * 7919 % 10_000,
            "v",
            self.vectors[at].tobytes(),
        )

    def load(self, sockets: Sequence[socket.socket]) -> None:
        for start in range(0, count := len(self.vectors), 128):
            exchange(sockets, [self.write(at) for at in range(start, min(start + 128, count))])

    def queries(self, algorithm: str) -> dict[str, Callable[[int], Command]]:
        def search(query: str, *options: Any) -> Command:
            return "FT.SEARCH", "i", query, "RETURN", 2, "text", "n", "SCORER", "BM25STD", "DIALECT", 2, *options

        def knn(at: int, among: str, option: str = "") -> Command:
            return search(
                f"{among}=>[KNN 10 @v $q {option} AS d]", "SORTBY", "d", "PARAMS", 2, "q", self.probes[at].tobytes()
            )

        if algorithm == "HNSW":
            return {"KNN, HNSW": lambda at: knn(at, "*", "EF_RUNTIME 64")}
        return {
            "KNN, FLAT": lambda at: knn(at, "*"),
            "KNN among 1%": lambda at: knn(at, f"(@tag:{{t{at % 100}}})"),
            "tag and range, sorted": lambda at: search(f"@tag:{{t{at % 100}}} @n:[{at} {at + 5000}]", "SORTBY", "n"),
            "any of three words, BM25": lambda at: search("|".join(f"w{each}" for each in self.words[at][:3])),
            "phrase": lambda at: search('"w{} w{}"'.format(*self.words[at])),
            "GROUPBY of 1%": lambda at: (
                "FT.AGGREGATE", "i", f"@n:[{at} {at + 99}]", "GROUPBY", 1, "@tag", "REDUCE", "AVG", 1, "@n"
            ),
        }  # fmt: skip


def exchange(sockets: Sequence[socket.socket], commands: Sequence[Command]) -> list[Any]:
    """The replies, with the commands dealt out to the connections."""
    readers, replies = [hiredis.Reader() for _ in sockets], []
    for at, each in enumerate(sockets):
        each.sendall(b"".join(map(hiredis.pack_command, commands[at :: len(sockets)])))
    for at in range(len(commands)):
        while (reply := readers[at % len(sockets)].gets()) is False:
            if not (data := sockets[at % len(sockets)].recv(1 << 16)):
                raise ConnectionError("the server has closed the connection")
            readers[at % len(sockets)].feed(data)
        if isinstance(reply, Exception):
            raise reply
        replies.append(reply)
    return replies


def index_definition(algorithm: str) -> Command:
    schema = f"text TEXT tag TAG n NUMERIC SORTABLE v VECTOR {algorithm} 6 TYPE FLOAT32 DIM {DIMENSIONS}"
    return (*f"FT.CREATE i PREFIX 1 doc: SCHEMA {schema} DISTANCE_METRIC COSINE".split(),)


def wait_until_indexed(sockets: Sequence[socket.socket]) -> int:
    """Returns the number of documents."""
    while True:
        [reply] = exchange(sockets, [("FT.INFO", "i")])
        state = dict(zip(reply[::2], reply[1::2], strict=True))
        if not (state[b"indexing"] or state.get(b"hnsw_backlog")):
            return int(state[b"num_docs"])
        time.sleep(0.2)


def wait_until_idle(server: Server) -> None:
    """So that the compactions and checkpoints that the writes have caused count for those, and not for queries."""
    before = -1.0
    while (now := cpu_seconds(server.pid)) > before + 0.1:
        before = now
        time.sleep(2)


def measure(server: Server, corpus: Corpus, algorithm: str) -> dict[str, float]:
    with ExitStack() as stack:
        sockets = [stack.enter_context(socket.create_connection((HOST, server.port))) for _ in range(CONNECTIONS)]
        exchange(sockets, [index_definition(algorithm)])
        began, count = cpu_seconds(server.pid), len(corpus.vectors)
        corpus.load(sockets)
        assert wait_until_indexed(sockets) == count
        wait_until_idle(server)
        figures = {f"indexed writes, {algorithm}": count / (cpu_seconds(server.pid) - began)}
        for name, query in corpus.queries(algorithm).items():
            began, replies = cpu_seconds(server.pid), []
            for start in range(0, QUERIES, CONNECTIONS):
                replies += exchange(sockets, [query(start + at) for at in range(CONNECTIONS)])
            figures[name] = QUERIES / (cpu_seconds(server.pid) - began)
            if algorithm == "HNSW":
                found = sum(len(best & {*reply[1::2]}) for best, reply in zip(corpus.nearest, replies, strict=True))
                figures["its recall, %"] = 10 * found / QUERIES
        memory = psutil.Process(server.pid).memory_info()
        return figures | {f"memory, {algorithm}, MiB": (memory.rss - memory.shared) / (1 << 20)}


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--documents", type=int, nargs="+", default=[10_000, 100_000])
    parser.add_argument("--algorithms", nargs="+", choices=["FLAT", "HNSW"], default=["FLAT", "HNSW"])
    parser.add_argument("--redis", default="redis-server", help="the peer's server")
    parser.add_argument("--module", help="RediSearch's library; without it there is no peer")
    options = parser.parse_args()
    starters = [lambda folder: everwrite(folder, "--durability", "os")]
    if options.module:
        arguments = "--save", "", "--appendonly", "yes", "--appendfsync", "no", "--auto-aof-rewrite-percentage", "0"
        starters.append(lambda folder: peer_server(options.redis, folder, *arguments, "--loadmodule", options.module))
    for count in options.documents:
        print(f"| {count:,} documents | Everwrite | RediSearch | ratio |\n|---|---|---|---|")
        corpus = Corpus(count)
        for algorithm in options.algorithms:
            results = []
            for start in starters:
                with tempfile.TemporaryDirectory(prefix="everwrite-bench-") as folder, start(Path(folder)) as server:
                    results.append(measure(server, corpus, algorithm))
            for name, ours in results[0].items():
                peer = f"{results[1][name]:,.0f} | {ours / results[1][name]:.2f}" if options.module else " | "
                print(f"| {name} | {ours:,.0f} | {peer} |", flush=True)


if __name__ == "__main__":
    main()
