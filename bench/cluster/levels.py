"""What the levels of consistency cost: reads and writes from one region of a lab with its delays.

A level in which a majority of the three regions takes part waits for the nearest of the others, so its time is shown
beside the round trip to that one: what a byte needs that is echoed at the other end of such a link. One within a region
mustn't notice the others: its writes are timed with the links whole and cut, in turns.

    python -m bench.cluster.levels
    python -m bench.cluster.levels --samples 500 --output json
"""

from __future__ import annotations

import argparse
import json
import os
import socket
import statistics
import sys
import tempfile
import threading
import time
from contextlib import ExitStack
from pathlib import Path
from typing import Any

import trio

from bench.cluster.replication import Client, quantiles
from bench.harness.processes import environment, running_lab
from everwrite.server.tools.labs.plan import round_trip_ms
from everwrite.server.tools.labs.proxy import Link
from tests.cluster.processes import REGIONS, Lab
from tests.support import eventually

LEVELS = ("ONE", "LOCAL_QUORUM", "GLOBAL_QUORUM", "SERIAL")
HERE = REGIONS[0]
KEYS = 100
ECHOES = 50
VALUE = b"x" * 100
ROUNDS = 6


def timed(client: Client, samples: int, *command: bytes) -> list[float]:
    """Milliseconds of so many calls, one after the other, each about another one of KEYS keys."""
    found = []
    for number in range(samples):
        name, key, *rest = command
        began = time.perf_counter()
        client.call(name, key + b"%d" % (number % KEYS), *rest)
        found.append((time.perf_counter() - began) * 1000)
    return found


def echo(listener: socket.socket) -> None:
    """Send back what the first client sends."""
    connection, _ = listener.accept()
    with connection:
        connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        while data := connection.recv(100):
            connection.sendall(data)


def measure_link(delay_ms: int) -> float:
    """Milliseconds of the median round trip through a link of the lab, without a node."""

    def ask(port: int) -> list[float]:
        found = []
        with socket.create_connection(("127.0.0.1", port)) as connection:
            connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
            for _ in range(ECHOES):
                began = time.perf_counter()
                connection.sendall(VALUE)
                connection.recv(100)
                found.append((time.perf_counter() - began) * 1000)
        return found

    async def measure() -> list[float]:
        with socket.create_server(("127.0.0.1", 0)) as listener:
            echoing = threading.Thread(target=echo, args=(listener,))
            echoing.start()
            async with trio.open_nursery() as nursery:
                link = Link("here", "there", listener.getsockname()[1], delay_ms / 2000)
                nursery.start_soon(link.run)
                found = await trio.to_thread.run_sync(ask, link.port)
                await trio.to_thread.run_sync(echoing.join)
                nursery.cancel_scope.cancel()
        return found

    return statistics.median(trio.run(measure))


def measure_levels(lab: Lab, samples: int) -> list[dict[str, Any]]:
    """A row for each level and operation."""
    nearest = measure_link(min(round_trip_ms(HERE, other) for other in REGIONS[1:]))
    rows = []
    for level in LEVELS:
        client = Client(lab.port(HERE))
        client.call(b"EW.CONSISTENCY", level.encode())
        key = level.lower().encode() + b":"
        # The first use of a key may cost more: see docs/reference/requests.md.
        timed(client, KEYS, b"SET", key, VALUE)
        timed(client, KEYS, b"GET", key)
        for operation, command in (("SET", (b"SET", key, VALUE)), ("GET", (b"GET", key))):
            across = level in ("GLOBAL_QUORUM", "SERIAL")
            found = quantiles(timed(client, samples, *command))
            rows.append({"level": level, "operation": operation, "round_trip_ms": nearest if across else 0, **found})
        client.close()
    return rows


def measure_cut(lab: Lab, samples: int) -> dict[str, dict[str, float]]:
    """Writes at LOCAL_QUORUM with the region's links whole, and cut."""
    client = Client(lab.port(HERE))
    found: dict[str, list[float]] = {"whole": [], "cut": []}
    for _ in range(ROUNDS):
        for links, times in found.items():
            for other in REGIONS[1:]:
                lab.command("cut" if links == "cut" else "heal", HERE, other)
            time.sleep(1.0)
            times += timed(client, samples, b"SET", b"local:", VALUE)
    lab.heal()
    client.close()
    return {links: quantiles(times) for links, times in found.items()}


def print_tables(result: dict[str, Any]) -> None:
    """Tables in Markdown, so that they can be pasted into a page as they are."""
    print("; ".join(f"{name}: {value}" for name, value in result["environment"].items()))
    print("\n| level | operation | median | p99 | median beyond the nearest region's round trip |")
    print("|---|---|---|---|---|")
    for row in result["levels"]:
        beyond = row["median"] - row["round_trip_ms"]
        print(f"| {row['level']} | {row['operation']} | {row['median']:.2f} | {row['p99']:.2f} | {beyond:.2f} |")
    whole, cut = result["links"]["whole"], result["links"]["cut"]
    print(
        f"\nWrites at LOCAL_QUORUM in ms: median {whole['median']:.2f}, p99 {whole['p99']:.2f} with whole links, "
        f"{cut['median']:.2f} and {cut['p99']:.2f} while they are cut ({cut['p99'] / whole['p99']:.2f} x)"
    )


def main() -> None:
    """Measure and print."""
    parser = argparse.ArgumentParser(description=(__doc__ or "").partition("\n")[0])
    parser.add_argument("--samples", type=int, default=200, help="operations of each level, and of each round")
    parser.add_argument("--output", choices=["table", "json"], default="table")
    arguments = parser.parse_args()
    with ExitStack() as stack:
        folder = Path(stack.enter_context(tempfile.TemporaryDirectory()))
        about = environment(folder)
        lab = stack.enter_context(running_lab(folder, wan=True))
        client = lab.client(HERE)
        client.set("ready", "yes")
        eventually(lambda: client.wait(2, 1000) == 2, what="all regions are connected")
        result = {"levels": measure_levels(lab, arguments.samples), "links": measure_cut(lab, 5 * arguments.samples)}
    about["load average after"] = f"{os.getloadavg()[0]:.2f}"
    result = {"environment": about, **result}
    if arguments.output == "json":
        json.dump(result, sys.stdout, indent=2)
        print()
    else:
        print_tables(result)


if __name__ == "__main__":
    main()
