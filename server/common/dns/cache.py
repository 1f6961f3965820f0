"""The replies of a name server that are made once and given often."""

import ipaddress
from collections.abc import Sequence
from functools import lru_cache
from random import Random
from typing import Final

from everwrite.server.common.dns.datagrams import Datagrams
from everwrite.server.common.dns.message import Address, network_of
from everwrite.server.common.dns.packets import PacketReplies
from everwrite.server.common.dns.zone import Replies, Zone

__all__ = ["KeptReplies", "client_address"]

REPLIES_MAX: Final = 4096
CLIENTS_MAX: Final = 16384


class KeptReplies:
    """Answers UDP queries as `Zone.answer` does, and keeps what may be replied to a query until a region changes.

    A reply is kept by what it depends on. So what is asked for again costs a few look-ups, also when somebody has mixed
    upper and lower case, as resolvers do to be harder to deceive, or has a cookie of his own, or asks for one of any
    number of subnets, or of names that there aren't. `random` says which of several replies it is.
    """

    def __init__(self, zone: Zone, random: Random) -> None:
        self._zone = zone
        self._version = zone.version
        self._places = zone.places
        self._nearest = lru_cache(CLIENTS_MAX)(self._find_nearest)
        self._replies = lru_cache(REPLIES_MAX)(self._make)
        self._subnet = lru_cache(CLIENTS_MAX)(self._find_subnet)
        # By what is near to subnets, for how many bits that holds, and the length of their data: the first one.
        self._subnets: dict[tuple[tuple[str, ...], int, int], bytes] = {}
        labels = frozenset(name[1 : 1 + name[0]] for name in zone.names() if name != zone.wire)
        top = zone.wire.removesuffix(b"\0")
        self._packets = PacketReplies(top, labels, self._nearest, self._subnet, self._replies, random)

    def answer_packets(self, packets: Datagrams) -> list[int]:
        """Answer the received packets, and return the numbers of the unusual ones, which are left to `Zone.answer`."""
        self._look()
        return self._packets.answer(packets)

    def _look(self) -> None:
        """Forget what was kept, if regions aren't as they were."""
        if self._version == self._zone.version and self._places is self._zone.places:
            return
        self._replies.cache_clear()
        if self._places is not self._zone.places:
            self._nearest.cache_clear()
            self._subnet.cache_clear()
            self._subnets.clear()
        self._version, self._places = self._zone.version, self._zone.places

    def _make(self, asked: bytes, nearest: Sequence[str]) -> Replies | None:
        """The replies to a query, given without its number."""
        return self._zone.replies(b"\0\0" + asked, nearest)

    def _find_nearest(self, host: bytes) -> tuple[str, ...]:
        return tuple(self._zone.nearest_to(client_address(host)))

    def _find_subnet(self, subnet: bytes) -> bytes:
        """The data of a subnet whose clients get the same replies."""
        try:
            network = network_of(subnet)
        except ValueError:
            return subnet
        if network is None:
            return subnet
        alike = tuple(self._zone.nearest(network)), self._zone.scope(network), len(subnet)
        return self._subnets.setdefault(alike, subnet)


def client_address(host: str | bytes) -> Address:
    """The address of a client, from its socket's text or its packet's bytes."""
    client = ipaddress.ip_address(host.partition("%")[0] if isinstance(host, str) else host)
    return client.ipv4_mapped or client if isinstance(client, ipaddress.IPv6Address) else client
