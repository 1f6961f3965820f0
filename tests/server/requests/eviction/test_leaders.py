"""Evictions by the leaders of a region with leases."""

from __future__ import annotations

from collections.abc import Sequence

from tests.server.requests.eviction.conftest import KEY_BYTES, advance, fill, limit, names, settled_size
from tests.support import eventually
from tests.support.doubles.leased import ALL, PARTITIONS, Leased
from tests.support.regions import Region


def test_a_leader_that_is_catching_up_evicts_only_what_it_has_read_from_a_quorum(node: Region) -> None:
    keys, read, asked = names("k", 100), set[bytes](), set[bytes]()
    fill(node, keys)

    def read_quorum(proposed: Sequence[bytes]) -> list[bytes]:
        asked.update(proposed)
        return [key for key in proposed if key in read]

    node.host.read_quorum = read_quorum
    node.host.call(lambda: Leased(node.host).lead(catching_up=ALL))
    limit(node, 50 * KEY_BYTES, "allkeys-random")
    eventually(lambda: asked)
    assert node.store.key_count() == 100
    read.update(keys[:80])
    eventually(lambda: node.store.key_count() == 50)
    assert all(key in node.store for key in keys[80:])


def test_a_passing_set_of_partitions_does_not_divide_the_limit(node: Region) -> None:
    advance(node, 0)
    node("set", "large", b"v" * 70 * KEY_BYTES)
    node.host.call(lambda: Leased(node.host).lead())
    limit(node, 100 * KEY_BYTES, "allkeys-lru")
    for half in (ALL >> PARTITIONS // 2, ALL - (ALL >> PARTITIONS // 2)):
        node.host.call(node.host.frontend.cluster.set_leaders, True, (half, half, half, 0), {}, {})
        assert settled_size(node) == 1
    # The key is too large for either half, once that lasts.
    for half in (ALL >> PARTITIONS // 2, ALL - (ALL >> PARTITIONS // 2)):
        node.host.call(node.host.frontend.cluster.set_leaders, True, (half, half, half, 0), {}, {})
        advance(node, 6000)
        settled_size(node)
    assert settled_size(node) == 0
