"""Parks the connections whose next command waits for the disk, so that the other clients go on.

A command runs against memory. If it misses a block, it is undone while the kernel reads that block into its page cache.
The kernel reports no completion, so the command is dispatched again at growing intervals. Its state is PENDING_DISK,
and none of its attempts has had an effect. It cannot starve: beyond the limits below it waits for its reads.

A blocked client that was woken must get its element before any later command. While it is parked it therefore *claims*
its keys, and other commands on them are parked behind it.

A command that meets a damaged table waits in the same way, until the node has repaired it or another node leads.
So does one that adds data to a nearly full disk, until it is its turn or compaction has made room for it, and
one whose key is reserved for another region.
"""

cimport cython
from libc.stdint cimport int64_t, uint64_t

from everwrite.replica.store cimport Store
from everwrite.server.commands.resp.dispatch cimport FAMILY_WRITE, Command
from everwrite.server.requests.connections.connection cimport Connection, monotonic_ns
from everwrite.server.requests.connections.connections cimport Connections
from everwrite.server.requests.reactor.readahead cimport Readahead
from everwrite.util.coding cimport Buffer, Slice


cdef enum:
    # A failed read looks like a slow one, and only a blocking read gets its error.
    DISK_WAIT_NS_MAX = 1_000_000_000
    # Each attempt repeats the work of the one before, which soon costs other clients more than a blocking read.
    UNDONE_READS_MAX = 10_000


cdef inline bint may_restart(const Connection* c) noexcept nogil:
    return c.disk.since_ns == 0 or (
        c.disk.undone_reads < UNDONE_READS_MAX and monotonic_ns() - c.disk.since_ns < DISK_WAIT_NS_MAX
    )


cdef inline bint is_woken(const Connection* c, const Command* command) noexcept nogil:
    """Whether it is the attempt of a blocked client whose key has changed."""
    return c.blocking.ticket and command.may_block


cdef inline void note_undone(Connection* c, uint64_t reads) noexcept nogil:
    c.disk.undone_reads += reads


# The error for a command that has `met_damage`, once it has waited long enough; else NULL.
cdef const char* repair_refusal(const Connection* c) noexcept nogil


cdef inline void end_disk_wait(Connection* c) noexcept nogil:
    """The connection goes on to its next command."""
    c.disk.since_ns, c.disk.undone_reads, c.disk.met_damage = 0, 0, False


cdef inline bint is_paced(Store store, const Command* command) noexcept nogil:
    """Whether a command may add data, and has to ask the disk budget for its turn."""
    cdef uint64_t until = store.log.guard.local_until
    if not 0 < until <= store.log.wal.end:
        return False
    if command.routed or command.encloses:
        # It may only delete. Without headroom (1) it therefore runs, and is postponed once it adds data.
        return command.family == FAMILY_WRITE and until != 1
    return command.creates


cdef struct ParkedCommand:
    Connection* connection
    int64_t due_ns                      # monotonic


cdef struct KeyClaim:
    uint64_t client_id
    uint64_t keys                       # a Bloom filter with one bit for each
    int64_t since_ns                    # when its client began to wait for the disk
    int64_t due_ns                      # of its client's next attempt


@cython.final
cdef class DiskWaits:
    cdef Store store
    cdef Connections connections
    cdef Readahead readahead
    cdef Buffer parked                  # of ParkedCommand, by the start of their waits
    cdef Buffer claims                  # of KeyClaim
    cdef int64_t due_ns                 # the earliest of them; 0: there are none
    cdef int64_t turn_ns                # before it, no paced write runs
    cdef uint64_t commands_parked
    cdef object on_damage               # see `Frontend`

    # Park a connection whose parsed command has missed, in an attempt that began at the monotonic time `began_ns`.
    # `following`: the input behind it. Needs the store's lock.
    cdef void park_missed(self, Connection* c, const Command* command, Slice following, int64_t began_ns) noexcept nogil
    # Park it if an earlier client claims a key of its parsed command, and return whether. Its own claim ends.
    cdef bint park_behind_claim(self, Connection* c, const Command* command) noexcept nogil
    # Park it for a moment, because a key of its command is reserved. Returns whether it has.
    cdef bint park_reserved(self, Connection* c) noexcept nogil
    # Park it if its command `is_paced` and has to wait. Returns whether it has.
    cdef bint park_paced(self, Connection* c) noexcept nogil
    # The same for one that has failed with `error` and no effect, because of `reported_damage` or a postponed write.
    cdef bint park_failed(self, Connection* c, Slice error) noexcept nogil
    # Make the connections ready that are due.
    cdef void resume(self) noexcept nogil
