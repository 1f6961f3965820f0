"""`everwrite lab`: several regions on this machine, each node a process, every link through a proxy.

The lab starts the nodes, shows how they are, does what commands from other terminals ask, and drains all nodes at
the end. It holds no data: the nodes do, each in its own folder.
"""

import os
import signal
import socket
import sys
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, suppress
from functools import partial
from pathlib import Path
from typing import Any, Protocol

import msgspec
import trio

from everwrite.errors import ConfigError, EverwriteError, LabError, PortInUseError, first_of
from everwrite.server.common.placement.steering import UNKNOWN
from everwrite.server.common.process.descriptors import raise_descriptor_limit
from everwrite.server.common.settings import certs
from everwrite.server.common.settings.config import ENVIRONMENT_PREFIX, NodeConfig
from everwrite.server.common.settings.writer import to_toml
from everwrite.server.tools.labs import control as lab_control
from everwrite.server.tools.labs.control import Answer, LabStatus, LinkStatus, NodeStatus, Request, ways
from everwrite.server.tools.labs.demo_load import DemoLoad
from everwrite.server.tools.labs.pace import SMALL_LAB_NODES, Pace
from everwrite.server.tools.labs.plan import CLUSTER, WITNESS, LabPlan, NodePlace
from everwrite.server.tools.labs.process import Child, get_json
from everwrite.server.tools.labs.proxy import Link
from everwrite.server.tools.labs.regions import LabRegions
from everwrite.util.quantities import plural

__all__ = ["Lab", "LabDisplay", "LabOptions"]

POLL_SECONDS = 0.5
STARTING_POLL_SECONDS = 0.05
STARTING_TELL_SECONDS = 5.0
SETTLE_SECONDS_MAX = 30.0
READY_SECONDS_MAX = 120.0
ANSWER_SECONDS = 2.0
# Together they stay below the 10 s within which a lab ends.
DRAIN_SECONDS = 8.0
KILL_SECONDS = 1.0
# The states of a node that the lab itself ends, and what comes of them.
_STATE_AFTER_END = {"killing": "killed", "stopping": "stopped"}


class LabOptions(msgspec.Struct, frozen=True):
    """What `everwrite lab` was asked for. `command` starts a node when a path of a configuration is appended;
    `settings`: environment variables that all nodes get. `watched`: the view shows every status."""

    data: Path
    plan: LabPlan
    command: tuple[str, ...] = ()
    settings: dict[str, str] = {}
    watched: bool = True


class LabDisplay(Protocol):
    """Where a lab shows what it does."""

    def event(self, text: str) -> None:
        """Something happened that is worth a line."""

    def ready(self, status: LabStatus) -> None:
        """All nodes are ready, for the first time."""

    def show(self, status: LabStatus) -> None:
        """The state of affairs, several times a second."""


class LabNode:
    """One node. Invariant: `child` is None exactly when no process of it runs."""

    def __init__(self, place: NodePlace, folder: Path) -> None:
        self.place = place
        self.folder = folder
        self.state = "stopped"
        self.reasons: list[str] = []
        self.exit_status: int | None = None
        self.child: Child | None = None
        self.report: dict[str, Any] = {}  # of /v1/status, empty when the node doesn't answer
        self.became_ready = trio.Event()
        self.answered = trio.Event()

    @property
    def log(self) -> Path:
        """What the node prints."""
        return self.folder / "node.log"

    def status(self) -> NodeStatus:
        """As shown to people."""
        return NodeStatus(
            region=self.place.region,
            node=self.place.node,
            state=self.state,
            reasons=self.reasons,
            pid=self.child.pid if self.child else None,
            exit_status=self.exit_status,
            redis_port=self.place.redis_port,
            http_port=self.place.http_port,
            peer_port=self.place.peer_port,
            log=str(self.log),
        )

    async def poll(self, timeout_seconds: float = ANSWER_SECONDS) -> None:
        """Ask the node how it is."""
        child = self.child
        if child is None or self.state in _STATE_AFTER_END:
            return
        get = partial(get_json, self.place.http_port, timeout_seconds=timeout_seconds)
        if self.place.region == WITNESS:  # it answers no other route
            ready = await get("/livez")
            report = (200, {"node": self.place.node}) if ready else None
        else:
            ready = await get("/readyz")
            report = await get("/v1/status") if ready else None
        if self.child is not child or self.state in _STATE_AFTER_END:
            return  # it ended meanwhile, or another process took its place
        self.report = report[1] if report and report[0] == 200 and isinstance(report[1], dict) else {}
        if self.report.get("node") == self.place.node:
            self.answered.set()
        if ready and ready[0] == 200 and self.report.get("node") == self.place.node:
            self.state, self.reasons = "ready", []
            self.became_ready.set()
            return
        reasons = ready[1].get("reasons") if ready and isinstance(ready[1], dict) else None
        self.reasons = [str(reason) for reason in reasons] if isinstance(reasons, list) else ["no answer over HTTP"]
        if self.state == "ready" or self.report.get("state") == "ready":
            self.state = "not ready"


class Lab:
    """A running lab. `run` is its whole life."""

    def __init__(self, options: LabOptions, view: LabDisplay) -> None:
        self._folder = options.data
        self._plan = options.plan
        self._command = options.command or (sys.executable, "-P", "-m", "everwrite", "serve")
        self._settings = options.settings
        self._view = view
        self._nodes = {place.node: LabNode(place, options.data / place.node) for place in options.plan.processes}
        self._links: dict[tuple[str, str], Link] = {}
        self._regions = LabRegions(options.plan.regions, self._answering)
        self._pace = Pace(len(self._nodes), watched=options.watched)
        self._patience = max(1.0, len(self._nodes) / SMALL_LAB_NODES)  # nodes share the processors
        self._started = trio.Event()
        self._load = DemoLoad(
            {
                region: [f"127.0.0.1:{place.redis_port}" for place in options.plan.find(region)]
                for region in options.plan.regions
            }
        )
        self._serving = trio.CancelScope()
        self._draining = trio.CancelScope()

    # ---- life ----

    async def run(self) -> int:
        """Start all nodes, serve until a signal says stop, drain. Returns the exit status.

        Raises `ConfigError`, `LockedError` or `PortInUseError` before anything was changed, `LabError` when a node
        doesn't start.
        """
        lab_control.refuse_second(self._folder)
        raise_descriptor_limit()
        self._check_ports()
        _make_folder(self._folder)
        with lab_control.hold(self._folder):
            self._make_certificates()
            self._make_links()
            try:
                return await self._live()
            except* EverwriteError as group:
                error = first_of(group)
            raise error

    async def _live(self) -> int:
        async with trio.open_nursery() as nursery:
            for link in self._links.values():
                nursery.start_soon(link.run)
            nursery.start_soon(self._regions.run, self._pace.pause)
            await nursery.start(self._heed_signals)
            try:
                with self._serving:
                    await self._serve(nursery)
            finally:
                with trio.CancelScope(shield=True):
                    await self._drain()
                nursery.cancel_scope.cancel()
        return 130 if self._draining.cancel_called else 0

    async def _serve(self, nursery: trio.Nursery) -> None:
        """Until cancelled. Nodes live in `nursery`, which outlives this."""
        self._view.event(f"starting {', '.join(self._nodes)}")
        async with self._control(nursery):
            for node in self._nodes.values():
                self._spawn(node, nursery)
            async with trio.open_nursery() as starting:
                starting.start_soon(self._tell_what_is_missing)
                for node in self._nodes.values():
                    starting.start_soon(self._wait_ready, node)
            self._started.set()
            # The nodes need a moment to find each other; a table of links that are all down would alarm, and
            # before a node knows that it lacks nothing of its region it refuses quorums.
            deadline = trio.current_time() + SETTLE_SECONDS_MAX
            while trio.current_time() < deadline:
                if _settled(self._status()) and not self._recovering():
                    break
                await self._pace.starting_pause(STARTING_POLL_SECONDS)
            self._view.ready(self._status())
            while True:
                self._view.show(status := self._status())
                if not _is_well(status):
                    self._pace.hurry()
                await self._pace.pause(POLL_SECONDS)

    def _recovering(self) -> bool:
        return any(node.report.get("replication", {}).get("recovering") for node in self._nodes.values())

    async def _tell_what_is_missing(self) -> None:
        """While nodes start: now and then a line on those that aren't ready."""
        told = trio.current_time()
        while waiting := [node for node in self._nodes.values() if not node.became_ready.is_set()]:
            if trio.current_time() - told >= STARTING_TELL_SECONDS * self._patience:
                told = trio.current_time()
                for node in waiting:
                    self._view.event(f"{node.place.node} isn't ready yet: {'; '.join(node.reasons) or 'starting'}")
            await trio.sleep(STARTING_POLL_SECONDS)

    async def _heed_signals(self, task_status: trio.TaskStatus[None]) -> None:
        with trio.open_signal_receiver(signal.SIGINT, signal.SIGTERM, signal.SIGHUP) as signals:
            task_status.started()
            async for _ in signals:
                if self._serving.cancel_called:
                    self._draining.cancel()
                self._serving.cancel()

    async def _drain(self) -> None:
        self._load.stop()
        running = {node.place.node: node.child for node in self._nodes.values() if node.child is not None}
        if running:
            self._view.event("stopping: every node finishes its accepted requests; Ctrl-C again ends them at once")
        for name, child in running.items():
            self._nodes[name].state = "stopping"
            child.send_signal(signal.SIGTERM)
        with trio.move_on_after(DRAIN_SECONDS), self._draining:
            for child in running.values():
                await child.ended.wait()
        for name, child in running.items():
            if not child.ended.is_set():
                self._view.event(f"{name} didn't end by itself and is killed")
                child.send_signal(signal.SIGKILL)
        with trio.move_on_after(KILL_SECONDS):
            for child in running.values():
                await child.ended.wait()
        self._view.event("stopped")

    # ---- preparation ----

    def _check_ports(self) -> None:
        taken = []
        for place in self._plan.processes:
            for kind in ("redis", "http", "peer"):
                port = getattr(place, f"{kind}_port")
                with socket.socket() as probe:
                    probe.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
                    try:
                        probe.bind(("127.0.0.1", port))
                        probe.listen(1)
                    except OSError as error:
                        taken.append(f"port {port} ({kind} of {place.node}): {error.strerror}")
        if taken:
            raise PortInUseError(
                "\n".join(taken) + "\nstop the process that listens there, or choose other ports with --base-port"
            )

    def _make_certificates(self) -> None:
        folder = self._folder / "certs"
        if not (folder / "ca.key").exists():
            certs.init_authority(folder, cluster=CLUSTER)
        if not (folder / "tokens.key").exists():
            certs.add_token_key(folder)
        for place in self._plan.processes:
            if not certs.node_certs(folder, place.node).key.exists():
                certs.make_node(folder, region=place.region, node=place.node)

    def _make_links(self) -> None:
        for source, target in self._plan.proxied():
            delay_seconds = self._plan.round_trip_ms(source, target) / 2000
            self._links[source.node, target.node] = Link(source.node, target.node, target.peer_port, delay_seconds)

    # ---- nodes ----

    def _spawn(self, node: LabNode, nursery: trio.Nursery) -> None:
        node.folder.mkdir(exist_ok=True)
        file = node.folder / "node.toml"
        ports = {target: link.port for (source, target), link in self._links.items() if source == node.place.node}
        config: NodeConfig = self._plan.config(node.place, ports, join=self._is_new(node))
        file.write_text(
            "# Written by `everwrite lab` at each start of the node: changes here are lost.\n" + to_toml(config),
            encoding="utf-8",
        )
        # A setting in the lab's own environment would override the file, and all nodes would get the same port.
        environment = {name: value for name, value in os.environ.items() if not name.startswith(ENVIRONMENT_PREFIX)}
        environment |= {} if node.place == self._plan.witness else self._settings
        command = (*self._command, "--config", str(file), "--parent-pid", str(os.getpid()))
        command += ("--lab", str(self._folder.absolute()))
        node.child = Child(command, node.log, environment)
        if len(self._nodes) > SMALL_LAB_NODES:  # this one process is the network of all
            node.child.lower_priority()
        node.state, node.reasons, node.exit_status, node.report = "starting", [], None, {}
        node.became_ready, node.answered = trio.Event(), trio.Event()
        nursery.start_soon(self._watch, node, node.child)

    def _is_new(self, node: LabNode) -> bool:
        """Whether the node's region has a ring that it doesn't know yet: `everwrite ring apply --add` lets it in."""
        near = [each for each in self._nodes.values() if each.place.region == node.place.region]
        with_ring = [each for each in near if (each.folder / "data" / "ring").exists()]
        return bool(with_ring) and node not in with_ring

    async def _watch(self, node: LabNode, child: Child) -> None:
        """Follow a process of the node to its end."""
        async with trio.open_nursery() as nursery:
            nursery.start_soon(self._poll, node)
            await child.watch(partial(self._ended, node, child))
            nursery.cancel_scope.cancel()

    def _ended(self, node: LabNode, child: Child) -> None:
        starting = node.state == "starting"
        self._pace.hurry()
        node.state = _STATE_AFTER_END.get(node.state, "down")
        node.child, node.exit_status, node.report = None, child.exit_status, {}
        node.reasons = [child.described()] if node.state == "down" else []
        if node.state == "down" and not starting:  # who waits for the start tells that it failed
            self._view.event(f"{node.place.node} {child.described()}; its log: {node.log}")

    async def _poll(self, node: LabNode) -> None:
        while True:
            await node.poll(ANSWER_SECONDS * self._patience)
            if node.became_ready.is_set():
                await self._pace.pause(POLL_SECONDS)
            else:
                await self._pace.starting_pause(STARTING_POLL_SECONDS)

    async def _wait_ready(self, node: LabNode) -> None:
        """Raises `LabError` when the process that runs now ends first, or isn't ready in time."""
        child = node.child
        # While other nodes of its region are down it may lack a quorum, and waiting would not help.
        whole = all(each.child for each in self._nodes.values() if each.place.region == node.place.region)
        awaited = node.became_ready if whole else node.answered
        if child is None:
            raise LabError(f"{node.place.node} ended while it started; its log: {node.log}")
        with trio.move_on_after(seconds := READY_SECONDS_MAX * self._patience):
            async with trio.open_nursery() as nursery:

                async def either(event: trio.Event) -> None:
                    await event.wait()
                    nursery.cancel_scope.cancel()

                nursery.start_soon(either, awaited)
                nursery.start_soon(either, child.ended)
        if awaited.is_set() and node.child is child:
            return
        name = node.place.node
        if child.ended.is_set():
            tail = "\n".join("  " + line for line in child.log_tail().splitlines()) or "  (nothing)"
            raise LabError(f"{name} {child.described()} while it started; the end of its log, {node.log}:\n{tail}")
        raise LabError(f"{name} isn't ready after {seconds:.4g} s: {'; '.join(node.reasons)}; its log: {node.log}")

    # ---- status ----

    def _status(self) -> LabStatus:
        witness = self._plan.witness
        cut = (
            one for one, other in self._plan.proxied() if other == witness and self._links[one.node, other.node].is_cut
        )
        return LabStatus(
            pid=os.getpid(),
            data=str(self._folder),
            wan=self._plan.wan,
            regions=self._regions.status(trio.current_time()),
            nodes=[self._nodes[name].status() for name in self._plan.places],
            links=[self._link_status(*ends) for ends in (*self._plan.linked(), *self._plan.neighbours())],
            load=self._load.running,
            load_error=self._load.error,
            witness=self._nodes[witness.node].status() if witness else None,
            cut_from_witness=sorted({place.region for place in cut}),
        )

    def _answering(self, region: str) -> int | None:
        """The HTTP port of a node of a region that answers, ready or not."""
        nodes = (node for node in self._nodes.values() if node.place.region == region)
        return next((node.place.http_port for node in nodes if node.state in ("ready", "not ready")), None)

    def _link_status(self, source: NodePlace, target: NodePlace) -> LinkStatus:
        peers = self._nodes[source.node].report.get("peers")
        known = [
            peer
            for peer in (peers if isinstance(peers, list) else [])
            if peer.get("region") == target.region and peer.get("node") in (None, target.node)
        ]
        peer, link = known[0] if known else {}, self._links.get((source.node, target.node))
        return LinkStatus(
            source=source.node,
            target=target.node,
            round_trip_ms=self._plan.round_trip_ms(source, target),
            cut=link is not None and link.is_cut,
            connected=bool(peer.get("sending")),
            standby=bool(peer.get("standby")),
            via=peer.get("via"),
            lag_seconds=peer.get("lag_seconds"),
            lag_changes=None if peer.get("resyncing") else peer.get("lag_changes"),
            carried_bytes=link.statistics().carried_bytes if link is not None else 0,
        )

    # ---- commands from other terminals ----

    @asynccontextmanager
    async def _control(self, nursery: trio.Nursery) -> AsyncIterator[None]:
        listeners = await trio.open_tcp_listeners(0, host="127.0.0.1")
        port = listeners[0].socket.getsockname()[1]
        with lab_control.publish(self._folder, port) as token:
            async with trio.open_nursery() as control:
                handle = partial(self._answer, token, nursery)
                control.start_soon(trio.serve_listeners, handle, listeners)
                yield
                control.cancel_scope.cancel()

    async def _answer(self, token: str, nursery: trio.Nursery, stream: trio.SocketStream) -> None:
        # Whatever one connection does, it must not end the lab.
        with suppress(trio.BrokenResourceError, trio.ClosedResourceError):
            async with stream:
                await lab_control.answer_one(stream, token, partial(self._do, nursery))

    async def _do(self, nursery: trio.Nursery, request: Request) -> Answer:
        if request.command != "status":  # which polls by itself
            self._pace.hurry()
        match request.command, request.arguments:
            case "cut", [one, other]:
                return self._set_cut(one, other, cut=True)
            case "heal", [one, other]:
                return self._set_cut(one, other, cut=False)
            case "heal", []:
                return self._heal_all()
            case "kill", [name]:
                return await self._kill(self._plan.find(name))
            case "start", [name]:
                return await self._start(self._plan.find(name), nursery)
            case "recover", []:
                healed = self._heal_all()
                down = [node.place for node in self._nodes.values() if node.child is None]
                return await self._start(down, nursery) if down else healed
            case "load", ["start" | "stop" as switch]:
                return self._switch_load(nursery, on=switch == "start")
            case "overview", []:  # as of the last poll, which is cheap enough for every dashboard to ask each second
                return Answer(status=self._status())
            case "status", []:
                async with trio.open_nursery() as polls:
                    for node in self._nodes.values():
                        polls.start_soon(node.poll)
                    polls.start_soon(self._regions.poll)
                return Answer(status=self._status())
        raise LabError(f"unknown request {request.command!r} with {plural(len(request.arguments), 'argument')}")

    def _set_cut(self, one: str, other: str, *, cut: bool) -> Answer:
        if self._plan.region_of(one) == self._plan.region_of(other):
            raise LabError(f"{one} and {other} are the same region: name two")
        ends = {one, other}
        links = [
            self._links[source.node, target.node]
            for source, target in self._plan.proxied()
            if {source.region, target.region} == ends
        ]
        word = "cut" if cut else "healed"
        if all(link.is_cut == cut for link in links):
            return Answer(f"{one} - {other} was {word} already", changed=False)
        for link in links:
            link.cut() if cut else link.heal()
        self._view.event(f"{one} - {other} is {word}")
        return Answer(f"{one} - {other} is {word}")

    def _heal_all(self) -> Answer:
        broken = [link for link in self._links.values() if link.is_cut]
        if not broken:
            return Answer("all links were up already", changed=False)
        for link in broken:
            link.heal()
        self._view.event("all links are healed")
        return Answer("all links are healed")

    def _switch_load(self, nursery: trio.Nursery, *, on: bool) -> Answer:
        text = f"the demo load is {'running' if on else 'stopped'}"
        if on == self._load.running:
            return Answer(f"{text} already", changed=False)
        self._load.start(nursery) if on else self._load.stop()
        self._view.event(text)
        return Answer(text)

    async def _kill(self, places: list[NodePlace]) -> Answer:
        # A node that ends before the lab has seen it ready counts as a failed start, which would end the lab.
        await self._started.wait()
        names, ended = [], []
        for place in places:
            node = self._nodes[place.node]
            if node.child is not None:
                names.append(place.node)
                ended.append(node.child.ended)
                node.state = "killing"
                node.child.send_signal(signal.SIGKILL)
        if not names:
            return Answer(f"{_list(places)} was down already", changed=False)
        for event in ended:
            await event.wait()
        self._view.event(f"{', '.join(names)} killed")
        return Answer(f"{', '.join(names)} killed")

    async def _start(self, places: list[NodePlace], nursery: trio.Nursery) -> Answer:
        down = [self._nodes[place.node] for place in places if self._nodes[place.node].child is None]
        for node in down:
            self._spawn(node, nursery)
        for place in places:  # also those that somebody else is just starting
            await self._wait_ready(self._nodes[place.node])
        if not down:
            return Answer(f"{_list(places)} was running already", changed=False)
        self._view.event(f"{', '.join(node.place.node for node in down)} started")
        state = "ready" if all(node.became_ready.is_set() for node in down) else "running"
        return Answer(f"{', '.join(node.place.node for node in down)} is {state}")


def _settled(status: LabStatus) -> bool:
    """Whether all have found each other."""
    known = all(region.state != UNKNOWN for region in status.regions)
    return known and all(way.connected for way in ways(status))


def _is_well(status: LabStatus) -> bool:
    healthy = all(region.state == "healthy" and region.clients for region in status.regions)
    ready = all(node.state == "ready" for node in status.nodes)
    return healthy and ready and all(way.connected and not way.cut for way in ways(status))


def _make_folder(folder: Path) -> None:
    """Make the lab's folder, or check that it is one. Raises `ConfigError`."""
    try:
        if folder.is_dir() and any(folder.iterdir()) and not (folder / lab_control.LOCK_FILE).exists():
            raise ConfigError(f"{folder}: is neither empty nor a lab's directory: name another one with --data")
        folder.mkdir(parents=True, exist_ok=True, mode=0o700)
    except OSError as error:
        raise ConfigError(f"{folder}: can't be used as the lab's directory: {error.strerror or error}") from error


def _list(places: list[NodePlace]) -> str:
    return ", ".join(place.node for place in places)
