"""Finds the events of a node's history, by comparing its state with the previous look at it.

An event may be read with the right to INFO, and is copied to all regions. So it names no key, key prefix or value.
"""

from collections.abc import Iterator, Mapping, Sequence
from typing import TYPE_CHECKING, Any, Final

from everwrite.server.common.settings.global_settings import differences, is_internal, is_setting
from everwrite.server.common.settings.version import software_version
from everwrite.server.services.inspection.cluster_status import links_of
from everwrite.server.services.inspection.history.timeline import Event
from everwrite.util.quantities import plural

if TYPE_CHECKING:
    from everwrite.server.requests.homes.home_table import HomeTable
    from everwrite.server.requests.homes.moves import Move
    from everwrite.server.services.inspection.inspector import InspectedNode

__all__ = ["Markers", "operation_title"]

# The sections of the settings whose names are not made of keys.
_NAMED_OPENLY: Final = ("regions", "databases", "nodes", "rings")


def operation_title(name: str, regions: Sequence[str]) -> str:
    """The operation with this id, without a name that may be a key prefix."""
    kind, _, subject = name.partition(":")
    return f"{kind} operation for {subject}" if kind != "home" and subject in regions else f"{kind} operation"


class Markers:
    """Each call of `find` yields the events since the previous one. An event that has its own time may be repeated."""

    def __init__(self, node: InspectedNode, homes: HomeTable) -> None:
        self._node, self._homes = node, homes
        self._name = f"{node.config.region}/{node.config.node}"
        self._is_ready: bool | None = None  # None before the first look
        self._health_event: object = None
        self._links: dict[str, bool] = {}  # whether each is up, once it has been
        self._elections = self._leases_lost = self._version = self._term = 0
        self._resyncs: dict[str, tuple[int, bool]] = {}
        self._operations: set[str] | None = None
        self._announced: set[str] = set()  # operations that have begun here since the previous look
        self._moves: set[int] = set()
        for runner in node.operations.runners:
            runner.watcher = self._announced.add

    def find(self, now_ms: int, peers: Sequence[Mapping[str, Any]]) -> Iterator[Event]:
        """`peers`: the result of `Replicator.statuses`."""
        yield from self._readiness(now_ms)
        yield from self._health()
        yield from self._link_events(now_ms, peers)
        yield from self._leadership(now_ms)
        yield from self._resync_events(now_ms, peers)
        yield from self._settings(now_ms)
        yield from self._operation_events(now_ms)
        yield from self._home_moves()

    def _readiness(self, now_ms: int) -> Iterator[Event]:
        node = self._node
        # A store's error may quote a key.
        reasons = node.ready_reasons() if node.store.failed_with is None else ["its store has failed"]
        if self._is_ready is None:
            yield Event(now_ms, "node", f"{self._name} started", f"release {software_version()}")
        elif self._is_ready and reasons and node.state != "draining":
            yield Event(now_ms, "node", f"{self._name} is not ready", "; ".join(reasons))
        elif not self._is_ready and not reasons:
            yield Event(now_ms, "node", f"{self._name} is ready")
        self._is_ready = not reasons

    def _health(self) -> Iterator[Event]:
        events = self._node.health.events
        for event in reversed(events):
            if event is self._health_event:
                break
            if event["before"] != event["after"]:
                detail = "; ".join(event["reasons"]) or event["signal"]
                yield Event(event["at_ms"], "health", f"{event['region']} is {event['after']}", detail)
        self._health_event = events[-1] if events else None

    def _link_events(self, now_ms: int, peers: Sequence[Mapping[str, Any]]) -> Iterator[Event]:
        region = self._node.config.region
        # Only the cause, since the message of a replication error may quote a key.
        links = {other: (link.connected, link.error_cause) for other, link in links_of(region, peers).items()}
        if (witness := self._node.witness.view()) is not None:
            links[witness.region] = bool(witness.software) and not witness.error, witness.error
        for other, (is_up, error) in links.items():
            if is_up != self._links.get(other, is_up):
                yield Event(now_ms, "health", f"link from {region} to {other} is {'up' if is_up else 'down'}", error)
            if is_up or other in self._links:
                self._links[other] = is_up

    def _leadership(self, now_ms: int) -> Iterator[Event]:
        figures = self._node.ring.leadership().statistics()
        elections, lost = figures.get("elections_won", 0), figures.get("leases_lost", 0)
        detail = f"it leads {plural(figures.get('partitions_led', 0), 'partition')}"
        if elections > self._elections:
            yield Event(now_ms, "election", f"{self._name} won an election", detail)
        if lost > self._leases_lost:
            yield Event(now_ms, "election", f"{self._name} lost its leadership", detail)
        self._elections, self._leases_lost = elections, lost

    def _resync_events(self, now_ms: int, peers: Sequence[Mapping[str, Any]]) -> Iterator[Event]:
        current = {}
        for peer in peers:
            name = f"{peer['region']}/{peer['node']}"
            current[f"{self._name} to {name}"] = peer["sent_resyncs"], peer["resyncing"]
            # The receiver notes it too, since the sender may be lost by the time somebody looks.
            current[f"{name} to {self._name}"] = peer["received_resyncs"], False
        for link, (count, is_running) in current.items():
            count_before, was_running = self._resyncs.get(link, (0, False))
            if not was_running and (is_running or count > count_before):
                yield Event(now_ms, "resync", f"resync from {link}")
            elif was_running and not is_running:
                yield Event(now_ms, "resync", f"resync from {link} ended")
        self._resyncs = current

    def _settings(self, now_ms: int) -> Iterator[Event]:
        document = self._node.configuration.document
        if 0 < self._term < document.term:
            yield Event(now_ms, "election", f"{document.leader} leads the configuration", f"term {document.term}")
        self._term = document.term
        if document.version == self._version:
            return
        for before, change in zip((None, *document.history), document.history, strict=False):
            if change.version > self._version and (before is not None or change.version == 1):
                paths = [path for path, _, _ in differences(before.settings if before else {}, change.settings)]
                paths = [path for path in paths if is_setting(path) and not is_internal(path)]
                names = dict.fromkeys(map(_setting_name, paths))
                detail = f"{', '.join(names) or 'internal state'}, by {change.by}"
                yield Event(change.at_ms, "settings", f"configuration version {change.version}", detail)
        self._version = document.version

    def _operation_events(self, now_ms: int) -> Iterator[Event]:
        current = {each.id for each in self._node.operations.listed()} | self._announced
        self._announced.clear()
        if self._operations is not None and current != self._operations:
            regions = [*self._node.health.health.regions()]
            for names, verb in ((current - self._operations, "began"), (self._operations - current, "ended")):
                for name in names:
                    yield Event(now_ms, "operation", f"{operation_title(name, regions)} {verb}")
        self._operations = current

    def _home_moves(self) -> Iterator[Event]:
        """Most moves are over between two looks, so they are taken from the ownership table."""
        moves = self._homes.known()
        for move in moves:
            if move.epoch not in self._moves and move.cut is not None:
                # The epoch is a hybrid timestamp. Moves of the same second make one event.
                yield Event((move.epoch >> 16) // 1000 * 1000, "operation", _move_title(move))
        self._moves = {move.epoch for move in moves if move.cut is not None}


def _setting_name(path: str) -> str:
    section, *rest = path.split(".")
    return path if section in _NAMED_OPENLY or len(rest) < 2 else f"{section}.*.{rest[-1]}"


def _move_title(move: Move) -> str:
    if move.drained:
        return f"{move.drained} is drained to {move.region}" if move.region else f"{move.drained} is no longer drained"
    return f"a home moved to {move.region}" if move.region else "a home was removed"
