"""Threads that wait for the log to be durable; see commit_queue.pxd."""

from libc.stdint cimport uint32_t, uint64_t

from everwrite.util.threads cimport (
    ew_monotonic_ns,
    ew_signal_drop,
    ew_signal_give,
    ew_signal_init,
    ew_signal_wait,
    ew_signal_wait_for,
    pthread_mutex_lock,
    pthread_mutex_t,
    pthread_mutex_unlock,
)

cdef enum:
    SYNC_PARTS = 4             # of a sync's time, one is waited at a time
    WORTH = 4                  # how much more those who come count than those who wait
    VAIN_MAX = 63


cdef inline void _append(CommitQueue* queue, Waiter* waiter) noexcept nogil:
    waiter.next = NULL
    if queue.last == NULL:
        queue.first = waiter
    else:
        queue.last.next = waiter
    queue.last = waiter


cdef bint _gather(CommitQueue* queue, Waiter* waiter, uint64_t sync_ns, pthread_mutex_t* state) noexcept nogil:
    """Wait for those who are likely to come. Whether the caller, whose turn it is to lead, still does.

    Needs `state`, and comes back without it.
    """
    cdef uint32_t before
    cdef uint64_t began
    cdef uint64_t now = ew_monotonic_ns()
    waiter.leads = False
    ew_signal_init(&waiter.called)
    queue.gathering = waiter
    while True:
        before = queue.present
        began = now
        pthread_mutex_unlock(state)
        if ew_signal_wait_for(&waiter.called, sync_ns // SYNC_PARTS):
            return waiter.leads
        pthread_mutex_lock(state)
        if queue.gathering != waiter:
            # The last one who was expected leads, and calls this one as any other.
            pthread_mutex_unlock(state)
            ew_signal_wait(&waiter.called)
            return waiter.leads
        now = ew_monotonic_ns()
        # Each who has come is spared a sync, for which all who are here have waited.
        if WORTH * (queue.present - before) * sync_ns < queue.present * (now - began):
            break
    queue.gathering = NULL
    queue.vain = min(2 * queue.vain + 1, <uint32_t>VAIN_MAX)
    queue.hurried = queue.vain
    pthread_mutex_unlock(state)
    ew_signal_drop(&waiter.called)
    return True


cdef bint _lead(CommitQueue* queue, Waiter* waiter, uint64_t sync_ns, pthread_mutex_t* state) noexcept nogil:
    if queue.present < queue.expected:
        if queue.hurried == 0:
            return _gather(queue, waiter, sync_ns, state)
        queue.hurried -= 1
    pthread_mutex_unlock(state)
    return True


cdef bint commit_join(CommitQueue* queue, uint64_t wanted, uint64_t sync_ns, pthread_mutex_t* state) noexcept nogil:
    cdef Waiter waiter
    waiter.wanted = wanted
    queue.present += 1
    if not queue.led:
        queue.led = True
        return _lead(queue, &waiter, sync_ns, state)
    if queue.gathering != NULL and queue.present >= queue.expected:
        # Awake as it is, this one leads.
        _append(queue, queue.gathering)
        queue.gathering = NULL
        queue.vain //= 2
        pthread_mutex_unlock(state)
        return True
    waiter.leads = False
    ew_signal_init(&waiter.called)
    _append(queue, &waiter)
    pthread_mutex_unlock(state)
    ew_signal_wait(&waiter.called)
    if not waiter.leads:
        return False
    pthread_mutex_lock(state)
    return _lead(queue, &waiter, sync_ns, state)


cdef Waiter* commit_part(CommitQueue* queue, uint64_t durable) noexcept nogil:
    cdef Waiter* leader = NULL
    cdef Waiter* covered = NULL
    cdef Waiter** end = &covered
    cdef Waiter* waiter = queue.first
    cdef Waiter* following
    queue.expected = queue.present
    queue.present -= 1
    queue.first = queue.last = NULL
    while waiter != NULL:
        following = waiter.next
        waiter.next = NULL
        if waiter.wanted <= durable:
            queue.present -= 1
            end[0] = waiter
            end = &waiter.next
        elif leader == NULL:
            leader = waiter
            leader.leads = True
        else:
            _append(queue, waiter)
        waiter = following
    queue.led = leader != NULL
    if leader == NULL:
        return covered
    # The device has nothing to do before the leader is awake.
    leader.next = covered
    return leader


cdef void commit_call(Waiter* waiter) noexcept nogil:
    cdef Waiter* following
    while waiter != NULL:
        # It is gone as soon as it is awake.
        following = waiter.next
        ew_signal_give(&waiter.called)
        waiter = following
