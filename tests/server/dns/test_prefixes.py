"""Networks are found by their prefixes as by looking at each of them."""

from __future__ import annotations

from ipaddress import IPv4Network

from hypothesis import given
from hypothesis import strategies as st

from everwrite.server.dns.prefixes import Prefixes

# Few bits differ, so that many networks are within others.
networks = st.builds(
    lambda number, length: IPv4Network((number * 0x01010101 & 0xFFFFFFFF, length), strict=False),
    st.integers(0, 255),
    st.integers(0, 32),
)


@given(st.sets(networks, max_size=12), networks)
def test_the_smallest_network_around_another_is_found(said: set[IPv4Network], asked: IPv4Network) -> None:
    prefixes = Prefixes({each: each for each in said})
    around = [each for each in said if asked.subnet_of(each)]
    address = asked.network_address
    assert prefixes.find(address, asked.prefixlen) == max(around, key=lambda each: each.prefixlen, default=None)
    if not around:
        # The longest prefix that is needed to keep out one of them, or what is around the address itself.
        block = IPv4Network((address, prefixes.apart(address)), strict=False)
        assert not any(each.subnet_of(block) and each != block for each in said)
        larger = block.supernet() if block.prefixlen else block
        assert not block.prefixlen or any(each.subnet_of(larger) and each != larger for each in said)
