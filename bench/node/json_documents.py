"""What the JSON commands cost by document size: the server's CPU time and log bytes per command.

Each document has its own node, with durability `os`, and one client that pipelines its commands. A document is an
array of records of about 90 bytes, and each command picks a record at random. The script fails if editing one field of
the larger document costs more than three times as much as in the smaller. A second table has documents with an
embedding of 1,536 numbers; with --module also for RedisJSON, in the `redis-server` on the PATH.

    python -m bench.node.json_documents
    python -m bench.node.json_documents --sizes 1000 10000000 --commands 500
    python -m bench.node.json_documents --module /path/to/rejson.so
"""

from __future__ import annotations

import argparse
import json
import random
import re
import statistics
import sys
import tempfile
from array import array
from collections.abc import Callable, Sequence
from contextlib import ExitStack
from pathlib import Path
from typing import Any

import redis

from bench.harness.processes import HOST, cpu_seconds, redis_server, running_node
from tests.cluster.processes import Node, http_get

RATIO_MAX = 3
Command = tuple[Any, ...]
Costs = dict[str, list[list[tuple[float, float]]]]  # by command, round and size

WHOLE: dict[str, Callable[[str], Command]] = {
    "set the document": lambda text: ("JSON.SET", "doc", "$", text),
    "get the document": lambda _: ("JSON.GET", "doc"),
    "filter the records": lambda _: ("JSON.GET", "doc", "$.records[?(@.id==3)].name"),
}
# Each takes the number of a record.
EDITS: dict[str, Callable[[int], Command]] = {
    "set a member": lambda at: ("JSON.SET", "doc", "$.meta.owner", f'"user {at % 10}"'),
    "set a field of a record": lambda at: ("JSON.SET", "doc", f"$.records[{at}].name", '"another name"'),
    "increment a field of a record": lambda at: ("JSON.NUMINCRBY", "doc", f"$.records[{at}].stock", 1),
}
OTHERS: dict[str, Callable[[int], Command]] = {
    "get a field of a record": lambda at: ("JSON.GET", "doc", f"$.records[{at}].name"),
    "append a record": lambda at: ("JSON.ARRAPPEND", "doc", "$.records", compact(record(at))),
}
# Each takes a key and a text.
EMBEDDINGS: dict[str, Callable[[str, str], Command]] = {
    "set the document": lambda key, text: ("JSON.SET", key, "$", text),
    "get the document": lambda key, _: ("JSON.GET", key),
    "get the embedding": lambda key, _: ("JSON.GET", key, "$.embedding"),
    "set one number": lambda key, _: ("JSON.SET", key, "$.embedding[700]", "0.5"),
    "get the edited document": lambda key, _: ("JSON.GET", key),
    "replace the document": lambda key, text: ("JSON.SET", key, "$", text),
    "delete the key": lambda key, _: ("DEL", key),
}


def record(number: int) -> dict[str, Any]:
    return {"id": number, "name": f"product {number:08}", "price": 19.5, "stock": 7, "tags": ["garden", "tools"]}


def compact(value: object) -> str:
    return json.dumps(value, separators=(",", ":"))


def cpu_cost(pid: int, client: redis.Redis, commands: Sequence[Command]) -> float:
    """CPU microseconds per command."""
    pipeline = client.pipeline(transaction=False)
    for command in commands:
        pipeline.execute_command(*command)
    began = cpu_seconds(pid)
    pipeline.execute()
    return 1e6 * (cpu_seconds(pid) - began) / len(commands)


def cost(node: Node, client: redis.Redis, commands: Sequence[Command]) -> tuple[float, float]:
    """CPU microseconds and log bytes per command."""

    def logged() -> float:
        metrics = http_get(node.http_port, "/metrics")[1]
        return float(re.findall(rb"^everwrite_wal_written_bytes_total\S* (\S+)$", metrics, re.MULTILINE)[0])

    position = logged()
    return cpu_cost(node.process.pid, client, commands), (logged() - position) / len(commands)


def measure(servers: dict[int, tuple[Node, redis.Redis]], count: int, rounds: int) -> Costs:
    """`servers` are by size, and take turns. The first round of each command only warms up."""
    sizes, chance = [*servers], random.Random(1)
    records = {size: range(size // len(compact(record(size // 100)))) for size in sizes}
    texts = {size: compact({"meta": {"owner": "nobody"}, "records": [*map(record, records[size])]}) for size in sizes}

    def commands(name: str, size: int) -> list[Command]:
        if name in WHOLE:
            return [WHOLE[name](texts[size])] * max(1, 100_000 // size)
        return [(EDITS | OTHERS)[name](at) for at in chance.choices(records[size], k=count)]

    return {
        name: [[cost(*servers[size], commands(name, size)) for size in sizes] for _ in range(1 + rounds)][1:]
        for name in (*WHOLE, *EDITS, *OTHERS)
    }


def print_embeddings(count: int, rounds: int, module: str | None) -> None:
    """The numbers are 32-bit floats written as doubles, as embedding libraries send them."""
    chance = random.Random(1)
    vectors = (array("f", (chance.gauss(0, 0.03) for _ in range(1536))) for _ in range(count))
    texts = [json.dumps({"text": "a passage", "embedding": vector.tolist()}) for vector in vectors]
    costs: dict[str, list[tuple[float, ...]]] = {name: [] for name in EMBEDDINGS}
    with ExitStack() as stack:
        folder = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="everwrite-bench-")))
        node = stack.enter_context(running_node(folder, "--durability", "os"))
        client = stack.enter_context(redis.Redis(HOST, node.redis_port))
        if module:
            peer = stack.enter_context(redis_server(folder, "--loadmodule", module, "--save", ""))
            peer_client = stack.enter_context(redis.Redis(HOST, peer.port))
        for name, command in [*EMBEDDINGS.items()] * rounds:
            commands = [command(f"doc:{number}", text) for number, text in enumerate(texts)]
            theirs = cpu_cost(peer.pid, peer_client, commands) if module else 0
            costs[name].append((*cost(node, client, commands), theirs))
    print(f"\n| Embedding, {len(texts[0]):,} bytes | CPU us | Log bytes | RedisJSON, CPU us |\n|" + "---|" * 4)
    for name, samples in costs.items():
        medians = map(statistics.median, zip(*samples, strict=True))
        print(f"| {name} | {' | '.join(f'{each:,.0f}' if each else '' for each in medians)} |")


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--sizes", type=int, nargs=2, default=[1000, 1_000_000], help="bytes of the two documents")
    parser.add_argument("--commands", type=int, default=2000, help="of each kind in a round")
    parser.add_argument("--rounds", type=int, default=9)
    parser.add_argument("--module", help="the path of RedisJSON's library, to compare embeddings with")
    options = parser.parse_args()
    with ExitStack() as stack:
        servers = {}
        for size in options.sizes:
            folder = stack.enter_context(tempfile.TemporaryDirectory(prefix="everwrite-bench-"))
            node = stack.enter_context(running_node(Path(folder), "--durability", "os"))
            servers[size] = node, stack.enter_context(redis.Redis(HOST, node.redis_port, socket_timeout=600))
        costs = measure(servers, options.commands, options.rounds)
    small, large = (f"{size:,} bytes" for size in options.sizes)
    print(f"| | CPU us, {small} | {large} | ratio | Log bytes, {small} | {large} | ratio |\n|" + "---|" * 7)
    failed = []
    for name, rounds in costs.items():
        cells = [name]
        for column in (0, 1):
            low, high = (statistics.median(each[size][column] for each in rounds) for size in (0, 1))
            cells += [f"{low:,.0f}", f"{high:,.0f}", f"{high / low:.2f}"] if low else [""] * 3
            if name in EDITS and not 0 < high <= RATIO_MAX * low:
                failed.append(name)
        print(f"| {' | '.join(cells)} |")
    print_embeddings(max(1, options.commands // 20), options.rounds, options.module)
    if failed:
        sys.exit(f"more than {RATIO_MAX} times the cost: {', '.join(failed)}")


if __name__ == "__main__":
    main()
