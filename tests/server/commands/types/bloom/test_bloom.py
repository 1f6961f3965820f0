"""Bloom filter commands, compared with replies that were recorded from RedisBloom."""

import re

import pytest
import redis

from tests.server.commands.types.bloom import recorded
from tests.support import eventually
from tests.support.recordings import load
from tests.support.regions import regions


@pytest.fixture
def node(tmp_path):
    with regions(tmp_path, 1) as [node]:
        yield node


def without_size(reply):
    return re.sub(rb"\+Size\r\n:\d+", b"+Size", reply)


@pytest.mark.parametrize("protocol", recorded.PROTOCOLS)
def test_replies_are_those_of_redisbloom(node, protocol):
    checksum, replies = load(recorded.FILE)[f"RESP{protocol}"]
    assert checksum == recorded.CHECKSUM, "record again: see docs/internals/contributing.md"
    compared = zip(recorded.COMMANDS, recorded.replies_of(node.peer, protocol), replies, strict=True)
    assert not [(words, ours, theirs) for words, ours, theirs in compared if without_size(ours) != without_size(theirs)]


def test_absurd_parameters_get_a_clear_error(node):
    assert node("bf.reserve", "k", "1e-300", 1) == b"ERR error rate must be at least 1e-12"
    assert node("bf.insert", "k", "capacity", 2**63 - 1, "items", "a") == b"ERR capacity must be at most 100000000000"
    assert node.run("exists k / bf.reserve k 1e-12 100000000000 / bf.add k a / bf.exists k a") == [0, b"OK", 1, 1]
    node.run(f"bf.reserve j 1e-9 1 expansion {2**63 - 1} / bf.madd j a b")
    assert node("bf.info", "j", "capacity") == [2**63 - 1]


@pytest.mark.parametrize("protocol", [2, 3])
def test_redis_py(node, protocol):
    with redis.Redis(port=node.host.port, protocol=protocol) as client:
        names = [each.get(b"name") or each.get("name") for each in client.module_list()]
        assert b"bf" in names
        bloom = client.bf()
        assert bloom.create("k", 0.0001, 1000, expansion=4)
        assert [bloom.add("k", "a"), bloom.add("k", "a"), bloom.exists("k", "a"), bloom.exists("k", "b")] == [
            1,
            0,
            1,
            0,
        ]
        assert [bloom.madd("k", "a", "b"), bloom.mexists("k", "b", "c"), bloom.card("k")] == [[0, 1], [1, 0], 2]
        assert bloom.insert("j", ["a", "b"], capacity=2, error=0.0001, noScale=True) == [1, 1]
        with pytest.raises(redis.ResponseError, match="full"):
            bloom.add("j", "c")
        info = bloom.info("k")
        fields = list(info.values()) if isinstance(info, dict) else None
        shown = (
            [fields[0], *fields[2:]]
            if fields
            else [info.capacity, info.filterNum, info.insertedNum, info.expansionRate]
        )
        assert shown == [1000, 1, 2, 4]


def test_copies_expiry_and_memory(node):
    added = [*range(3000)]
    node.pipeline([("bf.reserve", "k", "1e-6", 10), *(("bf.add", "k", each) for each in added)])
    node.run("copy k copy / rename k moved")
    for key in ("copy", "moved"):
        assert (node("bf.mexists", key, *added), node("bf.card", key)) == ([1] * 3000, 3000)
    assert 3000 * 3 < node("memory", "usage", "copy") < 3000 * 6
    assert node("dump", "copy").startswith(b"ERR Redis has no format for a bloom")
    node("pexpire", "copy", 1)
    eventually(lambda: node("exists", "copy") == 0)
    assert node.run("bf.exists copy 1 / bf.add copy 1 / bf.card copy / ttl copy") == [0, 1, 1, -1]


def test_a_large_filter_is_deleted_in_steps_and_begins_anew(node):
    node.store.defer_freeing()
    node.pipeline([("bf.reserve", "k", "1e-6", 10**8), ("bf.madd", "k", *range(3000))])
    assert node.run("del k / bf.exists k 1 / bf.add k 1 / bf.card k / bf.exists k 2") == [1, 0, 1, 1, 0]
    assert node.store.verify().ok
