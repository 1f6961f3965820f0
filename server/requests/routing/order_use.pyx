"""The use of a home; see order_use.pxd."""

cimport cython
from libc.stdint cimport uint64_t
from libc.stdlib cimport rand
from libc.string cimport memcpy, memset

from everwrite.crdt.databases cimport DATABASES, database_number, database_of
from everwrite.server.commands.resp.dispatch cimport Command, KeyWalk, keys_begin, keys_next
from everwrite.server.commands.resp.resp cimport Parser


@cython.final
cdef class OrderUse:
    """The counts since the last `take`."""

    cdef void note(self, int region, const Command* command, const Parser* parsed) noexcept nogil:
        cdef KeyWalk walk = keys_begin(command, parsed.args, parsed.count)
        cdef uint64_t at
        if region >= USING_REGIONS or not keys_next(&walk):
            return
        self.counts[region][database_number(database_of(walk.key) if walk.position else parsed.database)] += 1
        if region:
            self.remote += 1
            at = self.remote - 1 if self.remote <= SAMPLES else rand() % self.remote
            if at < SAMPLES:
                self.samples[at].size = min(walk.key.size, <size_t>SAMPLE_BYTES)
                memcpy(self.samples[at].key, walk.key.data, self.samples[at].size)

    def take(self):
        """Return the counts by region number and database, and the sampled key starts. Counting begins anew."""
        counts = {
            (region, number): self.counts[region][number]
            for region in range(USING_REGIONS) for number in range(DATABASES) if self.counts[region][number]
        }
        keys = [self.samples[at].key[:self.samples[at].size] for at in range(min(self.remote, <uint64_t>SAMPLES))]
        memset(self.counts, 0, sizeof(self.counts))
        self.remote = 0
        return counts, keys
