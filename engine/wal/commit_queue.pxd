"""Threads that wait for a position of the log to be durable: group commit.

One thread at a time leads: it writes and syncs for all who came before it began, and then calls those whose positions
are covered, and one more, who leads next. Each sleeps on a signal of its own, so that a sync wakes nobody in vain, and
nobody who is woken queues for a lock that all of them need.

Threads that write again and again come back soon after they were called. If the next sync began at once, half of them
would miss it, and the other half the one after: two syncs a write. So who leads waits for as many as wrote lately, a
quarter of a sync at a time, as long as enough of them come for that to pay (`commit_delay` and `commit_siblings` of
PostgreSQL do it for fixed ones). Where that was in vain, some of the next groups don't try.

Invariant: while anybody waits, somebody leads or gathers, or has been called to.
"""

from libc.stdint cimport uint32_t, uint64_t

from everwrite.util.threads cimport ew_signal, pthread_mutex_t

cdef struct Waiter:
    uint64_t wanted            # the log has to be durable up to here
    bint leads                 # it was called to lead
    Waiter* next
    ew_signal called

cdef struct CommitQueue:
    Waiter* first              # in the order in which they came
    Waiter* last
    Waiter* gathering          # leads next, and waits for others to come; not in the list
    bint led                   # somebody leads or gathers, or has been called to
    uint32_t present           # who came and wasn't called yet, the one who leads or gathers included
    uint32_t expected          # how many there were when the last sync had ended
    uint32_t hurried           # so many of the next groups don't gather
    uint32_t vain              # grows when gathering was in vain: how many groups that costs


# Join the others. True: the caller leads, at once or after a sleep. False: it was called because its position is
# covered, or because no more syncs will be. `sync_ns`: how long a sync takes. With `state`, which guards the queue,
# held; comes back without it.
cdef bint commit_join(CommitQueue* queue, uint64_t wanted, uint64_t sync_ns, pthread_mutex_t* state) noexcept nogil
# The end of leading: take out those who want no more than `durable`, and before them the next one, who leads. Needs
# `state`.
cdef Waiter* commit_part(CommitQueue* queue, uint64_t durable) noexcept nogil
# Wake all of a list. Better without the lock.
cdef void commit_call(Waiter* waiter) noexcept nogil
