"""Run a multi-region lab from Python, to test an application through partitions and region failures.

`everwrite.pytest_plugin` offers it as a fixture.
"""

import json
import os
import random
import socket
import subprocess
import sys
import tempfile
import threading
import time
from collections.abc import Callable, Mapping
from contextlib import ExitStack, suppress
from functools import partial
from pathlib import Path
from typing import Any, Final, Self

from everwrite.errors import LabError, NotRunningError
from everwrite.server.common.util import http_client
from everwrite.server.tools.labs import control
from everwrite.server.tools.labs.plan import LabPlan
from everwrite.server.tools.labs.settings import settings_for

__all__ = ["Lab", "LabError"]

HOST: Final = "127.0.0.1"
# Below the ephemeral range, so that no outgoing connection takes the port of a killed node.
BASE_PORTS: Final = range(8000, 11_200, 10)
START_SECONDS: Final = 180.0
STOP_SECONDS: Final = 15.0
POLL_SECONDS: Final = 0.05


class Lab:
    """A cluster of several regions on loopback, which runs inside a `with` block.

    `regions` (2 to 12), `nodes` (per region), `wan` (latency between regions), `topology` and `base_port` are the
    options of `everwrite lab`; without `base_port` it finds free ports. `settings` maps node settings to their values
    as `--set` takes them. `data` is the lab's directory, by default a temporary one.

    Raises `ConfigError` for an invalid argument. Entering the block and every method raise `LabError` on failure,
    such as an unknown region.
    """

    def __init__(
        self,
        *,
        regions: int = 3,
        nodes: int = 1,
        wan: bool = False,
        topology: str = "mesh",
        settings: Mapping[str, str | int] | None = None,
        data: str | os.PathLike[str] | None = None,
        base_port: int | None = None,
    ) -> None:
        self._make_plan = partial(LabPlan, regions=regions, nodes=nodes, wan=wan, topology=topology)
        self._plan = self._make_plan() if base_port is None else self._make_plan(base_port=base_port)
        given = [f"{name}={value}" for name, value in (settings or {}).items()]
        settings_for(self._plan, given)
        self._options = [f"--regions={regions}", f"--nodes={nodes}", f"--topology={topology}"]
        self._options += ["--wan" if wan else "--no-wan", *(f"--set={each}" for each in given)]
        self._data, self._base_port = data, base_port
        self._folder: Path | None = None
        self._cleanup = ExitStack()

    def __enter__(self) -> Self:
        """Start the lab, and wait until all nodes are ready and connected."""
        if self._folder is not None:
            raise LabError("this lab is running already")
        with ExitStack() as stack:
            scratch = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="everwrite-")))
            folder = scratch / "lab" if self._data is None else Path(self._data).absolute()
            base_port = self._reserve_ports(stack) if self._base_port is None else self._base_port
            self._plan = self._make_plan(base_port=base_port)
            command = [sys.executable, "-P", "-m", "everwrite", "lab", f"--data={folder}", f"--base-port={base_port}"]
            # The kernel ties a child's life to the thread that started it.
            if threading.current_thread() is threading.main_thread():
                command.append(f"--parent-pid={os.getpid()}")
            with (log := scratch / "lab.log").open("wb") as output:
                process = subprocess.Popen(
                    command + self._options, stdin=subprocess.DEVNULL, stdout=output, stderr=output
                )
            stack.callback(_stop, process)
            _wait(partial(_why_not_ready, process, folder, log), START_SECONDS, "the lab has not started")
            self._folder, self._cleanup = folder, stack.pop_all()
        return self

    def __exit__(self, *_: object) -> None:
        """Stop all nodes, and remove a temporary directory."""
        self._folder = None
        self._cleanup.close()

    @property
    def regions(self) -> tuple[str, ...]:
        """The regions' names: `us-east`, `eu-west`, `apac` and so on."""
        return self._plan.regions

    @property
    def data(self) -> Path:
        """The running lab's directory, with each node's data and log."""
        self._check_running()
        assert self._folder is not None
        return self._folder

    def url(self, region: str) -> str:
        """The `redis://` URL of a region's first node, or of a node such as `us-east/1`."""
        self._check_running()
        return f"redis://{HOST}:{self._plan.find(region)[0].redis_port}"

    def http_url(self, region: str) -> str:
        """As `url`, for the HTTP API and the dashboard."""
        self._check_running()
        return f"http://{HOST}:{self._plan.find(region)[0].http_port}"

    def cut(self, region: str, other: str | None = None) -> None:
        """Isolate a region, or cut only its links to `other`, which a third region bypasses after a few seconds."""
        for each in [name for name in self.regions if name != region] if other is None else [other]:
            self._call("cut", region, each)

    def kill(self, region: str) -> None:
        """Crash a region's nodes, or one node such as `us-east/1`, with SIGKILL. Their data stays."""
        self._call("kill", region)

    def start(self, region: str) -> None:
        """Restart a killed region or node, and wait until it answers."""
        self._call("start", region)

    def heal(self) -> None:
        """Restore all links, and restart all killed nodes."""
        self._call("recover")

    def converged(self, timeout: float = 60.0) -> bool:
        """Wait until every region has all writes that were acknowledged before the call, and return True.

        Raises `LabError` with the cause after `timeout` seconds, for example while a region is cut off or down.
        """
        self._check_running()
        deadline = time.monotonic() + timeout
        _wait(partial(self._why_not_converged, deadline), timeout, "the regions have not converged")
        return True

    def _why_not_converged(self, deadline: float) -> str:
        status = self._call("overview").status
        assert status is not None
        if cause := _fault_in(status):
            return cause

        def ask(method: str) -> Any:
            seconds = max(1.0, deadline - time.monotonic())
            node = HOST, status.nodes[0].http_port
            return json.loads(http_client.request(node, method, "/v1/regions/converged", None, seconds)[1])

        try:
            proof = ask("POST")
            while proof.get("state") == "running" and time.monotonic() < deadline:
                time.sleep(POLL_SECONDS)
                proof = ask("GET")
        except OSError as error:
            return f"{status.nodes[0].node} does not answer: {error}"
        return "" if proof.get("state") == "done" else proof.get("reason") or "their comparison has not finished"

    def _check_running(self) -> None:
        if self._folder is None:
            raise NotRunningError("the lab is not running: use it in a `with` block")

    def _call(self, command: str, *arguments: str) -> control.Answer:
        return control.call(self.data, command, list(arguments), timeout_seconds=START_SECONDS)

    def _reserve_ports(self, stack: ExitStack) -> int:
        """Find a base port, and keep the labs of parallel tests off its ports until `stack` closes."""
        for base in random.SystemRandom().sample(BASE_PORTS, len(BASE_PORTS)):
            with suppress(OSError), ExitStack() as locks:
                for place in self._make_plan(base_port=base).places.values():
                    locks.enter_context(socket.socket(socket.AF_UNIX)).bind(f"\0everwrite-lab-{place.redis_port}")
                    for port in (place.redis_port, place.http_port, place.peer_port):
                        socket.create_server((HOST, port)).close()
                stack.enter_context(locks.pop_all())
                return base
        raise LabError(f"no free ports for a lab from {BASE_PORTS.start} on: choose others with `base_port`")


def _wait(obstacle: Callable[[], str], seconds: float, failure: str) -> None:
    deadline = time.monotonic() + seconds
    while cause := obstacle():
        if time.monotonic() >= deadline:
            raise LabError(f"{failure} after {seconds:g} s: {cause}")
        time.sleep(POLL_SECONDS)


def _why_not_ready(process: subprocess.Popen[bytes], folder: Path, log: Path) -> str:
    if process.poll() is not None:
        raise LabError(f"the lab has exited with status {process.returncode}:\n{log.read_text(errors='replace')}")
    # Until then, a look at the directory's lock could keep the lab from taking it.
    with suppress(OSError):
        if json.loads((folder / control.ADDRESS_FILE).read_bytes())["pid"] == process.pid:
            with suppress(LabError):
                status = control.call(folder, "overview", [], timeout_seconds=START_SECONDS).status
                assert status is not None
                return _fault_in(status)
    return "it does not answer"


def _fault_in(status: control.LabStatus) -> str:
    """The first node or link that is not up; empty if all are."""
    faults = [f"{node.node} is {node.state}" for node in status.nodes if node.state != "ready"]
    faults += [
        f"the link from {way.source} to {way.target} is {'cut' if way.cut else 'down'}"
        for way in control.ways(status)
        if way.cut or not way.connected
    ]
    return faults[0] if faults else ""


def _stop(process: subprocess.Popen[bytes]) -> None:
    process.terminate()
    try:
        process.wait(STOP_SECONDS)
    except subprocess.TimeoutExpired:
        process.kill()  # its nodes die with it
        process.wait()
