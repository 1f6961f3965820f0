"""Connects pub/sub with the control commands: its handlers, RESET, CLIENT LIST, INFO and CONFIG."""

from typing import TYPE_CHECKING

from everwrite.server.requests.pubsub.pushes import OutputLimit
from everwrite.server.services.admin.parameters import parse_number

if TYPE_CHECKING:
    from everwrite.server.requests.pubsub.pushes import Pushes
    from everwrite.server.requests.pubsub.service import PubSub
    from everwrite.server.services.admin.control import Control

__all__ = ["add_pubsub"]


def add_pubsub(control: Control, pubsub: PubSub) -> None:
    """Register everything of `pubsub` that clients reach through `control`."""

    def statistics() -> dict[str, int]:
        figures = pubsub.statistics()
        del figures["pubsub_clients"], figures["tracking_clients"]
        return figures

    def set_events(text: str) -> None:
        pubsub.keyspace_events = text

    def set_keys_max(text: str) -> None:
        pubsub.tracking.keys_max = parse_number(text)

    control.add(pubsub.commands)
    control.resets.append(pubsub.reset)
    control.client_fields.append(pubsub.client_fields)
    control.info_fields["clients"].append(
        lambda: {"pubsub_clients": len(pubsub.channels), "tracking_clients": len(pubsub.tracking)}
    )
    control.info_fields["stats"].append(statistics)
    limits = _OutputLimits(pubsub.pushes)
    control.parameters.add("client-output-buffer-limit", limits.get, limits.set)
    control.parameters.add("notify-keyspace-events", lambda: pubsub.keyspace_events, set_events)
    control.parameters.add("tracking-table-max-keys", lambda: str(pubsub.tracking.keys_max), set_keys_max)


class _OutputLimits:
    """client-output-buffer-limit. Only the class pubsub has an effect: replies are bounded by backpressure."""

    def __init__(self, pushes: Pushes) -> None:
        self._pushes = pushes
        self._limits = {
            "normal": OutputLimit(0, 0, 0),
            "slave": OutputLimit(256 << 20, 64 << 20, 60),
            "pubsub": pushes.limit,
        }

    def get(self) -> str:
        return " ".join(str(each) for name, limit in self._limits.items() for each in (name, *limit))

    def set(self, text: str) -> None:
        words, limits = text.lower().split(), dict(self._limits)
        if len(words) % 4:
            raise ValueError("Wrong number of arguments in buffer limit configuration.")
        for at in range(0, len(words), 4):
            name, hard, soft, seconds = words[at : at + 4]
            name = "slave" if name == "replica" else name
            if name not in limits:
                raise ValueError("Invalid client class specified in buffer limit configuration.")
            try:
                sizes = parse_number(hard, memory=True), parse_number(soft, memory=True)
                limits[name] = OutputLimit(*sizes, parse_number(seconds))
            except ValueError:
                raise ValueError("Error in hard, soft or soft_seconds setting in buffer limit configuration.") from None
        self._limits, self._pushes.limit = limits, limits["pubsub"]
