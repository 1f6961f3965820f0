"""What a cluster costs as it grows: idle CPU and traffic, and replication lag while every region writes.

Each shape is REGIONSxNODES, then `h` for the hierarchical topology, then @ and the writes per second of each region.
Lag runs from before a write until a random node of another region shows it, less the delay of the direct link.

    python -m bench.cluster.many_regions
    python -m bench.cluster.many_regions 5x3@500 --seconds 30 --output json
"""

from __future__ import annotations

import argparse
import json
import multiprocessing
import random
import re
import selectors
import tempfile
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing, contextmanager
from pathlib import Path
from typing import Any

from bench.cluster.replication import (
    LOAD_INTERVAL_SECONDS,
    LOAD_KEYS,
    VALUE,
    Client,
    encode,
    one_way_seconds,
    quantiles,
)
from bench.harness.processes import cpu_seconds, environment, running_lab
from everwrite.server.tools.labs import control
from tests.cluster.processes import Lab, http_get
from tests.support import eventually

SHAPES = ("3x3", "5x3@500", "8x3", "12x3h@100", "3x9@100")
PROBERS = 4
SETTLE_SECONDS = 10.0


def status_of(lab: Lab) -> control.LabStatus:
    """The lab's status, polled now."""
    status = control.call(lab.data, "status", [], timeout_seconds=60).status
    assert status is not None
    return status


@contextmanager
def costs(lab: Lab, into: dict[str, float]) -> Iterator[None]:
    """Record the CPU of the nodes and the lab, and the traffic between regions, during the block."""
    before = status_of(lab)
    pids = [before.pid, *(node.pid for node in before.nodes)]
    began, used = time.monotonic(), [cpu_seconds(pid) for pid in pids]
    yield
    own, *nodes = (
        100 * (cpu_seconds(pid) - at) / (time.monotonic() - began) for pid, at in zip(pids, used, strict=True)
    )
    carried = sum(link.carried_bytes for link in status_of(lab).links) - sum(
        link.carried_bytes for link in before.links
    )
    into["CPU per node, %"], into["busiest node, %"], into["lab, %"] = sum(nodes) / len(nodes), max(nodes), own
    into["between regions, kB/s"] = carried / 1000 / (time.monotonic() - began)


def write_everywhere(ports: list[int], per_second: int, written: Any) -> None:
    """Write random keys to each port at a steady rate, without waiting for replies, and count the acknowledged ones."""
    clients, selector = [Client(port) for port in ports], selectors.DefaultSelector()
    for client in clients:
        selector.register(client.socket, selectors.EVENT_READ)
    burst, due = max(1, round(per_second * LOAD_INTERVAL_SECONDS)), time.monotonic()
    while True:
        for client in clients:
            keys = (b"load:%d" % random.randrange(LOAD_KEYS) for _ in range(burst))
            client.socket.sendall(b"".join(encode(b"SET", key, VALUE) for key in keys))
        due += burst / per_second
        time.sleep(max(0.0, due - time.monotonic()))
        written.value += sum(key.fileobj.recv(1 << 16).count(b"+") for key, _ in selector.select(0))


def probe(lab: Lab, until: float) -> list[float]:
    """Lags in milliseconds, between random regions."""
    lags = []
    with ExitStack() as stack:
        clients = {
            region: [stack.enter_context(closing(Client(lab.port(region, node=node)))) for node in range(lab.nodes)]
            for region in lab.regions
        }
        while time.monotonic() < until:
            source, target = random.sample(lab.regions, 2)
            key, reader = b"lag:%d" % random.getrandbits(60), random.choice(clients[target])
            earliest = time.monotonic() + one_way_seconds(source, target)
            clients[source][0].call(b"SET", key, VALUE)
            time.sleep(max(0.0, earliest - time.monotonic()))
            while reader.call(b"GET", key) is None:
                if time.monotonic() > earliest + 30:
                    raise RuntimeError(f"a write of {source} did not reach {target} in 30 s")
                time.sleep(max(0.005, (time.monotonic() - earliest) / 10))
            lags.append((time.monotonic() - earliest) * 1000)
    return lags


def http_ports(lab: Lab) -> list[int]:
    """The HTTP ports of all nodes."""
    return [lab.port(region, "http", node) for region in lab.regions for node in range(lab.nodes)]


def wait_healthy(port: int) -> None:
    """Wait until a node finds all regions healthy. Raises RuntimeError after two minutes."""
    for _ in range(120):
        status, body = http_get(port, "/v1/health")
        if status == 200 and all(region["state"] == "healthy" for region in json.loads(body)["regions"]):
            return
        time.sleep(1.0)
    raise RuntimeError(f"the lab has not become healthy: {body!r}")


def wait_reporting(port: int) -> None:
    """Wait until a node has met all its peers. Raises RuntimeError after two minutes."""
    for _ in range(60):
        status, body = http_get(port, "/v1/status")
        if status == 200 and json.loads(body)["replication"]["reporting"]:
            return
        time.sleep(2.0)
    raise RuntimeError("a node has not met all its peers")


def changes_sent(lab: Lab) -> int:
    """How many changes have crossed a link between regions."""
    return sum(
        peer["sent_changes"]
        for region in lab.regions
        for node in range(lab.nodes)
        for peer in json.loads(http_get(lab.port(region, "http", node), "/v1/status")[1])["peers"]
        if peer["region"] != region
    )


def under_load(lab: Lab, per_second: int, seconds: float) -> dict[str, float]:
    """The costs and the lag while each region takes `per_second` writes through its first node."""
    context, row = multiprocessing.get_context("fork"), dict[str, float]()
    written = context.RawValue("q")
    writer = context.Process(target=write_everywhere, args=([*map(lab.port, lab.regions)], per_second, written))
    crossed = changes_sent(lab)
    writer.start()
    try:
        time.sleep(2.0)
        with costs(lab, row), ThreadPoolExecutor(PROBERS) as pool:
            time.sleep(len(lab.regions) * lab.nodes / 3)  # `costs` has made the lab poll all nodes for a while
            began, before = time.monotonic(), written.value
            lags = [lag for each in pool.map(probe, [lab] * PROBERS, [began + seconds] * PROBERS) for lag in each]
            row["writes/s per region"] = (written.value - before) / (time.monotonic() - began) / len(lab.regions)
    finally:
        writer.terminate()
        writer.join()
    time.sleep(1.0)
    crossed = changes_sent(lab) - crossed
    row["changes sent per write and region"] = crossed / (written.value + len(lags)) / (len(lab.regions) - 1)
    return row | {f"lag {name}, ms": value for name, value in quantiles(lags).items()} | {"samples": len(lags)}


def measure(shape: re.Match[str], folder: Path, seconds: float) -> Iterator[tuple[str, dict[str, float]]]:
    """The idle row of a shape, and that under load if it has a rate."""
    topology = "hierarchical" if shape["hubs"] else "mesh"
    with running_lab(
        folder, wan=True, regions=int(shape["regions"]), nodes=int(shape["nodes"]), topology=topology
    ) as lab:
        eventually(lambda: "everwrite lab" in lab.background.output(), seconds=120, what="the lab has settled")
        # Nodes that start at different times leave their region degraded for a while.
        for port in http_ports(lab):
            wait_healthy(port)
        for port in http_ports(lab):
            wait_reporting(port)
        time.sleep(SETTLE_SECONDS)
        with costs(lab, idle := {}):
            time.sleep(seconds)
        yield f"{shape[0].partition('@')[0]} idle", idle
        if shape["rate"]:
            yield shape[0], under_load(lab, int(shape["rate"]), seconds)


def parse_shape(text: str) -> re.Match[str]:
    """Raises `ArgumentTypeError` for anything but a shape."""
    if (shape := re.fullmatch(r"(?P<regions>\d+)x(?P<nodes>\d+)(?P<hubs>h?)(@(?P<rate>[1-9]\d*))?", text)) is None:
        raise argparse.ArgumentTypeError(f"{text!r} is not a shape such as 5x3, 12x3h or 5x3@500")
    return shape


def main() -> None:
    """Measure and print."""
    parser = argparse.ArgumentParser(description=(__doc__ or "").partition("\n")[0])
    parser.add_argument("shapes", nargs="*", type=parse_shape, default=[*map(parse_shape, SHAPES)])
    parser.add_argument("--seconds", type=float, default=8.0, help="of each measurement")
    parser.add_argument("--data", type=Path, default=None, help="folder for the labs' data (default: temporary)")
    parser.add_argument("--output", choices=["table", "json"], default="table")
    arguments = parser.parse_args()
    result: dict[str, Any] = {"environment": environment(arguments.data or Path(tempfile.gettempdir()))}
    for shape in arguments.shapes:
        with tempfile.TemporaryDirectory(dir=arguments.data) as folder:
            for name, row in measure(shape, Path(folder), arguments.seconds):
                result[name] = row
                if arguments.output == "table":
                    print(f"{name}: " + "; ".join(f"{what} {value:.2f}" for what, value in row.items()), flush=True)
    print(json.dumps(result, indent=2) if arguments.output == "json" else result["environment"])


if __name__ == "__main__":
    main()
