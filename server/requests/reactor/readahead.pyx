"""Probes for the blocks of a command; see readahead.pxd."""

cimport cython
from libc.errno cimport EAGAIN, errno
from libc.stdint cimport uint8_t

from everwrite.crdt.kind_traits cimport TRAITS
from everwrite.crdt.state cimport (
    SPACE_USER, element_key, head_decode, head_free, head_init, head_is_all_packed, head_is_plain, head_kind,
    put_entry_key,
)
from everwrite.fs.files cimport set_errno
from everwrite.replica.store cimport Store
from everwrite.server.commands.resp.dispatch cimport KEY_BYTES_MAX, Command, KeyWalk, keys_begin, keys_next
from everwrite.server.commands.resp.plain_requests cimport PLAIN_ARGUMENTS_MAX, plain_request
from everwrite.storage.lsm cimport pin_init, pin_release
from everwrite.util.coding cimport Slice, buffer_free, buffer_init, buffer_slice
from everwrite.util.status cimport Status

cdef enum ReadaheadLimit:
    PROBED_KEYS_MAX = 4096
    PROBED_NAMES_MIN = 4                # arguments behind a key that are tried as its fields or members
    PROBED_NAMES_MAX = 64
    PROBED_NAME_BYTES_MAX = 512
    PROBED_COMMANDS_MAX = 32


cdef inline bint _is_being_read(int status) noexcept nogil:
    """Whether a lookup that began with errno 0 has started a read. Some file systems cannot read in the background."""
    return status == Status.WOULD_BLOCK and errno == EAGAIN


@cython.final
cdef class Readahead:
    """Probes the tables of `store`."""

    def __cinit__(self, Store store not None):
        self.lsm = store.keyspace.lsm
        buffer_init(&self.name)
        head_init(&self.head)
        pin_init(&self.pin)

    def __dealloc__(self):
        buffer_free(&self.name)
        head_free(&self.head)

    cdef bint has_keys(self, const Command* command, const Slice* args, size_t count) noexcept nogil:
        if self.lsm.is_all_in_memtable():
            return True
        cdef KeyWalk walk = keys_begin(command, args, count)
        cdef Slice stored
        self.lsm.cache.allow_misses(True)
        while not self.lsm.cache.attempt.missed and walk.found < PROBED_KEYS_MAX and keys_next(&walk):
            if walk.key.size <= KEY_BYTES_MAX and put_entry_key(&self.name, SPACE_USER, walk.key) == 0:
                self.lsm.get(buffer_slice(&self.name), &self.pin, &stored)
        self.lsm.cache.allow_misses(False)
        pin_release(&self.pin)
        return not self.lsm.cache.attempt.missed

    cdef void start_arguments(self, const Command* command, const Slice* args, size_t count) noexcept nogil:
        cdef KeyWalk walk = keys_begin(command, args, count)
        cdef unsigned long long hits = self.lsm.cache.hits
        cdef Slice stored
        cdef bint found
        if command.only_key and count <= <size_t>command.only_key + PROBED_NAMES_MIN:
            return
        self.lsm.set_cached_only(True)
        while self.started < self.reads_max and walk.found < PROBED_KEYS_MAX and keys_next(&walk):
            if walk.key.size > KEY_BYTES_MAX or put_entry_key(&self.name, SPACE_USER, walk.key) != 0:
                continue
            found = self._probe(&stored)
            if (
                found and command.only_key and not head_is_plain(stored)
                and head_decode(&self.head, stored) == Status.OK and not head_is_all_packed(&self.head)
            ):
                self._probe_elements(walk.key, args + walk.position + 1, count - walk.position - 1)
        self.lsm.set_cached_only(False)
        pin_release(&self.pin)
        self.lsm.cache.hits = hits      # the command counts them

    cdef void start_pipeline(self, const uint8_t* data, size_t size) noexcept nogil:
        cdef Slice args[PLAIN_ARGUMENTS_MAX]
        cdef Slice stored
        cdef size_t at = 0, count = 0, used
        cdef int _i
        self.lsm.set_cached_only(True)
        for _i in range(PROBED_COMMANDS_MAX):
            used = plain_request(data + at, size - at, args, &count)
            if used == 0 or self.started >= self.reads_max:
                break
            at += used
            if count > 1 and args[1].size <= KEY_BYTES_MAX and put_entry_key(&self.name, SPACE_USER, args[1]) == 0:
                self._probe(&stored)
        self.lsm.set_cached_only(False)
        pin_release(&self.pin)

    cdef bint _probe(self, Slice* value) noexcept nogil:
        """Whether `name` was found in memory."""
        cdef int status
        set_errno(0)
        status = self.lsm.get(buffer_slice(&self.name), &self.pin, value)
        self.started += _is_being_read(status)
        return status == 1

    cdef void _probe_elements(self, Slice key, const Slice* names, size_t count) noexcept nogil:
        cdef int kind = head_kind(&self.head)
        cdef Slice stored
        cdef size_t i
        if not TRAITS[kind].named:
            return
        for i in range(min(count, <size_t>PROBED_NAMES_MAX)):
            if self.started >= self.reads_max:
                break
            if names[i].size <= PROBED_NAME_BYTES_MAX and element_key(&self.name, key, kind, names[i]) == 0:
                self._probe(&stored)
