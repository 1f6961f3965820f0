"""Undoing a group restores the entries and the digest without reading a table."""

import errno
from random import Random

import pytest

from everwrite.api.database import Database
from everwrite.errors import EverwriteError, WrongTypeError
from everwrite.replica.repair.leaf_scan import rebuild
from tests.support.kinds import SAMPLES
from tests.support.native import FaultyFiles, MemoryFiles
from tests.support.sampling import seeds
from tests.support.stores import open_store


def commit(batch):
    with batch:
        pass


def test_a_table_that_fails_during_a_group_does_not_stop_the_store(tmp_path):
    reads_left = None

    def decide(call, _size):
        nonlocal reads_left
        if reads_left is None or not call.startswith("pread"):
            return None
        reads_left -= 1
        return errno.EIO if reads_left < 0 else None

    options = {"block_cache_bytes": 0, "mapped_reads": False, "background": False}
    with Database(tmp_path, "os", files=FaultyFiles(decide, durable=False), **options) as store:
        before = {b"%d" % number: b"old" for number in range(4)}
        store.put_many(before)
        store.set(b"members").add(b"x")
        store.compact()
        digest = store.digest_leaves()
        for reads in range(30):
            batch, reads_left = store.batch(), reads
            for key in b"0", b"1", b"new":
                batch.put(key, b"changed", ttl=100)
            batch.counter(b"members").increment(1)
            with pytest.raises(EverwriteError) as caught:
                commit(batch)
            reads_left = None
            assert store.failed_with is None
            assert (dict(store.scan()), store.digest_leaves(), store.key_count()) == (before, digest, 5)
        assert caught.type is WrongTypeError


@pytest.mark.parametrize("seed", seeds(40, 2))
def test_undone_groups_leave_no_trace(seed):
    rng, model = Random(seed), {}
    with Database("/data", "os", files=MemoryFiles(), background=False, pack_bytes=0) as store:
        store.set(b"members").add(b"x")
        for _ in range(40):
            batch, written, first = store.batch(), dict(model), rng.randrange(900)
            for number in range(first, first + rng.choice((1, 30, 400))):
                if rng.random() < 0.3:
                    batch.delete(key := b"%04d" % number)
                    written.pop(key, None)
                else:
                    batch.put(key := b"%04d" % number, value := rng.randbytes(rng.choices((9, 5000), (99, 1))[0]))
                    written[key] = value
            if rng.random() < 0.7:
                if rng.random() < 0.5:
                    batch.delete(b"members")  # its walk sorts the new entries into the memtable's tree
                    batch.put(b"members", b"text")
                batch.counter(b"members").increment(1)
                with pytest.raises(EverwriteError):
                    commit(batch)
            else:
                commit(batch)
                model = written
            assert {key: store.get(key) for key in written} == {key: model.get(key) for key in written}
            if rng.random() < 0.5:
                assert list(store.scan()) == sorted(model.items())
            if rng.random() < 0.1:
                store.compact()
        assert list(store.set(b"members")) == [b"x"]
        assert (store.key_count(), store.digest_leaves()) == (len(model) + 1, rebuild(store))


def fail(batch):
    batch.put(b"text", b"x")
    batch.set(b"text").add(b"x")
    with pytest.raises(WrongTypeError):
        commit(batch)


@pytest.mark.parametrize("compacts", [False, True])
@pytest.mark.parametrize("kind", SAMPLES)
def test_every_type_goes_on_as_if_an_undone_group_had_not_been(kind, compacts):
    sample = SAMPLES[kind]
    with open_store(1) as store, open_store(1) as twin:
        for number in 1, 2:
            for each in store, twin:
                sample.write(each, b"k", number)
            if compacts:
                store.compact()
            digest, before, batch = store.digest_leaves(), sample.read(store, b"k"), store.batch()
            if kind == "bloom":
                batch.bloom(b"k").add(*(b"undone %d" % item for item in range(500)))
            batch.expire(b"k", 100)
            batch.delete(b"k")
            batch.set(b"k").add(*(b"%d" % member for member in range(200)))
            fail(batch)
            assert (store.digest_leaves(), store.key_count()) == (digest, 1)
            assert sample.read(store, b"k") == before
            if kind != "stream":  # its IDs come from the clock
                assert before == sample.read(twin, b"k")
        store.compact()
        assert rebuild(store) == digest
        assert store.verify().ok


def test_a_group_that_is_undone_again_and_again_takes_no_memory():
    with open_store(1) as store:
        sizes = []
        for _ in range(50):
            batch = store.batch()
            batch.put_many((b"%d" % number, b"v" * 50) for number in range(20))
            fail(batch)
            sizes.append(store.statistics()["memtable_bytes"])
        assert sizes[-1] == sizes[0]
        assert store.key_count() == 0
