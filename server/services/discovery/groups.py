"""A region as Redis clients expect it: one primary and its replicas. Sans-I/O."""

import hashlib
from collections import Counter
from collections.abc import Iterable, Mapping
from dataclasses import dataclass, replace
from typing import Final

from everwrite.server.control.region_health.health import HealthReport, State
from everwrite.server.control.region_health.listeners import Roster

__all__ = ["SERVING", "Group", "Member", "redis_id", "reported_roster", "serving_region"]

SERVING: Final = (State.HEALTHY, State.DEGRADED)


def redis_id(*names: str) -> str:
    """An id of 40 hexadecimal digits, which every node derives alike from the same names."""
    return hashlib.blake2b("/".join(names).encode(), digest_size=20).hexdigest()


@dataclass(frozen=True, slots=True)
class Member:
    """A node and its client address. `host` is empty for this node if it does not know its own address."""

    id: str
    host: str
    port: int
    alive: bool = True

    @property
    def address(self) -> str:
        """`HOST:PORT`, without brackets around an IPv6 address, as Redis writes it."""
        return f"{self.host}:{self.port}"

    def at(self, local_host: str) -> Member:
        """The same member, with `local_host` in place of an unknown host."""
        return self if self.host else replace(self, host=local_host)


@dataclass(frozen=True, slots=True)
class Group:
    """The data nodes of a region. While it has no leader, `primary` is the last one and is not alive.

    `epoch` grows with each election; it is 0 where it is unknown.
    """

    primary: Member
    replicas: tuple[Member, ...] = ()
    epoch: int = 0

    @property
    def members(self) -> tuple[Member, ...]:
        """The primary, then the replicas."""
        return self.primary, *self.replicas

    @classmethod
    def of(cls, primary: Member, members: Iterable[Member], epoch: int = 0) -> Group:
        """The group of `primary`. Nodes behind one load balancer share an address, which is listed once."""
        by_address = {each.address: each for each in sorted(members, key=lambda each: each.alive)}
        replicas = (each for each in by_address.values() if each.address != primary.address and each.id != primary.id)
        return cls(primary, tuple(sorted(replicas, key=lambda each: each.address)), epoch)


def reported_roster(region: str, reports: Iterable[HealthReport]) -> Roster | None:
    """The roster of `region` with the leader that most health reports name; None if no report has one for it."""
    rosters = [report.rosters[region] for report in reports if report.stores and region in report.rosters]
    votes = Counter(roster.leader for roster in rosters if roster.leader in roster.nodes)
    return max(rosters, key=lambda roster: votes[roster.leader], default=None)


def serving_region(home: str, states: Mapping[str, State], drained: Mapping[str, str]) -> str:
    """The region for the clients of `home`: itself, unless it is drained, unhealthy or recovering and another serves.

    The target of a drain comes first, then the regions that follow `home` by name. Unlike latency, that order is the
    same at every node, so a client gets the same answer from the sentinels of all regions.
    """
    if home not in drained and states.get(home, State.HEALTHY) in SERVING:
        return home
    others = sorted(states.keys() - {home}, key=lambda name: (name != drained.get(home), name < home, name))
    serving = [name for name in others if states[name] in SERVING]
    undrained = [name for name in serving if name not in drained]
    if undrained or states.get(home) in SERVING:
        return next(iter(undrained), home)
    return next(iter(serving), home)
