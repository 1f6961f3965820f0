"""Everwrite's processes, for tests: started on free ports in a temporary folder, and always ended by their pids."""

from __future__ import annotations

import http.client
import json
import os
import shutil
import signal
import subprocess
import sys
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager
from pathlib import Path
from typing import Any, NoReturn, Self

import psutil
import pytest
import redis
from redis.backoff import NoBackoff
from redis.retry import Retry

from everwrite.crdt.tokens import encode_token
from everwrite.server.common.settings import certs
from everwrite.server.common.settings.node_config import NodeConfig
from everwrite.server.common.settings.token_keys import read_token_keys
from everwrite.server.tools.labs import control as lab_control
from everwrite.server.tools.labs.plan import REGIONS as ALL_REGIONS
from tests.cluster.links import Links
from tests.support import eventually
from tests.support.ports import free_base

HOST = "127.0.0.1"
REGIONS = ALL_REGIONS[:3]
PAIRS = (("us-east", "eu-west"), ("eu-west", "apac"), ("us-east", "apac"))
# The command `everwrite`, wherever its script lies.
EVERWRITE = [sys.executable, "-P", "-m", "everwrite"]
LAB_OFFSETS = [100 * region + 10 * node + port for region in range(8) for node in range(3) for port in (1, 2, 3)]
NODE_OFFSETS = [1, 2, 3]
# Bounds of a hang, far above what anything takes.
READY_SECONDS = 60.0
DRAIN_SECONDS = 30.0
PROGRAMS_REQUIRED = bool(os.environ.get("EVERWRITE_TEST_REQUIRE_PROGRAMS"))


def environment() -> dict[str, str]:
    """This process's environment, for one that runs in another folder and prints to a file."""
    changed = {"NO_COLOR": "1", "COLUMNS": "120"}
    if paths := os.environ.get("PYTHONPATH"):
        changed["PYTHONPATH"] = os.pathsep.join(str(Path(path).resolve()) for path in paths.split(os.pathsep))
    return os.environ | changed


def lacks(message: str) -> NoReturn:
    """Skip a test that needs something optional, or fail it where CI has installed everything.

    The run's summary shows `message`, so it should say how to get what is missing.
    """
    if PROGRAMS_REQUIRED:
        pytest.fail(message)
    pytest.skip(message)


def program(name: str, packages: str = "redis-tools, redis-server") -> str:
    """The path of a program that the test needs from the system; `packages` are those of Debian that have it."""
    return shutil.which(name) or lacks(f"{name} is not on the PATH (Debian: {packages})")


def everwrite(
    *arguments: str, cwd: Path, check: bool = True, seconds: float = READY_SECONDS, python: str = sys.executable
) -> subprocess.CompletedProcess[str]:
    """Run the command to its end, which must come within so many seconds."""
    outcome = subprocess.run(
        [python, *EVERWRITE[1:], *arguments],
        cwd=cwd,
        env=environment(),
        stdin=subprocess.DEVNULL,
        capture_output=True,
        text=True,
        timeout=seconds,
        check=False,
    )
    if check:
        assert outcome.returncode == 0, f"everwrite {' '.join(arguments)}\n{outcome.stdout}{outcome.stderr}"
    return outcome


def http_get(port: int, path: str, *, host: str = HOST, seconds: float = 10.0) -> tuple[int, bytes]:
    """Status and body; status 0 when nothing answers within so many seconds."""
    connection = http.client.HTTPConnection(host, port, timeout=seconds)
    try:
        connection.request("GET", path)
        response = connection.getresponse()
        return response.status, response.read()
    except OSError as error:
        return 0, str(error).encode()
    finally:
        connection.close()


def client(port: int, **options: Any) -> redis.Redis:
    """A redis-py client that never sends anything twice."""
    return redis.Redis(HOST, port, retry=Retry(NoBackoff(), 0), socket_timeout=READY_SECONDS, **options)


class Background:
    """One command running in the background, with its output in a file, and more variables in its environment."""

    def __init__(
        self,
        arguments: list[str],
        folder: Path,
        name: str,
        variables: Mapping[str, str] | None = None,
        *,
        python: str = sys.executable,
    ) -> None:
        self.log = folder / f"{name}.log"
        self._output = self.log.open("ab")
        self.process = subprocess.Popen(
            [python, *EVERWRITE[1:], *arguments],
            cwd=folder,
            env=environment() | dict(variables or {}),
            stdin=subprocess.DEVNULL,
            stdout=self._output,
            stderr=subprocess.STDOUT,
        )

    def output(self) -> str:
        """All that it and its children printed so far."""
        return self.log.read_text(encoding="utf-8", errors="replace")

    def descendants(self) -> list[psutil.Process]:
        """The processes that it started and that run."""
        try:
            return psutil.Process(self.process.pid).children(recursive=True)
        except psutil.NoSuchProcess:
            return []

    def wait_ready(self, ports: list[int], path: str = "/readyz") -> None:
        """Wait until `path` answers 200 on all the HTTP ports."""

        def all_ready() -> bool:
            if self.process.poll() is not None:
                raise AssertionError(f"ended with status {self.process.returncode}\n{self.output()}")
            return all(http_get(port, path)[0] == 200 for port in ports)

        try:
            eventually(all_ready, seconds=READY_SECONDS, what="all nodes are ready")
        except AssertionError as error:
            answers = [http_get(port, path) for port in ports]
            raise AssertionError(f"{error}\n{answers}\n{self.output()}") from None

    def stop(self, number: int) -> int:
        """Signal it, wait for its end, and return its exit status."""
        self.process.send_signal(number)
        try:
            return self.process.wait(DRAIN_SECONDS)
        except subprocess.TimeoutExpired:
            raise AssertionError(f"still runs {DRAIN_SECONDS:g} s after signal {number}\n{self.output()}") from None

    def end(self) -> None:
        """End it and what it started, whatever state they are in."""
        processes = self.descendants()
        self.process.kill()
        self.process.wait()
        for process in processes:
            try:
                process.kill()
                process.wait(DRAIN_SECONDS)
            except psutil.NoSuchProcess:
                continue
        self._output.close()


class Node:
    """`everwrite serve` on free ports; without peers unless `options` name some."""

    def __init__(self, folder: Path, *options: str, region: str = "local") -> None:
        self.region = region
        base = free_base(NODE_OFFSETS)
        self.folder = folder
        self.name = folder.name
        self.redis_port, self.http_port, self.peer_port = (base + offset for offset in NODE_OFFSETS)
        self.options = [*options]
        self.python = sys.executable  # the interpreter, and thus the installed version, of the next start
        self.spreads = True  # more data nodes than replicas make a sharded region
        self.variables: dict[str, str] = {}  # added to its environment
        self._background: Background | None = None

    @property
    def background(self) -> Background:
        assert self._background is not None, "the node was not started"
        return self._background

    @property
    def process(self) -> psutil.Process:
        return psutil.Process(self.background.process.pid)

    def start(self) -> Self:
        """Start it and wait until it listens. Without a quorum of its region it is not ready then."""
        self.launch()
        return self.wait_started()

    def wait_started(self) -> Self:
        """Wait until it listens."""
        self.background.wait_ready([self.http_port], "/v1/status")
        eventually(lambda: json.loads(http_get(self.http_port, "/v1/status")[1])["state"] != "starting")
        return self

    @property
    def is_running(self) -> bool:
        return self._background is not None and self._background.process.poll() is None

    def launch(self, *options: str) -> None:
        """Start it with these further options, and don't wait."""
        self.end()
        ports = [
            f"--redis-port={self.redis_port}",
            f"--http-port={self.http_port}",
            f"--peer-port={self.peer_port}",
        ]
        # The previous release always spreads, and has no such setting.
        spread = ["--spread=true"] * (self.spreads and self.python == sys.executable)
        arguments = ["serve", "--data=data", *ports, *spread, *self.options, *options]
        self._background = Background(arguments, self.folder, "node", self.variables, python=self.python)

    def wait_ready(self) -> Self:
        self.background.wait_ready([self.http_port])
        return self

    def client(self, **options: Any) -> redis.Redis:
        return client(self.redis_port, **options)

    def end(self) -> None:
        if self._background is not None:
            self._background.end()
            self._background = None


class Region:
    """Several `everwrite serve` that are the nodes of one region, each a peer of all others, on free ports.

    Each has a folder of its own below `folder`; what it prints is in `<folder>/<name>-<n>/node.log`. Where there are
    `links` the nodes reach each other through these. Regions that are to know each other have one folder, and those
    that are there already are `beside` the new one.
    """

    def __init__(
        self,
        folder: Path,
        nodes: int = 3,
        *options: str,
        api: int = 0,
        name: str = "local",
        links: Links | None = None,
        beside: Sequence[Region] = (),
    ) -> None:
        self.name = name
        self.nodes: list[Node] = []
        self.links = links
        self._folder = folder
        self._options = options
        self.api: list[Node] = []  # nodes without data
        self._retired: list[Node] = []
        self._far = [node for region in beside for node in region.nodes]
        self._others = [*beside]
        for region in beside:
            region._others.append(self)
        if not beside:
            certs.init_authority(folder / "certs")
            certs.add_token_key(folder / "certs")
        for number in range(nodes):
            self.nodes.append(self._make(f"{name}-{number}"))
        for number in range(api):
            self.api.append(self._make(f"api-{number}"))
        for node in self.nodes + self.api:
            node.options += [self._configured(node)] if api else self._peers_of(node)
            for far in self._far:
                node.options += [] if api else [self._peer(node, far.region, far)]
                far.options.append(self._peer(far, name, node))

    def _make(self, name: str) -> Node:
        (self._folder / name).mkdir()
        files = certs.make_node(self._folder / "certs", region=self.name, node=name)
        keys = [f"--certs-ca={files.ca}", f"--certs-cert={files.cert}", f"--certs-key={files.key}"]
        keys.append(f"--token-keys={self._folder / 'certs' / 'tokens.key'}")
        options = [f"--region={self.name}", f"--node={name}", *keys, *self._options]
        return Node(self._folder / name, *options, region=self.name)

    def token(self, positions: Mapping[int, int]) -> bytes:
        """A session's token for these positions, signed as the nodes do it."""
        key, *_ = read_token_keys(self._folder / "certs" / "tokens.key", NodeConfig().cluster)
        return encode_token(positions, key)

    def _peers_of(self, node: Node) -> list[str]:
        return [self._peer(node, self.name, peer) for peer in self.nodes if peer is not node]

    def _peer(self, node: Node, region: str, peer: Node) -> str:
        port = peer.peer_port if self.links is None else self.links.port(node.name, peer)
        return f"--peer={region}/{peer.name}={HOST}:{port}"

    def _configured(self, node: Node) -> str:
        """A file of peers, since flags don't say which of them store nothing."""
        file = node.folder / "everwrite.toml"
        tables = [
            f'[[peers]]\nregion = "{peer.region}"\nnode = "{peer.name}"\naddress = "{HOST}:{peer.peer_port}"\n'
            f'roles = ["{"api" if peer in self.api else "data"}"]\n'
            for peer in self.nodes + self.api + self._far
            if peer is not node
        ]
        file.write_text(f'roles = ["{"api" if node in self.api else "data"}"]\n' + "\n".join(tables))
        return f"--config={file}"

    def join(self, name: str) -> Node:
        """Start another node that is to be added to the ring; it takes requests."""
        return self.launch_joining(name).wait_started()

    def launch_joining(self, name: str, *options: str) -> Node:
        """Like `join`, with more options, and without waiting."""
        node = self._make(name)
        node.options += [*self._peers_of(node), "--join=true", *options]
        self.nodes = [*self.nodes, node]
        node.launch()
        return node

    def leave(self, node: Node) -> None:
        """Ask a node nothing any more; it goes on running."""
        self.nodes = [each for each in self.nodes if each is not node]
        self._retired.append(node)

    def start(self) -> Self:
        """Start all nodes and wait until each counts on all for a quorum. The first region founds the cluster."""
        founds = self._others and not any(node.is_running for region in self._others for node in region.nodes)
        for node in self.nodes + self.api:
            can_found = node.python == sys.executable and not (node.folder / "data").exists()
            node.launch(*["--found-cluster=true"] if founds and can_found else [])
        for node in self.nodes + self.api:
            node.wait_ready()
        self.wait_whole()
        return self

    def statuses(self) -> list[dict[str, Any]]:
        """What each node says of itself."""
        return [json.loads(http_get(node.http_port, "/v1/status")[1]) for node in self.nodes]

    def wait_connected(self) -> None:
        """Wait until each node has both connections with every other."""

        def connected() -> bool:
            return all(peer["connected"] for status in self.statuses() for peer in status["peers"])

        eventually(connected, seconds=READY_SECONDS, what="all nodes are connected")

    def wait_whole(self) -> None:
        """Wait until each node counts on all of them for a quorum."""

        def whole() -> bool:
            figures = [status["replication"] for status in self.statuses()]
            return all(each["region_alive"] == len(self.nodes) and not each["recovering"] for each in figures)

        eventually(whole, seconds=READY_SECONDS, what="all nodes take part")

    def leadership(self) -> list[dict[str, Any]]:
        """What each node says of its ring and the leaders."""
        return [json.loads(http_get(node.http_port, "/v1/ring")[1]) for node in self.nodes]

    def wait_leaders(self) -> None:
        """Wait until leases are active, and each node knows a leader for every partition."""

        def led() -> bool:
            return all(each["leases_active"] and not each["partitions_without_leader"] for each in self.leadership())

        eventually(led, seconds=READY_SECONDS, what="every partition has a leader")

    def quiet(self) -> bool:
        """Whether all that the nodes have written is where their links are to carry it."""
        peers = [peer for status in self.statuses() for peer in status["peers"]]
        return all(
            (peer["connected"] or peer["region"] != self.name)
            and not peer["resyncing"]
            and (peer["standby"] or peer["lag_changes"] == 0)
            for peer in peers
        )

    def stop(self) -> dict[str, Path]:
        """Stop the nodes as an operator would; where the store of each is."""
        for node in self.nodes:
            node.background.process.send_signal(signal.SIGTERM)
        for node in self.nodes:
            assert node.background.process.wait(DRAIN_SECONDS) == 0, node.background.output()
        return {node.name: node.folder / "data" for node in self.nodes}

    def end(self) -> None:
        """End all its processes."""
        for node in self.nodes + self.api + self._retired:
            node.end()


def add_witness(folder: Path, regions: Sequence[Region]) -> Node:
    """The witness of the regions in `folder`, not yet started. Their nodes know it from their next start on."""
    (folder / "witness-0").mkdir()
    files = certs.make_node(folder / "certs", region="witness", node="witness-0")
    keys = f"--certs-ca={files.ca}", f"--certs-cert={files.cert}", f"--certs-key={files.key}"
    options = "--region=witness", "--node=witness-0", "--roles=witness", *keys
    witness = Node(folder / "witness-0", *options, region="witness")
    for region in regions:
        for node in region.nodes:
            node.options.append(f"--witness=witness@{HOST}:{witness.peer_port}")
    return witness


class Lab:
    """`everwrite lab` on free ports: three regions, with one node each unless told otherwise."""

    def __init__(
        self,
        folder: Path,
        *,
        wan: bool = False,
        nodes: int = 1,
        regions: int = 3,
        base_port: int | None = None,
        topology: str = "mesh",
        options: Sequence[str] = (),
    ) -> None:
        self.options = options
        self.folder = folder
        self.data = folder / "lab"
        self.wan = wan
        self.topology = topology
        self.nodes = nodes
        self.regions = ALL_REGIONS[:regions]
        used = {
            100 * region + 10 * node + port for region in range(regions) for node in range(nodes) for port in (1, 2, 3)
        }
        self.base_port = free_base(sorted({*LAB_OFFSETS, *used})) if base_port is None else base_port
        self._background: Background | None = None
        self._clients: list[redis.Redis] = []

    @property
    def background(self) -> Background:
        assert self._background is not None, "the lab was not started"
        return self._background

    def port(self, region: str, kind: str = "redis", node: int = 0) -> int:
        """A port of a node of the region."""
        offset = {"redis": 1, "http": 2, "peer": 3}[kind]
        return self.base_port + 100 * ALL_REGIONS.index(region) + 10 * node + offset

    def start(self) -> Self:
        """Start it and wait until all nodes are ready."""
        self.end()
        arguments = ["lab", f"--data={self.data}", f"--base-port={self.base_port}", f"--nodes={self.nodes}"]
        arguments += [f"--regions={len(self.regions)}", f"--topology={self.topology}", "--set=spread=true"]
        arguments += self.options
        self._background = Background(arguments + ([] if self.wan else ["--no-wan"]), self.folder, "lab")
        if len(self.regions) * self.nodes > 12:  # polling so many nodes would slow their start
            started = self._background
            eventually(lambda: "everwrite lab" in started.output() or started.process.poll(), seconds=3 * READY_SECONDS)
        self._background.wait_ready(
            [self.port(region, "http", node) for region in self.regions for node in range(self.nodes)]
        )
        return self

    def stop(self) -> None:
        """Ctrl-C; it must drain and end with status 0."""
        self._close_clients()
        nodes = self.background.descendants()
        status = self.background.stop(signal.SIGINT)
        assert status == 0, self.background.output()
        assert [process for process in nodes if process.is_running()] == [], "nodes outlive the lab"

    def end(self) -> None:
        """End all its processes."""
        self._close_clients()
        if self._background is not None:
            self._background.end()
            self._background = None

    def _close_clients(self) -> None:
        for each in self._clients:
            each.close()
        self._clients.clear()

    def client(self, region: str, node: int = 0) -> redis.Redis:
        """A client of one node, closed with the lab."""
        self._clients.append(client(self.port(region, node=node)))
        return self._clients[-1]

    def clients(self) -> list[redis.Redis]:
        """One client a region, in the order of its regions."""
        return [self.client(region) for region in self.regions]

    def command(self, *arguments: str, check: bool = True) -> subprocess.CompletedProcess[str]:
        """`everwrite lab ...` from another terminal."""
        return everwrite("lab", *arguments, f"--data={self.data}", cwd=self.folder, check=check)

    def control(self, command: str, *arguments: str) -> None:
        """Cut, heal, kill or start like `command`, without the cost of a CLI process."""
        lab_control.call(self.data, command, list(arguments), timeout_seconds=2 * READY_SECONDS)

    def status(self) -> Any:
        """What `everwrite lab status` says, decoded."""
        return json.loads(self.command("status", "--output=json").stdout)

    @contextmanager
    def ordering_locally(self) -> Iterator[None]:
        """Let every region run ordered commands, so that they can conflict."""

        def choose(value: str) -> None:
            address = f"--node={HOST}:{self.port(self.regions[0], 'http')}"
            words = "config", "set", f"replication.ordering={value}", "--yes", address
            eventually(lambda: everwrite(*words, cwd=self.folder, check=False).returncode == 0, seconds=READY_SECONDS)
            ports = [self.port(region, "http", node) for region in self.regions for node in range(self.nodes)]
            eventually(lambda: all((http_get(at, "/v1/homes/ordered")[1][:2] == b"[]") == bool(value) for at in ports))

        choose("local")
        yield
        choose("")

    def cut_all(self) -> None:
        """Cut every link: each region is alone."""
        for one, other in PAIRS:
            self.control("cut", one, other)

    def heal(self) -> None:
        """Restore every link."""
        self.control("heal")


@contextmanager
def running_node(folder: Path, *options: str) -> Iterator[Node]:
    """A ready node that is ended with the block."""
    node = Node(folder, *options)
    try:
        yield node.start()
    finally:
        node.end()


@contextmanager
def running_region(
    folder: Path, nodes: int = 3, *options: str, api: int = 0, links: Links | None = None
) -> Iterator[Region]:
    """The connected nodes of one region, ended with the block."""
    region = Region(folder, nodes, *options, api=api, links=links)
    try:
        yield region.start()
    finally:
        region.end()


@contextmanager
def running_lab(
    folder: Path, *, wan: bool = False, nodes: int = 1, regions: int = 3, topology: str = "mesh"
) -> Iterator[Lab]:
    """A ready lab that is ended with the block."""
    lab = Lab(folder, wan=wan, nodes=nodes, regions=regions, topology=topology)
    try:
        yield lab.start()
    finally:
        lab.end()
