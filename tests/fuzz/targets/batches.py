"""Replication batches. An input is a batch before compression and checksum: [kind, spans, count, body, resync, index].

The receiver refuses it and changes nothing, or applies it; then its keys must be readable and survive a restart.
"""

import functools
from contextlib import suppress

import msgpack

from everwrite.crdt.batch import decode_batch, encode_batch
from everwrite.errors import ClockDriftError, EverwriteError, GapError, ProtocolError, TooLargeError
from tests.fuzz.histories import NOW_MS, SCRIPTS, run_script, use_keys
from tests.fuzz.structures import mutate as mutate
from tests.fuzz.structures import unpack_as
from tests.support.native import MemoryFiles
from tests.support.stores import open_store

REFUSALS = (ProtocolError, GapError, ClockDriftError, TooLargeError)


@functools.cache
def _history():
    """The batches that the receiver already has, and valid inputs."""
    with open_store(1, now_ms=NOW_MS) as sender:
        for number, (shared, _, _) in enumerate(SCRIPTS):
            run_script(sender, number, shared)
        known, since = list(sender.changes({})), sender.applied
    batches = []
    for number, (_, later, _) in enumerate(SCRIPTS):
        with open_store(2, now_ms=NOW_MS + 1) as sender:
            for batch in known:
                sender.apply(batch)
            run_script(sender, number, later)
            assert sender.applied != since
            batches += [*sender.changes(since), *sender.resync_batches(since)]
    fields = [
        (one.kind, one.spans, one.count, one.body, min(one.resync, 1), one.index) for one in map(decode_batch, batches)
    ]
    return known, [msgpack.packb(each) for each in fields]


def seeds():
    return _history()[1]


def check(data):
    with suppress(*REFUSALS):
        decode_batch(data)
    try:
        kind, spans, count, body, resync, index = unpack_as(data, tuple[int, list, int, bytes, int, int])
        batch = encode_batch(kind, spans, count, body, resync=resync, index=index, compress=False)
        decode_batch(batch)
    except TypeError, ValueError, OverflowError:
        return
    files = MemoryFiles()
    with open_store(3, now_ms=NOW_MS + 2, files=files) as store:
        for known in _history()[0]:
            store.apply(known)
        before = store.digest()
        try:
            if store.apply_batch(batch) is not None:
                return
        except REFUSALS:
            assert store.digest() == before
            return
        use_keys(store)
        with suppress(EverwriteError):
            list(store.changes({}))
        assert store.failed_with is None
        after = store.digest()
    with open_store(3, now_ms=NOW_MS + 2, files=files) as store:
        assert store.digest() == after
