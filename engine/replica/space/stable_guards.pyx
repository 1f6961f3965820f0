"""Lowering guards; see stable_guards.pxd."""

from libc.stdint cimport uint8_t, uint64_t

from everwrite.crdt.change cimport PART_CLEAR, Change, Part, change_parse, dot_at, part_next
from everwrite.crdt.clock cimport (
    Dot, Vector, vector_covers, vector_dict, vector_free, vector_get, vector_init, vector_load, vector_raise,
)
from everwrite.crdt.horizons cimport Horizon
from everwrite.crdt.state cimport SPACE_SYSTEM, head_decode, put_entry_key
from everwrite.keys.keyspace cimport Keyspace
from everwrite.storage.walk cimport Walk, walk_free, walk_init, walk_next
from everwrite.util.arguments cimport bytes_slice, slice_bytes
from everwrite.util.coding cimport (
    Reader, Slice, buffer_slice, get_slice, load_u64, put_bytes, reader_left, reader_of, slice_of, store_u64,
)
from everwrite.util.status cimport Status, fault_corrupt

from everwrite.replica.locking import Locked

import msgpack

cdef enum StableGuardLayout:
    GUARD_PREVIOUS_AT = 17      # in a change, behind its flags and dot
    GUARD_DOT_BYTES = 16
    GUARD_TIMESTAMP_AT = 8      # in a dot


cdef class StableGuards:
    """The horizons that the members have announced in the log of a keyspace."""

    def __cinit__(self, Keyspace keys not None):
        self.keys, self.scoped, self.taken = keys, Horizon(), {}
        vector_init(&self.members)
        vector_init(&self.stable)

    def __dealloc__(self):
        vector_free(&self.members)
        vector_free(&self.stable)

    cdef trust(self, store_ids):
        origins = {store_id << 16: 1 for store_id in store_ids}
        with Locked(self.keys):
            self.members.size = self.stable.size = 0
            self.scoped, self.taken = Horizon(), {}
            vector_load(&self.members, origins)

    cdef bytes lowered(self, Slice group):
        cdef Keyspace keys = self.keys
        cdef Reader changes, parts
        cdef Change change
        cdef Part part
        cdef size_t i
        cdef int count = 0
        if not (self.members.size and keys.selective):
            return None
        copy = bytearray(slice_bytes(group))
        changes, self.current = reader_of(slice_of(<uint8_t*>copy, group.size)), False
        while reader_left(&changes):
            change_parse(get_slice(&changes), &change)
            if change.flags or vector_covers(&keys.applied, change.dot.origin, change.dot.timestamp):
                continue
            keys.errors.check(keys.load(change.key.data[0], slice_of(change.key.data + 1, change.key.size - 1)))
            if keys.background() == &keys.nothing:
                continue    # its partition is unfilled
            count += self._lower(change.dot.origin, <uint8_t*>change.body.data + GUARD_PREVIOUS_AT)
            parts = reader_of(change.parts)
            while part_next(&parts, &part) == 1:
                for i in range(part.dot_count if part.tag == PART_CLEAR else 0):
                    at = <uint8_t*>part.dots + i * GUARD_DOT_BYTES + GUARD_TIMESTAMP_AT
                    count += self._lower(dot_at(part.dots, i).origin, at)
        return bytes(copy) if count else None

    cdef int _lower(self, uint64_t origin, uint8_t* timestamp) except -1:
        """Lower an encoded timestamp to the loaded key's context if it is stable. Returns 1 if it is lowered."""
        cdef uint64_t wanted = load_u64(timestamp), held = self.keys.key_context(origin)
        if wanted <= held or not vector_covers(&self.keys.applied, origin, wanted):
            return 0
        if not (self.current or self._is_announced(origin, wanted)):
            self.current = True
            self._read_horizons(False)
            self._read_horizons(True)
        if not self._is_announced(origin, wanted):
            return 0
        store_u64(timestamp, held)
        return 1

    cdef bint _is_announced(self, uint64_t origin, uint64_t timestamp) noexcept:
        return vector_covers(&self.stable, origin, timestamp) or vector_covers(
            self.scoped.of_entry(buffer_slice(&self.keys.key)), origin, timestamp
        )

    cdef int _read_horizons(self, bint scoped) except -1:
        cdef Walk walk
        cdef Slice rest
        cdef int status = walk_init(&walk, self.keys.lsm)
        status |= put_entry_key(&walk.prefix, SPACE_SYSTEM, bytes_slice(b"scoped-horizon/" if scoped else b"horizon/"))
        status = Status.ERR_MEMORY if status | put_bytes(&walk.edge, walk.prefix.data, walk.prefix.size) else Status.OK
        try:
            while status >= 0 and (status := walk_next(&walk, self.keys.lsm, &rest)) > 0:
                if head_decode(&self.keys.theirs, self.keys.lsm.value(walk.it)) < 0:
                    status = fault_corrupt(b"key state", 0, b"the head of a key can't be decoded")
                elif self.keys.theirs.has_register and scoped:
                    self._take_scopes(slice_bytes(rest), slice_bytes(self.keys.theirs.value))
                elif self.keys.theirs.has_register:
                    status = self._take_horizon(self.keys.theirs.value, &self.stable)
        finally:
            walk_free(&walk, self.keys.lsm)
        return self.keys.errors.check(status)

    cdef int _take_scopes(self, bytes store, bytes announcements) except -1:
        cdef Vector vector
        if self.taken.get(store) == announcements:
            return 0
        self.taken[store] = announcements
        vector_init(&vector)
        try:
            for name, dots in msgpack.unpackb(announcements).items():
                vector.size = 0
                self.keys.errors.check(self._take_horizon(bytes_slice(<bytes?>dots), &vector))
                self.scoped |= Horizon(vector_dict(&self.stable), {name: vector_dict(&vector)})
        except (AttributeError, TypeError, ValueError):
            pass    # of a later release: these keys are pulled
        finally:
            vector_free(&vector)
        return 0

    cdef int _take_horizon(self, Slice dots, Vector* into) noexcept nogil:
        """Merge an announcement if it names a trusted store. Its members come first, with timestamp 0."""
        cdef bint trusted = False
        cdef Dot dot
        cdef size_t i
        for i in range(dots.size // GUARD_DOT_BYTES):
            dot = dot_at(dots.data, i)
            if dot.timestamp == 0:
                trusted |= vector_get(&self.members, dot.origin) != 0
            elif trusted and vector_raise(into, dot.origin, dot.timestamp) < 0:
                return Status.ERR_MEMORY
        return Status.OK
