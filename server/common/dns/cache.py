"""The replies of a name server that are made once and given often."""

import ipaddress
from collections.abc import Sequence
from functools import lru_cache
from random import Random
from typing import Final

from everwrite.server.common.dns.datagrams import Datagrams
from everwrite.server.common.dns.message import QUESTION_AT, Address, essential, name_subnet, network_of, repeat_subnet
from everwrite.server.common.dns.packets import PacketReplies
from everwrite.server.common.dns.zone import Replies, Zone

__all__ = ["KeptReplies"]

# Many ask the same; a query that is longer is somebody's own, and would only take memory.
QUERY_BYTES_MAX: Final = 128
REPLIES_MAX: Final = 4096
CLIENTS_MAX: Final = 16384
# Behind the name: its end, type and class, and EDNS without options.
PLAIN_BYTES: Final = 16


class KeptReplies:
    """Answers as `Zone.answer` does, and keeps what may be replied to a query until a region changes.

    A reply is kept by what it depends on. So what is asked for again costs a few look-ups, also when somebody has mixed
    upper and lower case, as resolvers do to be harder to deceive, or has a cookie of his own, or asks for one of any
    number of subnets, or of names that there aren't. `random` says which of several replies it is.
    """

    def __init__(self, zone: Zone, random: Random) -> None:
        self._zone = zone
        self._random = random
        self._version = zone.version
        self._places = zone.places
        self._top = zone.wire.removesuffix(b"\0")
        self._names = {name.removesuffix(b"\0") for name in zone.names()}
        self._nearest = lru_cache(CLIENTS_MAX)(self._find_nearest)
        self._replies = lru_cache(REPLIES_MAX)(self._make)
        self._subnet = lru_cache(CLIENTS_MAX)(self._find_subnet)
        # By what is near to subnets, for how many bits that holds, and the length of their data: the first one.
        self._subnets: dict[tuple[tuple[str, ...], int, int], bytes] = {}
        labels = frozenset(name[1 : 1 + name[0]] for name in self._names if name != self._top)
        self._packets = PacketReplies(self._top, labels, self._nearest, self._subnet, self._replies, random)

    def answer_packets(self, packets: Datagrams) -> list[int]:
        """Note the replies to packets that have been received, but for those that are unusual: their numbers.

        These are for `answer`.
        """
        self._look()
        return self._packets.answer(packets)

    def answer(self, query: bytes, host: str | bytes, *, udp: bool) -> bytes | None:
        """The reply to a query from the address `host`, a text or as packets have it. None for what isn't a query."""
        if len(query) < QUESTION_AT or query[2] & 0x80:
            return None
        zone = self._zone
        self._look()
        end = query.find(0, QUESTION_AT)
        name = query[QUESTION_AT:end].lower()
        if name not in self._names:
            name = self._alike(name)
        if end < 0 or not name:
            return zone.answer(query, _address(host), self._random, udp=udp)
        rest, subnet = (query[end:], None) if len(query) <= end + PLAIN_BYTES else essential(query, end)
        if subnet is not None:
            rest = name_subnet(rest, self._subnet(subnet))
        asked = query[2:QUESTION_AT] + name + rest
        make = self._replies if len(asked) <= QUERY_BYTES_MAX else self._make
        replies = make(asked, self._nearest(host), udp)
        if replies is None:
            return None
        reply = replies.draw(self._random)
        if len(reply) == QUESTION_AT:  # a refusal doesn't repeat the question
            return query[:2] + reply[2:]
        if subnet is not None:
            reply = repeat_subnet(reply, subnet)
        return query[:2] + reply[2:QUESTION_AT] + query[QUESTION_AT:end] + reply[end:]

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

    def _alike(self, name: bytes) -> bytes:
        """The name, or one that gets the same reply: all with one label before the zone's, none of them a region's, get
        the same but for themselves. Nothing if it doesn't end where it seems to, or is empty."""
        if name and name[1 + name[0] :] == self._top:
            return name[:1] + b"*" * name[0] + self._top
        at = 0
        while at < len(name):
            at += 1 + name[at]
        return name if at == len(name) else b""

    def _make(self, asked: bytes, nearest: Sequence[str], udp: bool) -> Replies | None:
        """The replies to a query, given without its number."""
        return self._zone.replies(b"\0\0" + asked, nearest, udp=udp)

    def _find_nearest(self, host: str | bytes) -> tuple[str, ...]:
        return tuple(self._zone.nearest_to(_address(host)))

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


def _address(host: str | bytes) -> Address:
    """Of a client, as its socket or a packet has it."""
    client = ipaddress.ip_address(host.partition("%")[0] if isinstance(host, str) else host)
    return client.ipv4_mapped or client if isinstance(client, ipaddress.IPv6Address) else client
