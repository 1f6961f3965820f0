"""Answers of a name server to where a cluster's clients should go. Sans-I/O: a query in, a reply out.

A client is sent to a region that isn't down, the nearest first as far as the zone says what is near, and regions that
are equally near by their weights.
"""

import time
from bisect import bisect
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field
from functools import partial
from itertools import accumulate, product
from math import prod
from random import Random
from typing import Final

from everwrite.server.common.dns.geography import NOWHERE, Map, Places
from everwrite.server.common.dns.message import (
    BADVERS,
    FORMERR,
    NOTIMP,
    NXDOMAIN,
    REFUSED,
    Address,
    Data,
    Network,
    Query,
    encode,
    refusal,
    wire_name,
)
from everwrite.server.common.dns.prefixes import Prefixes
from everwrite.server.common.placement.steering import RAMP_SECONDS, ramp, serving

__all__ = ["ADDRESSES", "Region", "Replies", "Zone"]

NEGATIVE_TTL: Final = 5
# The types of records with addresses, and their versions of IP.
ADDRESSES: Final = {"A": 4, "AAAA": 6}

# Which region was chosen for which version of IP.
Chosen = tuple[tuple[int, str], ...]


@dataclass(slots=True)
class Region:
    """Where clients of a region go, what share of those they get that have a choice, and how the region is."""

    addresses: tuple[Address, ...]
    weight: float = 1.0
    state: str = "healthy"
    back_seconds: float = RAMP_SECONDS  # since it was down
    drained: bool = False

    @property
    def share(self) -> float:
        """Its weight; a region that is drained may be stopped at any time, and has none."""
        return 0.0 if self.drained else self.weight

    @property
    def ramp(self) -> float:
        """What part of its clients it gets: little by little more, when it has just come back."""
        return ramp(self.back_seconds)

    def has(self, version: int) -> bool:
        """Whether clients of this version of IP can go there."""
        return any(address.version == version for address in self.addresses)


@dataclass(slots=True)
class Zone:
    """A zone with the name of a cluster at its top, which means all its regions, and a name below it for each region.

    `near`: the regions that are nearest to the clients of a network, the nearest first; it never changes. `servers`:
    names of the name servers. `serial`: raised when the state of a region changes. `version`: raised with each change
    of a region, so that others know how long `replies` hold. `map`: where the regions are; `places`: how near they are
    by that, where `near` says nothing. `by_latency`: where neither does, clients go to the `fastest` regions, those
    that answer this server soonest. `hosts`: the addresses of name servers inside the zone, by their name without the
    zone's, in lower case; names between them and the zone's have none.
    """

    name: str
    regions: Mapping[str, Region]
    near: Mapping[Network, Sequence[str]] = field(default_factory=dict)
    servers: tuple[str, ...] = ()
    ttl: int = 1
    serial: int = 1
    version: int = 0
    map: Map = NOWHERE
    places: Places | None = None
    by_latency: bool = False
    fastest: tuple[str, ...] = ()
    hosts: Mapping[str, tuple[Address, ...]] = field(default_factory=dict)
    wire: bytes = field(init=False)  # its name as packets have it, in lower case
    _near: Prefixes[Sequence[str]] = field(init=False)
    _authority: tuple[int, Data | None] = field(init=False, default=(0, None))  # with the serial that it has

    def __post_init__(self) -> None:
        self.wire = wire_name(self.name).lower()
        self._near = Prefixes(self.near)

    def changed(self) -> None:
        """Have a region that is different now be in the answers, also in those that others keep."""
        self.serial = max(self.serial + 1, int(time.time()))
        self.version += 1

    def answer(self, query: bytes, client: Address, random: Random, *, udp: bool = True) -> bytes | None:
        """The reply to a query; None for what isn't one. Over UDP one that is too long says so, and is empty."""
        replies = self.replies(query, self.nearest_to(client), udp=udp)
        return None if replies is None else replies.draw(random)

    def replies(self, query: bytes, nearest: Sequence[str], *, udp: bool = True) -> Replies | None:
        """All that `answer` may reply to a client with these regions near to it, as long as they are as they are."""
        if len(query) < 12 or query[2] & 0x80:
            return None
        if query[2] & 0x78:
            return Replies.only(refusal(query, NOTIMP))
        try:
            asked = Query(query)
        except ValueError:
            return Replies.only(refusal(query, FORMERR))
        if asked.version:
            return Replies.only(encode(asked, code=BADVERS))
        label = None if asked.kind in (None, "AXFR", "IXFR") else self._label(asked.name)
        if label is None:
            return Replies.only(encode(asked, code=REFUSED))
        versions = [] if label else [version for kind, version in ADDRESSES.items() if asked.kind in (kind, "ANY")]
        if not versions:
            return Replies.only(self._reply(asked, label, udp, ()))
        if asked.subnet is not None:
            nearest = self.nearest(asked.subnet)
        return Replies(self._choices(versions, nearest), partial(self._reply, asked, label, udp))

    def find(self, label: str, kind: str, chosen: Mapping[int, str]) -> list[Data] | None:
        """What the records of a type say that a name has; None if there is no such name in the zone.

        `label`: what it has before the name of the zone. `chosen`: the region that the zone's own name stands for, by
        version of IP.
        """
        if label in self.hosts:
            return [Data.address(address) for address in self.hosts[label] if address.version == ADDRESSES.get(kind)]
        if label and label not in self.regions:
            return None
        if kind in ADDRESSES:
            version = ADDRESSES[kind]
            region = self.regions[label or chosen[version]]
            return [Data.address(address) for address in region.addresses if address.version == version]
        if kind == "TXT":
            names = [label] if label else sorted(self.regions)
            return [Data.words(f"{name}={self.regions[name].state}") for name in names]
        if kind == "NS" and not label:
            return [Data.name(server) for server in self.servers]
        if kind == "SOA" and not label:
            return [self.authority()]
        return []

    def names(self) -> list[bytes]:
        """The names that there are, as packets have them, in lower case."""
        return [self.wire, *(wire_name(f"{label}.{self.name}").lower() for label in (*self.regions, *self.hosts))]

    def label(self, name: str) -> str | None:
        """What a name has before that of the zone, in lower case; None if it isn't of the zone."""
        try:
            return self._label(wire_name(name).lower())
        except ValueError:
            return None

    def nearest(self, network: Network) -> Sequence[str]:
        """The regions near a client subnet's first address, the nearest first; empty if unknown. See `scope`."""
        return self.nearest_to(network.network_address)

    def nearest_to(self, client: Address) -> Sequence[str]:
        """The same of a single address."""
        if (found := self._near.find(client)) is not None:
            return found
        return self.places.nearest(client)[0] if self.places is not None else ()

    def scope(self, network: Network) -> int:
        """The ECS scope prefix length of the answer for a client subnet; it may exceed the subnet's own.

        Scopes must not overlap (RFC 7871, 7.2.1): a resolver would serve a cached wide one in place of a narrow one.
        """
        if self.places is None and not self.near:
            return 0
        address = network.network_address
        bits = self._near.scope(address)
        if self.places is not None and self._near.find(address) is None:
            bits = max(bits, self.places.nearest(address)[1])
        # Scope 0 would tell resolvers that the answer depends on no address at all.
        return max(bits, 1)

    def serving(self, version: int) -> dict[str, Region]:
        """The regions to which clients that ask for addresses of this version of IP may be sent now."""
        there = serving(self.regions)
        return {name: region for name, region in there.items() if region.has(version)} or there

    def shares(self, network: Network, version: int = 4) -> dict[str, float]:
        """Which part of the clients of a network that ask for addresses of this version of IP each region gets."""
        return self._shares(self.nearest(network), version)

    def choose(self, network: Network, random: Random) -> dict[int, str]:
        """A region for clients of a network, by the version of IP that they ask for."""
        found = {version: self.shares(network, version) for version in (4, 6)}
        return {version: random.choices(list(each), list(each.values()))[0] for version, each in found.items()}

    def authority(self) -> Data:
        """What the zone says of itself."""
        serial, data = self._authority
        if serial != self.serial or data is None:
            server, numbers = self.servers[0] if self.servers else self.name, (3600, 600, 86400, NEGATIVE_TTL)
            data = Data.authority(server, f"hostmaster.{self.name}", (self.serial, *numbers))
            self._authority = self.serial, data
        return data

    # -- within -----------------------------------------------------------------------------------

    def _shares(self, nearest: Sequence[str], version: int) -> dict[str, float]:
        serving, nearest = self.serving(version), nearest or self.fastest
        shares, left = dict.fromkeys(serving, 0.0), 1.0
        for name in nearest:
            if name in serving:
                part = left * serving[name].ramp
                shares[name] += part
                left -= part
        names = [name for name in serving if name not in nearest] or list(serving)
        weights = [serving[name].share * serving[name].ramp for name in names]
        for name, weight in zip(names, weights if any(weights) else [1.0] * len(names), strict=True):
            shares[name] += left * weight / (sum(weights) or len(names))
        return {name: share for name, share in shares.items() if share > 0}

    def _label(self, name: bytes) -> str | None:
        """`label`, of a name as packets have it."""
        if not name.endswith(self.wire):
            return None
        labels, at, end = [], 0, len(name) - len(self.wire)
        while at < end:
            labels.append(name[at + 1 : at + 1 + name[at]].replace(b".", rb"\."))
            at += 1 + name[at]
        # Else what looks like the zone begins within a label.
        return b".".join(labels).decode("latin-1") if at == end else None

    def _choices(self, versions: Sequence[int], nearest: Sequence[str]) -> dict[Chosen, float]:
        """What may be chosen for these versions of IP, and how often each is."""
        found: dict[Chosen, float] = {}
        for each in product(*(self._shares(nearest, version).items() for version in versions)):
            found[tuple(zip(versions, (name for name, _ in each), strict=True))] = prod(share for _, share in each)
        return found

    def _reply(self, asked: Query, label: str, udp: bool, chosen: Chosen) -> bytes:
        # Who wants anything gets what most want (RFC 8482).
        kinds = list(ADDRESSES) if asked.kind == "ANY" else [asked.kind or ""]
        found = {kind: self.find(label, kind, dict(chosen)) for kind in kinds}
        answers = [(kind, data) for kind, each in found.items() for data in each or ()]
        scope = self.scope(asked.subnet) if asked.subnet and chosen and answers else 0
        authority = None if answers else (len(asked.name) - len(self.wire), NEGATIVE_TTL, self.authority())
        code = NXDOMAIN if None in found.values() else 0
        glue = self._glue() if asked.kind == "NS" and answers else []
        return encode(asked, answers, ttl=self.ttl, code=code, authority=authority, glue=glue, scope=scope, udp=udp)

    def _glue(self) -> list[tuple[bytes, str, Data]]:
        return [
            (wire_name(f"{label}.{self.name}"), kind, data)
            for label in self.hosts
            for kind in ADDRESSES
            for data in self.find(label, kind, {}) or ()
        ]


class Replies:
    """What may be replied to a query: how often each of `choices` is made, and what `make` makes of it.

    `only_one`: the reply, if there is no other, once it has been made.
    """

    __slots__ = ("_bounds", "_choices", "_made", "_make", "only_one")

    def __init__(self, choices: Mapping[Chosen, float], make: Callable[[Chosen], bytes]) -> None:
        self._choices = list(choices)
        self._bounds = list(accumulate(choices.values()))
        self._make = make
        self._made: list[bytes | None] = [None] * len(choices)
        self.only_one: bytes | None = None

    @classmethod
    def only(cls, reply: bytes) -> Replies:
        """What doesn't depend on chance."""
        made = cls({(): 1.0}, lambda _chosen: reply)
        made._made = [reply]
        made.only_one = reply
        return made

    def draw(self, random: Random) -> bytes:
        """One of them; each is made when it is drawn first."""
        last = len(self._bounds) - 1
        at = bisect(self._bounds, random.random() * self._bounds[last], 0, last) if last else 0
        reply = self._made[at]
        if reply is None:
            reply = self._made[at] = self._make(self._choices[at])
            if not last:
                self.only_one = reply
        return reply
