"""Which of many networks an address is in, looked up by the lengths of their prefixes."""

from bisect import bisect
from collections.abc import Mapping

from everwrite.server.common.dns.message import Address, Network

__all__ = ["Prefixes"]


class Prefixes[T]:
    """What is said of networks. Many of them cost no more than a few, if their prefixes have few lengths."""

    def __init__(self, said: Mapping[Network, T]) -> None:
        # By version of IP and the length of the prefix, the longest first: what is said, by the prefix.
        self._said: dict[int, dict[int, dict[int, T]]] = {4: {}, 6: {}}
        # By version: the first address of each, and the length of its prefix.
        self._firsts: dict[int, list[tuple[int, int]]] = {4: [], 6: []}
        for network in sorted(said, key=lambda each: -each.prefixlen):
            first, length = int(network.network_address), network.prefixlen
            prefixes = self._said[network.version].setdefault(length, {})
            prefixes[first >> network.max_prefixlen - length] = said[network]
            self._firsts[network.version].append((first, length))
        for firsts in self._firsts.values():
            firsts.sort()

    def __bool__(self) -> bool:
        return any(self._firsts.values())

    def find(self, address: Address) -> T | None:
        """The value of the longest prefix that matches `address`."""
        number, size = int(address), address.max_prefixlen
        for length, prefixes in self._said[address.version].items():
            if (found := prefixes.get(number >> size - length)) is not None:
                return found
        return None

    def scope(self, address: Address) -> int:
        """The prefix length of the largest block around `address` that has no smaller network inside it.

        `find` returns the same for the whole block, and two such blocks are equal or disjoint.
        """
        number, size = int(address), address.max_prefixlen
        firsts = self._firsts[address.version]
        # None has more of its first bits in common with it than the last that begins before it, or the next.
        at = bisect(firsts, (number, size))
        beside = firsts[max(0, at - 1) : at + 1]
        return max((min(size - (number ^ first).bit_length(), length - 1) + 1 for first, length in beside), default=0)
