"""Networks are found by their prefixes as by looking at each of them."""

from __future__ import annotations

from ipaddress import IPv4Network

from hypothesis import given
from hypothesis import strategies as st

from everwrite.server.common.dns.prefixes import Prefixes

# Few bits differ, so that many networks are within others.
networks = st.builds(
    lambda number, length: IPv4Network((number * 0x01010101 & 0xFFFFFFFF, length), strict=False),
    st.integers(0, 255),
    st.integers(0, 32),
)


@given(st.sets(networks, max_size=12), networks)
def test_the_longest_match_and_its_scope_are_found(said: set[IPv4Network], asked: IPv4Network) -> None:
    prefixes = Prefixes({each: each for each in said})
    address = asked.network_address
    around = [each for each in said if address in each]
    assert prefixes.find(address) == max(around, key=lambda each: each.prefixlen, default=None)
    blocks = [IPv4Network((address, length), strict=False) for length in range(33)]
    uniform = [block for block in blocks if not any(each.subnet_of(block) and each != block for each in said)]
    assert prefixes.scope(address) == uniform[0].prefixlen
