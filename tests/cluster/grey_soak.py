"""Regions that half fail: `python -m tests.cluster.grey_soak --minutes 10`, or `--fault loss clock-ahead` alone.

Each fault has a cluster of its own, in which clients of all regions write: three regions whose hosts are network
namespaces. While it lasts, and until all is well again, every node is asked which states it has gone through, and a
name server where it sends clients. Only root can make such hosts.
"""

from __future__ import annotations

import argparse
import json
import sys
import tempfile
import threading
import time
from collections import defaultdict
from collections.abc import Callable, Iterable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass, field
from functools import partial
from pathlib import Path
from typing import Any, Final

import redis

from everwrite.server.common.settings import certs
from tests.cluster.hosts import Host, Network, private_network
from tests.cluster.name_server import running_name_server, serving
from tests.cluster.processes import REGIONS, Background, http_get
from tests.faults import preload
from tests.support import eventually

__all__ = ["FAULTS", "play", "running_cluster", "suffer"]

REDIS, HTTP, PEER = 7379, 7380, 7381
LOOK_SECONDS: Final = 0.5
WRITE_SECONDS: Final = 0.5
# A node that waits for a processor for so long seems to stall, and does.
STARVED_SECONDS: Final = 1.0
# Bounds of a hang.
START_SECONDS: Final = 120.0
FOUND_SECONDS: Final = 60.0
BACK_SECONDS: Final = 180.0
JUMP_MS: Final = 600_000
NEAR, BAD, _ = REGIONS
# Processes that start need all of a small machine.
_starting = threading.Lock()


class Node:
    """`everwrite serve` on a host of its own, with a disk and a clock that can be made to fail."""

    def __init__(self, folder: Path, region: str, name: str, host: Host) -> None:
        self.region, self.name, self.host = region, name, host
        self.folder = folder / name
        self.folder.mkdir()
        self.switches = preload.Switches(self.folder / "switches")
        self.options: list[str] = []
        self._background: Background | None = None

    def launch(self, library: Path) -> None:
        """Start it, and don't wait."""
        words = ["serve", "--data=data", f"--host={self.host.address}", f"--peer-host={self.host.address}"]
        words += ["--insecure-bind", f"--region={self.region}", f"--node={self.name}", *self.options]
        variables = {"LD_PRELOAD": str(library), preload.VARIABLE: str(self.switches.path)}
        with self.host.entered():
            self._background = Background(words, self.folder, "node", variables)

    def health(self) -> Any:
        """What it says of all regions; None when it doesn't answer."""
        status, body = http_get(HTTP, "/v1/health", host=self.host.address, seconds=2.0)
        return json.loads(body) if status == 200 else None

    def states(self) -> dict[str, str]:
        """How each region counts for it."""
        return {each["region"]: each["state"] for each in (self.health() or {"regions": []})["regions"]}

    def waited(self) -> float:
        """For how many seconds its main thread has waited for a processor since its start."""
        assert self._background is not None
        path = Path(f"/proc/{self._background.process.pid}/schedstat")
        return int(path.read_text(encoding="utf-8").split()[1]) / 1e9

    def output(self) -> str:
        return self._background.output() if self._background is not None else ""

    def end(self) -> None:
        self.switches.set()
        if self._background is not None:
            self._background.end()
        self.switches.close()


class Cluster:
    """Three regions, `nodes` of them in the second one, which is the one that fails."""

    def __init__(self, folder: Path, network: Network, nodes: int) -> None:
        self.network = network
        self.folder = folder
        self.nodes = [
            Node(folder, region, f"{region}-{number}", network.add())
            for region in REGIONS
            for number in range(nodes if region == BAD else 1)
        ]
        certs.init_authority(folder / "certs")
        for node in self.nodes:
            files = certs.make_node(folder / "certs", region=node.region, node=node.name)
            node.options = [f"--certs-ca={files.ca}", f"--certs-cert={files.cert}", f"--certs-key={files.key}"]
            node.options += [
                f"--peer={peer.region}/{peer.name}={peer.host.address}:{PEER}"
                for peer in self.nodes
                if peer is not node
            ]

    def of(self, region: str) -> list[Node]:
        """The nodes of a region."""
        return [node for node in self.nodes if node.region == region]

    def hosts(self, *regions: str) -> list[Host]:
        """Those of regions."""
        return [node.host for region in regions for node in self.of(region)]

    def healthy(self) -> bool:
        """Whether all find all healthy."""
        return all(node.states() == dict.fromkeys(REGIONS, "healthy") for node in self.nodes)

    def start(self) -> None:
        """Start all and wait until they have met."""
        library = preload.build(self.folder)
        for node in self.nodes:
            node.launch(library)
        try:
            eventually(self.healthy, seconds=START_SECONDS, what="all have met")
        except AssertionError as error:
            raise AssertionError(f"{error}\n" + "\n".join(node.output() for node in self.nodes)) from None

    def mend(self) -> None:
        """Have nothing fail any more."""
        self.network.heal()
        for node in self.nodes:
            node.switches.set()

    def end(self) -> None:
        """End all processes."""
        for node in self.nodes:
            node.end()

    @contextmanager
    def written(self, regions: Iterable[str]) -> Iterator[None]:
        """Have a client at each node of these regions write all the time."""
        over = threading.Event()

        def write(node: Node) -> None:
            with redis.Redis(node.host.address, REDIS, socket_timeout=5.0, socket_connect_timeout=5.0) as there:
                while not over.wait(WRITE_SECONDS):
                    try:
                        there.set(f"{node.name}:{time.monotonic_ns() % 1000}", "x")
                    except redis.RedisError:
                        continue  # it is ill

        threads = [threading.Thread(target=write, args=(node,)) for region in regions for node in self.of(region)]
        for thread in threads:
            thread.start()
        try:
            yield
        finally:
            over.set()
            for thread in threads:
                thread.join()


@dataclass(frozen=True)
class Fault:
    """What fails, and what has to be found: `state` is that in which the second region stays after at most `changes`
    changes. The others have to be healthy all the time, for all but the second region's own nodes.

    `nodes`: how many that region has; `idle`: nobody writes there, though it gets what is written elsewhere.
    """

    begin: Callable[[Cluster], object]
    state: str
    changes: int
    nodes: int = 1
    idle: bool = False


def _set(cluster: Cluster, **how: Any) -> None:
    """Have the first node of the second region suffer; in most clusters it is the only one."""
    cluster.of(BAD)[0].switches.set(**how)


def _lose(cluster: Cluster, percent: int, *, back: bool) -> None:
    there, here = cluster.hosts(BAD), cluster.hosts(NEAR)
    cluster.network.lose(here, there, percent)
    if back:
        cluster.network.lose(there, here, percent)


FAULTS: Final[dict[str, Fault]] = {
    # Of one node. Where a region has no other, what takes that long is as good as down.
    "slow-disk": Fault(partial(_set, sync_ms=(1200, 3000)), "degraded", 1, nodes=3),
    "stalling-disk": Fault(partial(_set, sync_ms=(1200, 8000)), "unhealthy", 3),
    "hanging-disk": Fault(partial(_set, hangs=True), "unhealthy", 1),
    # It answers all but those who write: also its own probe of the disk is well.
    "stuck-writes": Fault(partial(_set, stuck=True), "unhealthy", 1, idle=True),
    "loss": Fault(partial(_lose, percent=30, back=True), "healthy", 0),
    "one-way-cut": Fault(partial(_lose, percent=100, back=False), "healthy", 0),
    # The node holds the step back and keeps replicating, but reports it.
    "clock-ahead": Fault(partial(_set, clock_ms=JUMP_MS), "degraded", 1, nodes=3),
    "clock-behind": Fault(partial(_set, clock_ms=-JUMP_MS), "degraded", 1, nodes=3),
    "clocks-ahead": Fault(partial(_set, clock_ms=JUMP_MS), "degraded", 1),
    "clocks-behind": Fault(partial(_set, clock_ms=-JUMP_MS), "degraded", 1),
}


@dataclass
class Record:
    """What was seen while a fault lasted: by node and region each change, and each set of regions that served."""

    began: float = field(default_factory=time.monotonic)
    changes: dict[tuple[str, str], list[str]] = field(default_factory=lambda: defaultdict(list))
    served: list[tuple[float, frozenset[str]]] = field(default_factory=list)
    known: dict[str, int] = field(default_factory=dict)
    starved: float = 0.0  # the longest that a node has waited for a processor between two looks
    _waited: dict[str, float] = field(default_factory=dict)

    def look(self, cluster: Cluster, port: int) -> None:
        """Note what is new."""
        seconds = time.monotonic() - self.began
        for node in cluster.nodes:
            waited = node.waited()
            self.starved = max(self.starved, waited - self._waited.get(node.name, waited))
            self._waited[node.name] = waited
        found = frozenset(serving(port))
        if not self.served or self.served[-1][1] != found:
            self.served.append((seconds, found))
        for node in cluster.nodes:
            events = (node.health() or {"events": []})["events"]
            known = self.known.get(node.name, 0)
            self.known[node.name] = max(known, len(events))
            for event in events[known:]:
                if event["before"] != event["after"]:
                    why = "; ".join(event["reasons"])
                    self.changes[node.name, event["region"]] += [f"{seconds:6.1f} s {event['after']}: {why}"]

    def wrong(self, cluster: Cluster, fault: Fault, served: set[str]) -> list[str]:
        """What should not have been, in words. `served`: where clients were to be sent in the end."""
        wrong = []
        # One that stalls or is cut off may find anything: nobody else goes by it.
        ill = {cluster.of(BAD)[0].name} if fault.state != "healthy" else set()
        for (name, region), changes in self.changes.items():
            allowed = fault.changes if region == BAD else 0
            if len(changes) > allowed and name not in ill:
                wrong.append(f"{name} has found {region} to change {len(changes)} times, not {allowed}")
        wrong += [
            f"{node.name} finds {BAD} {state}, not {fault.state}"
            for node in cluster.nodes
            if node.region != BAD and (state := node.states().get(BAD)) != fault.state
        ]
        if not all(regions >= served for _, regions in self.served) or self.served[-1][1] != served:
            wrong.append(f"the name server didn't always send clients to {', '.join(sorted(served))}")
        return wrong

    def told(self) -> str:
        """All of it, for people."""
        lines = [f"  {name} on {region}: {each}" for (name, region), found in self.changes.items() for each in found]
        return "\n".join([*lines, *(f"  served {at:6.1f} s {', '.join(sorted(names))}" for at, names in self.served)])


def suffer(cluster: Cluster, port: int, name: str, seconds: float) -> str:
    """Have a cluster whose name server is at `port` suffer a fault for so long, and recover; what was seen.

    It lasts longer where it takes longer to be found. Raises AssertionError with what was wrong.
    """
    fault, record, after = FAULTS[name], Record(), Record()
    record.look(cluster, port)
    record.changes.clear()  # from before
    after.known = record.known
    wanted = {*REGIONS} - ({BAD} if fault.state == "unhealthy" else set())

    def found() -> bool:
        record.look(cluster, port)
        states = {node.states().get(BAD) for node in cluster.nodes if node.region != BAD}
        return states == {fault.state} and record.served[-1][1] == wanted

    def healthy() -> bool:
        after.look(cluster, port)
        return cluster.healthy() and after.served[-1][1] == {*REGIONS}

    wrong = []
    fault.begin(cluster)
    try:
        eventually(found, seconds=FOUND_SECONDS, what=f"{BAD} is {fault.state}")
        while time.monotonic() - record.began < seconds:
            record.look(cluster, port)
            time.sleep(LOOK_SECONDS)
    except AssertionError as error:
        wrong.append(str(error))
    wrong += record.wrong(cluster, fault, wanted)
    cluster.mend()
    after.began = time.monotonic()
    try:
        eventually(healthy, seconds=BACK_SECONDS, what="all are healthy again")
    except AssertionError as error:
        wrong.append(str(error))
    told = f"{name}, for {seconds:g} s\n{record.told()}\n  over\n{after.told()}"
    starved = max(record.starved, after.starved)
    if wrong and starved > STARVED_SECONDS:
        wrong.append(
            f"but a node had to wait {starved:.1f} s for a processor: repeat it when the machine has less to do"
        )
    assert not wrong, "\n".join([told, *(f"  WRONG: {each}" for each in wrong)])
    return told


@contextmanager
def running_cluster(folder: Path, nodes: int = 1) -> Iterator[tuple[Cluster, int]]:
    """A cluster whose regions have met, `nodes` in the one that is to fail, and the port of its name server."""
    with private_network() as network, ExitStack() as stack:
        cluster = Cluster(folder, network, nodes)
        stack.callback(cluster.end)
        with _starting:
            cluster.start()
        sources = [f"{node.host.address}:{HTTP}" for node in cluster.nodes]
        port = stack.enter_context(running_name_server(folder, REGIONS, sources))
        eventually(lambda: serving(port) == {*REGIONS}, what="clients are sent everywhere")
        yield cluster, port


def play(name: str, seconds: float) -> str:
    """`suffer`, in a cluster of its own."""
    fault = FAULTS[name]
    with (
        tempfile.TemporaryDirectory(prefix="everwrite-grey-") as folder,
        running_cluster(Path(folder), fault.nodes) as (cluster, port),
        cluster.written([region for region in REGIONS if region != BAD or not fault.idle]),
    ):
        return suffer(cluster, port, name, seconds)


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--fault", nargs="+", choices=FAULTS, default=[*FAULTS], metavar="NAME", help=", ".join(FAULTS))
    parser.add_argument("--minutes", type=float, default=10.0, help="how long each lasts")
    parser.add_argument("--at-once", type=int, default=2, help="clusters that run at the same time")
    arguments = parser.parse_args()
    failed = 0

    with ThreadPoolExecutor(arguments.at_once) as pool:
        for running in [pool.submit(play, name, 60 * arguments.minutes) for name in arguments.fault]:
            try:
                print(running.result(), flush=True)
            except AssertionError as error:
                failed += 1
                print(error, flush=True)
    print(f"{len(arguments.fault) - failed} of {len(arguments.fault)} faults were judged right")
    return int(failed > 0)


if __name__ == "__main__":
    sys.exit(main())
