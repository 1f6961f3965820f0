"""The memory of all connections' buffers and subscriptions, and of the batches of forwarded commands."""

from libc.stdint cimport int64_t

from everwrite.server.commands.resp.resp cimport REPLY_BYTES_MAX
from everwrite.server.requests.connections.connection cimport BufferShare, Connection, is_dead
from everwrite.util.coding cimport Slice

cdef enum:
    REPLY_BYTES_MIN = 1 << 20           # room for a reply that is left even when all buffers are full


cdef struct BufferBudget:
    # Owner: buffer_budget.
    size_t limit
    size_t used


cdef inline void budget_init(BufferBudget* budget, size_t limit) noexcept nogil:
    budget.limit, budget.used = limit, 0


cdef inline bint budget_exceeded(const BufferBudget* budget) noexcept nogil:
    return budget.used > budget.limit


cdef inline size_t budget_reply_room(const BufferBudget* budget) noexcept nogil:
    """How large the next reply may be. It may exceed the budget a little, which then evicts larger holders."""
    if budget_exceeded(budget):
        return REPLY_BYTES_MIN
    cdef size_t room = min(max(budget.limit - budget.used, budget.limit // 8), <size_t>REPLY_BYTES_MAX)
    return max(room, <size_t>REPLY_BYTES_MIN)


cdef inline void budget_charge(BufferBudget* budget, BufferShare* share, size_t size) noexcept nogil:
    """The holder of `share` now has so many bytes."""
    budget.used += size - share.bytes
    share.bytes = size


cdef inline void budget_account(BufferBudget* budget, Connection* c) noexcept nogil:
    """Charge a connection for its buffers. A dead one is about to be freed, and pays nothing."""
    budget_charge(budget, &c.share, 0 if is_dead(c) else (
        c.input.capacity + c.output.capacity + c.pushes.capacity + c.request.capacity + c.captured.capacity
        + c.parser.words.capacity + c.parser.capacity * sizeof(Slice)
        + c.held.spans.capacity + c.held.repeatable.capacity + c.run.bytes + c.run.paced_bytes
        + c.transaction.commands.capacity + c.transaction.keys.capacity + c.transaction.versions.capacity
        + c.transaction.results.capacity + c.blocking.attempt.capacity + c.share.subscription_bytes
    ))


cdef inline void budget_add_subscriptions(BufferBudget* budget, Connection* c, int64_t size) noexcept nogil:
    """The subscriptions of a connection take so many bytes more, or fewer."""
    c.share.subscription_bytes += size
    budget_account(budget, c)
