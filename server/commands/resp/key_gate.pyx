"""The residency check of commands; see key_gate.pxd."""

cimport cython

from everwrite.crdt.databases cimport put_database_prefix
from everwrite.crdt.key_filter cimport KeyFilter
from everwrite.server.commands.resp.dispatch cimport Command, KeyWalk, keys_begin, keys_next
from everwrite.util.arguments cimport slice_bytes
from everwrite.util.coding cimport Buffer, Slice, buffer_free, buffer_init, buffer_slice

import logging


@cython.final
cdef class KeyGate:
    """Refuses keys that this region may not store. `explain(key, may_forward)` words the error for a `barred` key.

    `explain_record(keys)` gives that for a recorded command, or None.
    """

    def __cinit__(self, KeyFilter barred not None, explain, explain_record):
        self.barred, self.explain, self.explain_record = barred, explain, explain_record

    cdef const char* check_command(
        self, const Command* command, const Slice* args, size_t count, bint may_forward
    ) noexcept nogil:
        cdef KeyWalk walk = keys_begin(command, args, count)
        while keys_next(&walk) and walk.position:
            if self.barred.has(walk.key):
                return self._explain(walk.key, may_forward)
        return NULL

    cdef const char* check_key(self, Slice key, bint may_forward) noexcept nogil:
        return self._explain(key, may_forward) if self.barred.has(key) else NULL

    cdef const char* check_database(self, int database) noexcept nogil:
        cdef Buffer prefix
        cdef const char* error = b"OOM out of memory"
        buffer_init(&prefix)
        if put_database_prefix(&prefix, database) == 0:
            error = self.check_key(buffer_slice(&prefix), False)
        buffer_free(&prefix)
        return error

    cdef const char* _explain(self, Slice key, bint may_forward) noexcept with gil:
        return self._ask(self.explain, (slice_bytes(key), may_forward))

    cdef const char* check_record(self, const Command* command, const Slice* args, size_t count) noexcept with gil:
        cdef KeyWalk walk = keys_begin(command, args, count)
        keys = []
        while keys_next(&walk):
            keys.append(slice_bytes(walk.key))
        return self._ask(self.explain_record, (keys,))

    cdef const char* _ask(self, function, tuple arguments) noexcept:
        try:
            if (text := function(*arguments)) is None:
                return NULL
            self.error = text.encode()
        except Exception:
            # The command must be refused all the same.
            logging.getLogger("everwrite.residency").exception("a refusal failed [event=internal]")
            return b"ERR internal error: see the node's log"
        return self.error
