"""A uniform sample of the keys that commands use; see key_samples.pxd."""

cimport cython
from libc.stdint cimport uint64_t

from everwrite.server.commands.resp.dispatch cimport KEY_BYTES_MAX, Command, KeyWalk, arity_fits, keys_begin, keys_next
from everwrite.server.commands.resp.resp cimport Parser
from everwrite.util.arguments cimport slice_bytes
from everwrite.util.coding cimport Slice, buffer_free, buffer_slice, put_bytes, put_slice

cdef enum:
    KEPT_KEY_BYTES = 128    # a smaller buffer serves the next sample, too


cdef inline void _sample(KeySamples samples, Slice key) noexcept nogil:
    cdef uint64_t slot = samples.accesses
    if key.size > KEY_BYTES_MAX:
        return
    samples.accesses += 1
    if slot >= KEY_SAMPLES_MAX:
        samples.random = samples.random * 6364136223846793005ULL + 1442695040888963407ULL     # Knuth's MMIX
        slot = (samples.random >> 32) * samples.accesses >> 32
    if slot < KEY_SAMPLES_MAX:
        samples.keys[slot].size = 0
        put_bytes(&samples.keys[slot], key.data, key.size)
        if samples.drawn.size < KEY_BYTES_MAX:
            put_slice(&samples.drawn, key)


@cython.final
cdef class KeySamples:
    """Up to 512 of the key accesses since the last `take`, each with the same probability."""

    def __dealloc__(self):
        cdef int i
        for i in range(KEY_SAMPLES_MAX):
            buffer_free(&self.keys[i])
        buffer_free(&self.drawn)

    cdef void offer(self, const Command* command, const Parser* parsed) noexcept nogil:
        cdef KeyWalk walk
        self.drawn.size = 0
        if not arity_fits(command, parsed.count):
            return
        if 0 < <size_t>command.only_key < parsed.count:
            _sample(self, parsed.args[command.only_key])
            return
        walk = keys_begin(command, parsed.args, parsed.count)
        while keys_next(&walk):
            if walk.position:
                _sample(self, walk.key)

    def take(self):
        """Return the number of accesses and the list of sampled keys, and start a new sample."""
        cdef size_t i
        keys, accesses = [], self.accesses
        for i in range(min(self.accesses, <uint64_t>KEY_SAMPLES_MAX)):
            keys.append(slice_bytes(buffer_slice(&self.keys[i])))
            if self.keys[i].capacity > KEPT_KEY_BYTES:
                buffer_free(&self.keys[i])
        self.accesses = 0
        return accesses, keys
