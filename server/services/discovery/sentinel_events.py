"""Turns the changes of a master and its replicas into Redis Sentinel's events. Sans-I/O."""

import math
from typing import Final

from everwrite.server.commands.table.pubsub import SWITCH_MASTER
from everwrite.server.services.discovery.groups import Group, Member

__all__ = ["MasterWatch"]

# Lettuce ignores events for 5 s after one, so the replicas are announced again that long after a switch.
REPEAT_SECONDS: Final = 5.5


class MasterWatch:
    """Remembers what the subscribers were last told about one master name."""

    def __init__(self) -> None:
        self._told: Group | None = None
        self._repeat_at = math.inf

    def events(self, name: str, group: Group, host: str, now: float) -> list[tuple[bytes, str]]:
        """The channels and payloads for the changes since the last call. `host` replaces an unknown one."""
        before = self._told or group
        old, new = before.primary.at(host), group.primary.at(host)
        if old.address != new.address and not new.alive:
            return []
        self._told = group
        if not (old.host and new.host):
            return []

        def replica(member: Member) -> str:
            member = member.at(host)
            return f"slave {member.address} {member.host} {member.port} @ {name} {new.host} {new.port}"

        if old.address != new.address:
            self._repeat_at = now + REPEAT_SECONDS
            switch = SWITCH_MASTER, f"{name} {old.host} {old.port} {new.host} {new.port}"
            # node-redis does not hear the switch, so it needs a `+slave` even from a region of one node.
            return [switch, *((b"+slave", replica(each)) for each in group.replicas or [old])]
        events = []
        if old.alive != new.alive:
            channels = (b"-sdown", b"-odown") if new.alive else (b"+sdown", b"+odown")
            events += [(channel, f"master {name} {new.host} {new.port}") for channel in channels]
        if repeats := now >= self._repeat_at:
            self._repeat_at = math.inf
        known = {each.address: each.alive for each in before.replicas}
        for each in group.replicas:
            if repeats or each.address not in known:
                events.append((b"+slave", replica(each)))
            if each.alive != known.get(each.address, True):
                events.append((b"-sdown" if each.alive else b"+sdown", replica(each)))
        return events
