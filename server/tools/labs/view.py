"""What a lab prints: a live picture on a terminal, lines on change into a pipe."""

import os
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from typing import TYPE_CHECKING, TextIO

import click

from everwrite.server.common.placement.steering import UNKNOWN
from everwrite.server.tools.labs.control import LabStatus, LinkStatus, NodeStatus, RegionStatus, ways

if TYPE_CHECKING:
    from rich.console import Group
from everwrite.util.quantities import plural
from everwrite.util.terminal import columns, escape, escape_lines

__all__ = [
    "LINK_COLUMNS",
    "NODE_COLUMNS",
    "REGION_COLUMNS",
    "LiveView",
    "PlainView",
    "link_row",
    "node_row",
    "region_row",
    "status_text",
]

REGION_COLUMNS = ("REGION", "CLIENTS", "HEALTH", "FOR", "LAST FAILURE")
NODE_COLUMNS = ("REGION", "NODE", "STATE", "REDIS", "HTTP", "PEERS", "PROCESS")
LINK_COLUMNS = ("LINK", "ROUND TRIP", "STATE", "LAG")
# A link further behind than this is worth a line where only changes are printed.
BEHIND_SECONDS = 1.0
COLOURS = {
    "ready": "green", "connected": "green", "healthy": "green", "starting": "yellow", "not ready": "yellow",
    "behind": "yellow", "recovering": "yellow", "degraded": "yellow", "unknown": "yellow",
}  # fmt: skip


def region_row(region: RegionStatus) -> tuple[str, ...]:
    """The cells of `REGION_COLUMNS`."""
    clients = f"{region.clients:.0%}" if region.clients else "none"
    behind = f" ({region.behind_seconds:.1f} s behind)" if region.behind_seconds >= BEHIND_SECONDS else ""
    drained = ", drained" if region.drained_to is not None else ""
    return (region.region, clients + drained, region.state + behind, _duration(region.seconds), _ended(region))


def _ended(region: RegionStatus) -> str:
    """What others lacked of its writes when it ended last, or what has come of them since."""
    if region.lacking_seconds is None:
        return "-"
    if region.late_writes is not None:
        return f"{plural(region.late_writes, 'write') if region.late_writes else 'no writes'} came late"
    known = f", {plural(region.lacking_changes, 'change')}" if region.lacking_changes else ""
    return f"RPO {region.lacking_seconds:.1f} s{known}"


def _duration(seconds: float | None) -> str:
    if seconds is None:
        return "-"
    for unit, size in (("h", 3600), ("min", 60)):
        if seconds >= 2 * size:
            return f"{seconds / size:.0f} {unit}"
    return f"{seconds:.0f} s"


def node_row(node: NodeStatus) -> tuple[str, ...]:
    """The cells of `NODE_COLUMNS`."""
    state = node.state + (f" ({'; '.join(node.reasons)})" if node.reasons else "")
    ports = (str(port) for port in (node.redis_port, node.http_port, node.peer_port))
    return (node.region, node.node, state, *ports, str(node.pid or "-"))


def link_row(link: LinkStatus) -> tuple[str, ...]:
    """The cells of `LINK_COLUMNS`."""
    lag = "-"
    if link.lag_seconds is not None:
        changes = "" if link.lag_changes is None else f", {plural(link.lag_changes, 'change')}"
        lag = f"{link.lag_seconds:.3f} s{changes}"
    return (link_name(link), f"{link.round_trip_ms} ms", link_state(link), lag)


def link_name(link: LinkStatus) -> str:
    """Where changes go on it."""
    return f"within {link.source}" if link.source == link.target else f"{link.source} -> {link.target}"


def link_state(link: LinkStatus) -> str:
    """In one word, and which region passes its changes on."""
    if link.cut:
        return "cut"
    if not link.connected:
        return "down"
    if (link.lag_seconds or 0) >= BEHIND_SECONDS:
        return "behind"
    return "connected" if link.via is None else f"connected (via {link.via})"


def _tables(status: LabStatus) -> list[tuple[tuple[str, ...], list[tuple[str, ...]]]]:
    """The columns and rows of each table. What stands third in a row is the state."""
    cuts = [(f"{region} -> witness", "-", "cut", "-") for region in status.cut_from_witness]
    return [
        (REGION_COLUMNS, list(map(region_row, status.regions))),
        (NODE_COLUMNS, list(map(node_row, _processes(status)))),
        (LINK_COLUMNS, [*map(link_row, ways(status)), *cuts]),
    ]


def _processes(status: LabStatus) -> list[NodeStatus]:
    return [*status.nodes, *([status.witness] if status.witness else ())]


def status_text(status: LabStatus) -> str:
    """All tables as text."""
    return "\n\n".join(columns([names, *rows]) for names, rows in _tables(status) if rows)


def hints(status: LabStatus) -> str:
    """What to try next, in another terminal."""
    ports: dict[str, int] = {}
    for node in status.nodes:
        ports.setdefault(node.region, node.redis_port)
    data = "" if status.data == "everwrite-lab" else f" --data {status.data}"
    here, there, *_ = ports
    victim = there if len(status.nodes) == len(ports) else f"{there}/0"
    return "\n".join(
        [
            f"Dashboard: http://127.0.0.1:{status.nodes[0].http_port}/",
            "Try in another terminal:",
            f'  redis-cli -p {ports[here]} SET greeting "hello from {here}"',
            *(f"  redis-cli -p {ports[region]} GET greeting" for region in list(ports)[1:3]),
            f"  everwrite lab cut {here} {there}{data}",
            f"  everwrite lab heal{data}",
            f"  everwrite lab kill {victim}{data}",
            f"  everwrite lab start {victim}{data}",
            f"  everwrite lab status{data}",
            "Ctrl-C here drains and stops all regions; the data stays.",
        ]
    )


def _silence(output: TextIO) -> None:
    """The reader has gone: let what is still printed go nowhere. A lab that nobody watches goes on."""
    devnull = os.open(os.devnull, os.O_WRONLY)
    try:
        os.dup2(devnull, output.fileno())
    finally:
        os.close(devnull)


class PlainView:
    """For pipes and files: the table once, then a line for each thing that changes."""

    def __init__(self, output: TextIO | None = None) -> None:
        self._output = output or sys.stdout
        self._shown: dict[str, str] = {}

    def _print(self, text: str) -> None:
        try:
            click.echo(text, file=self._output)
            self._output.flush()
        except OSError:
            _silence(self._output)

    def event(self, text: str) -> None:
        """Print the line."""
        self._print(escape_lines(text))

    def ready(self, status: LabStatus) -> None:
        """Print the tables and the hints; what they say isn't printed again."""
        self._changes(status)
        self._print(status_text(status) + "\n\n" + hints(status) + "\n")

    def show(self, status: LabStatus) -> None:
        """Print what is different from the last time."""
        for line in self._changes(status):
            self._print(escape(line))

    def close(self) -> None:
        """Nothing is left open."""

    def _changes(self, status: LabStatus) -> list[str]:
        lines = []
        states = {node.node: node.state for node in _processes(status)}
        states |= {link_name(way): link_state(way) for way in ways(status)}
        details = {node.node: "; ".join(node.reasons) for node in _processes(status)}
        details |= {row[0]: f"lag {row[3]}" for row in map(link_row, ways(status))}
        for region in status.regions:
            # Clients get there little by little more, which is no news.
            name = f"region {region.region}"
            details[name] = _ended(region) if region.lacking_seconds and region.state == "unhealthy" else ""
            if region.state != UNKNOWN:
                states[name] = region.state + ("" if region.clients else ", and gets no clients")
                self._shown.setdefault(name, "healthy")
            name += " is back"
            details[name] = ""
            if region.late_writes is not None:
                states[name] = _ended(region)
            else:
                self._shown.pop(name, None)
        for what, state in states.items():
            if self._shown.get(what) != state:
                self._shown[what] = state
                detail = f" ({details[what]})" if details[what] not in ("", "lag -") else ""
                lines.append(f"{what}: {state}{detail}")
        return lines


class LiveView:
    """For terminals: all tables, redrawn in place, and what happened above them."""

    def __init__(self) -> None:
        from rich.console import Console  # a tenth of a second that the other commands needn't spend
        from rich.live import Live

        self._console = Console(highlight=False)
        # Redrawn from the lab's own loop: a thread of its own would draw half-made states.
        self._live = Live(console=self._console, auto_refresh=False, transient=True)
        self._started = False

    def event(self, text: str) -> None:
        """Print the line above the tables."""
        with self._unless_gone():
            self._console.print(escape_lines(text), markup=False)

    def ready(self, status: LabStatus) -> None:
        """Print the hints and begin to draw."""
        with self._unless_gone():
            self._console.print(hints(status), markup=False)
            self._live.start()
            self._started = True
        self.show(status)

    def show(self, status: LabStatus) -> None:
        """Draw the tables."""
        with self._unless_gone():
            self._live.update(self._tables(status), refresh=True)

    def close(self) -> None:
        """Take the tables off the screen; what happened stays."""
        if self._started:
            with self._unless_gone():
                self._live.stop()

    @contextmanager
    def _unless_gone(self) -> Iterator[None]:
        try:
            yield
        except OSError:
            _silence(sys.stdout)

    def _tables(self, status: LabStatus) -> Group:
        from rich import box
        from rich.console import Group
        from rich.table import Table
        from rich.text import Text

        tables = []
        for names, rows in _tables(status):
            table = Table(*names, box=box.SIMPLE_HEAD, pad_edge=False)
            for row in rows:
                state = row[2]
                style = COLOURS.get(state.partition(" (")[0], "red")
                # As Text, because rich would read markup in a string.
                cells = [Text(escape(cell)) for cell in row]
                cells[2].style = style
                table.add_row(*cells)
            tables.append(table)
        return Group(*tables)
