"""The cached ends of lists stay within a sixteenth of `memtable_bytes`."""

from collections import deque
from contextlib import ExitStack
from random import Random

from everwrite.bindings.cache_limit import key_cache_bytes
from tests.support import eventually
from tests.support.differential import decode
from tests.support.serving import Serving, request
from tests.support.stores import open_store

LIMIT = 64 << 10


def test_the_ends_of_many_lists_are_evicted():
    rng, model, most = Random(0), {b"%d" % number: deque() for number in range(60)}, 0

    def ask(*words):
        peer.send(request(*words))
        replies = []
        eventually(lambda: host.frontend.tick() >= 0 and (replies.extend(peer.arrived()) or replies))
        return decode(replies[0])

    with ExitStack() as stack:
        host = Serving(stack.enter_context(open_store(1, memtable_bytes=16 * LIMIT)))
        stack.callback(host.frontend.close_all)
        peer = stack.enter_context(host.connect())
        for step in range(160):
            key, items = rng.choice(list(model.items()))
            if len(items) > 60:
                assert (ask("lpop", key), ask("rpop", key)) == (items.popleft(), items.pop())
            else:
                items += (added := [b"%d/%d" % (step, number) for number in range(64)])
                assert ask("rpush", key, *added) == len(items)
            most = max(most, key_cache_bytes(host.store))
        assert LIMIT // 2 < most < 1.25 * LIMIT
        assert all(ask("lrange", key, 0, -1) == list(items) for key, items in model.items())
