"""The kinds of workload. Each is a context manager that takes its parameters and a build, and yields a round."""

from __future__ import annotations

import itertools
import subprocess
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import AbstractContextManager, ExitStack, closing, contextmanager, nullcontext
from dataclasses import dataclass
from functools import cached_property
from pathlib import Path
from tempfile import TemporaryDirectory

from bench.harness.processes import cpu_seconds
from bench.tracking.clients import HttpConnection, RedisConnection, exchange
from bench.tracking.comparison import Round
from tests.cluster.processes import HOST, Node, Region
from tests.support import eventually

# The disk's latency is not a property of the build.
OPTIONS = ("--durability=os",)
# The period of most of a node's timers.
IDLE_SECONDS = 1.0
# A new node stores its first configuration and polls more often until then, and the builds' nodes differ in age.
SETTLING_SECONDS = 15.0


class Build:
    """A build's side of a trial. `stack` ends its shared node."""

    def __init__(self, python: str, stack: ExitStack) -> None:
        self.python, self._stack = python, stack

    @cached_property
    def shared_node(self) -> Node:
        """A node for all rows that need only one: a start takes as long as a trial."""
        return self._stack.enter_context(running_nodes(1, self.python))[0]


Workload = Callable[[Build], AbstractContextManager[Round]]


@dataclass(frozen=True)
class Load:
    """`requests` are sent in a cycle. In a round, each of the `connections` sends a pipeline of `depth`.

    The Redis commands of `setup` run first, and then `is_ready` is polled with their connection. The rounds
    begin `settle_seconds` later.
    """

    requests: Sequence[bytes]
    setup: Sequence[bytes] = ()
    depth: int = 1
    connections: int = 48
    http: bool = False
    nodes: int = 1
    is_ready: Callable[[RedisConnection], bool] = bool
    settle_seconds: float = 0.0


@contextmanager
def running_nodes(count: int, python: str) -> Iterator[list[Node]]:
    """A single node or one region with empty stores, ready for requests."""
    with TemporaryDirectory() as folder:
        region = Region(Path(folder), count, *OPTIONS) if count > 1 else None
        with supervised(region.nodes if region else [Node(Path(folder), *OPTIONS)], python) as nodes:
            if region:
                region.start().wait_leaders()
            else:
                nodes[0].start().wait_ready()
            yield nodes


@contextmanager
def supervised(nodes: list[Node], python: str) -> Iterator[list[Node]]:
    """Make the nodes run a build, add their logs to an error, and end them."""
    with ExitStack() as stack:
        for node in nodes:
            node.python = python
            stack.callback(node.end)
        try:
            yield nodes
        except Exception as error:
            for node in nodes:
                for log in node.folder.glob("*.log"):
                    error.add_note(f"{python}, {node.name}:\n{log.read_text(errors='replace')[-2000:]}")
            raise


def cpu_meter(nodes: Sequence[Node]) -> Callable[[], float]:
    """A function that returns the nodes' CPU seconds since its previous call, so that deferred work counts too."""
    pids = [node.process.pid for node in nodes]
    total = sum(map(cpu_seconds, pids))

    def spent() -> float:
        nonlocal total
        previous, total = total, sum(map(cpu_seconds, pids))
        return total - previous

    return spent


@contextmanager
def serving(load: Load, build: Build) -> Iterator[Round]:
    """An operation is a request. Its cost is the CPU time of all nodes, over which the connections are spread."""
    running = running_nodes(load.nodes, build.python) if load.nodes > 1 else nullcontext([build.shared_node])
    with running as nodes, loading(load, nodes, nodes) as run_round:
        yield run_round


@contextmanager
def forwarding(prefix: str, load: Load, build: Build) -> Iterator[Round]:
    """An operation is a request to one of two regions. The other is the home of `prefix`. Both regions' nodes count."""
    with TemporaryDirectory() as folder:
        home = Region(Path(folder), 1, *OPTIONS, name="home")
        away = Region(Path(folder), 1, *OPTIONS, name="away", beside=[home])
        with supervised(home.nodes + away.nodes, build.python) as nodes:
            for node in nodes:
                node.launch()
            for node in nodes:
                node.wait_ready()
            move = [build.python, "-Pm", "everwrite", "home", "move", prefix, home.name]
            move.append(f"--node={HOST}:{home.nodes[0].http_port}")
            # A move is refused until the regions are connected.
            eventually(lambda: subprocess.run(move, check=False).returncode == 0, what="the prefix has a home")
            with loading(load, away.nodes, nodes) as run_round:
                yield run_round


@contextmanager
def loading(load: Load, nodes: list[Node], metered: list[Node]) -> Iterator[Round]:
    """Send a load to `nodes`. A request costs the CPU time of the `metered` nodes."""
    with ExitStack() as stack:
        with closing(RedisConnection(nodes[0].redis_port)) as admin:
            exchange([admin], load.setup, depth=100)
            eventually(lambda: load.is_ready(admin), what="the setup has taken effect")
        time.sleep(load.settle_seconds)
        connections = []
        for node in nodes * (load.connections // len(nodes)):
            connection = HttpConnection(node.http_port) if load.http else RedisConnection(node.redis_port)
            connections.append(stack.enter_context(closing(connection)))
        requests, count, spent = itertools.cycle(load.requests), len(connections) * load.depth, cpu_meter(metered)

        def run_round() -> float:
            exchange(connections, list(itertools.islice(requests, count)), load.depth)
            return spent() / count

        yield run_round


@contextmanager
def embedded(name: str, build: Build) -> Iterator[Round]:
    """A workload of embedded_worker.py."""
    command = [build.python, "-P", Path(__file__).with_name("embedded_worker.py"), name]
    with (
        TemporaryDirectory() as folder,
        subprocess.Popen([*command, folder], stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True) as worker,
    ):

        def run_round() -> float:
            print(file=worker.stdin, flush=True)
            if line := worker.stdout.readline():
                return float(line)
            raise RuntimeError(f"the worker of {build.python} has exited with status {worker.wait()}")

        try:
            run_round()  # waits for its start
            yield run_round
        finally:
            worker.kill()


@contextmanager
def importing(build: Build) -> Iterator[Round]:
    """An operation is `import everwrite` in a new interpreter, without the interpreter's own start."""
    code = "import time; began = time.process_time(); import everwrite; print(time.process_time() - began)"
    yield lambda: float(subprocess.check_output([build.python, "-P", "-c", code]))


@contextmanager
def starting(build: Build) -> Iterator[Round]:
    """An operation is the start of a new node, until it is ready."""
    build.shared_node.wait_ready()  # the first start also compiles bytecode

    def run_round() -> float:
        with running_nodes(1, build.python) as [node]:
            return cpu_seconds(node.process.pid)

    yield run_round


@contextmanager
def idling(build: Build) -> Iterator[Round]:
    """An operation is one second without requests."""
    pid = build.shared_node.process.pid
    settled_at = time.monotonic() + SETTLING_SECONDS

    def run_round() -> float:
        time.sleep(max(settled_at - time.monotonic(), 0))
        began, before = time.monotonic(), cpu_seconds(pid)
        time.sleep(IDLE_SECONDS)
        return (cpu_seconds(pid) - before) / (time.monotonic() - began)

    yield run_round
