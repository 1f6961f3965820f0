"""No-op writes to watched keys; see noop_writes.pxd."""

from libc.stdint cimport uint64_t

from everwrite.crdt.digest cimport digest_key, head_item, no_sum
from everwrite.crdt.state cimport Row, rows_find
from everwrite.keys.keyspace cimport Keyspace
from everwrite.server.commands.resp.dispatch cimport Call
from everwrite.util.coding cimport Slice, buffer_slice
from everwrite.util.hashing cimport hash64


cdef int load_mark(Keyspace keys, Slice key, KeyMark* mark) noexcept nogil:
    cdef int status = keys.begin(key)
    cdef const Row* own = rows_find(keys.head.rows, keys.head.size, keys.own_origin) if status >= 0 else NULL
    mark.digest = head_item(&keys.head, digest_key(buffer_slice(&keys.key))) if status > 0 else no_sum()
    mark.written = own.context if own != NULL else 0
    return status


cdef NoopRun* _run_of(Call* call, Slice key, bint inserts) noexcept nogil:
    if call.noop_runs == NULL:
        return NULL
    cdef uint64_t key_hash = hash64(key, 0)
    cdef NoopRun* run = <NoopRun*>call.noop_runs + key_hash % NOOP_RUNS
    if inserts and run.key_hash != key_hash:
        run.key_hash, run.first = key_hash, 0
    return run if run.key_hash == key_hash else NULL


cdef inline bint _ends_at(const NoopRun* run, const KeyMark* mark) noexcept nogil:
    # The digest alone would miss a change that was undone.
    return run.first != 0 and same_digest(run.after.digest, mark.digest) and mark.written <= run.after.written


cdef void noop_watch(Call* call, Slice key) noexcept nogil:
    _run_of(call, key, True)


cdef const NoopRun* noop_run_ending_at(Call* call, Slice key, const KeyMark* current) noexcept nogil:
    cdef const NoopRun* run = _run_of(call, key, False)
    return run if run != NULL and _ends_at(run, current) else NULL


cdef NoopProbe noop_probe(Keyspace keys, Call* call, Slice key) noexcept nogil:
    cdef NoopProbe probe
    probe.key = key
    probe.run = _run_of(call, key, False)
    if probe.run != NULL and load_mark(keys, key, &probe.before) < 0:
        probe.run = NULL
    return probe


cdef void noop_record(Keyspace keys, const NoopProbe* probe) noexcept nogil:
    cdef NoopRun* run = probe.run
    cdef KeyMark after
    if run == NULL or load_mark(keys, probe.key, &after) < 0:
        return
    if not _ends_at(run, &probe.before):
        if after.written == probe.before.written:
            return      # no write, or one that was coalesced with a visible one
        run.before, run.first = probe.before, after.written
    run.after = after
