"""EW.BCOUNTER, EW.QUOTA and increments of bounded counters, with the requests for rights that they cause."""

from libc.stdint cimport INT64_MIN, int64_t, uint64_t

from everwrite.crdt.state cimport KIND_BOUNDED, head_deadline, wide_t
from everwrite.keys.atomic cimport atomic_begin, atomic_finish
from everwrite.keys.generic cimport op_expire_at
from everwrite.replica.store cimport Store
from everwrite.server.commands.resp.dispatch cimport Call
from everwrite.server.commands.resp.replies cimport is_word, reply_not_integer, reply_status, reply_syntax_error
from everwrite.server.commands.resp.resp cimport reply_array, reply_error, reply_integer, reply_null
from everwrite.util.arguments cimport bytes_slice
from everwrite.util.coding cimport Slice
from everwrite.util.decimals cimport parse_integer
from everwrite.util.status cimport Status

from collections.abc import Callable
from typing import NamedTuple


class Want(NamedTuple):
    """How many rights a store needs at once, 0: some for later; of a quota its limit, and when it ends (Unix ms)."""

    needed: int
    limit: int = 0
    until_ms: int = 0


# By store id: who is told when a store runs out of rights of a bounded counter, and who says what of a quota's limit a
# store may give out.
rights_wanted: dict[int, Callable[[bytes, Want], object]] = {}
quota_shares: dict[int, Callable[[bytes, int], int]] = {}
# By store id: the origin from which on the store may use the rights of earlier incarnations; None: of none.
reclaimable: dict[int, Callable[[], int | None]] = {}

cdef enum:
    # Of the amount that was taken last: with fewer rights than so many times as much, others are asked for some.
    RIGHTS_AHEAD = 20
    QUOTA_SECONDS_MAX = 366 * 86400


cdef int64_t _rights(Store store) noexcept nogil:
    """What this store may take from the counter that was read last."""
    cdef wide_t held = 0
    cdef wide_t rights
    cdef size_t i
    for i in range(store.bounded_counters.generation_count):
        rights = store.bounded_counters.rights(i, store.keyspace.own_origin)
        if rights > 0:
            held = held + rights
    return <int64_t>held if held < (<wide_t>1 << 62) else <int64_t>1 << 62


cdef void _want_rights(Store store, Slice key, int64_t needed, int64_t limit, int64_t until_ms) noexcept with gil:
    wanted = rights_wanted.get(store.store_id)
    if wanted is not None:
        wanted(key.data[: key.size], Want(needed, limit, until_ms))


cdef bint _may_reclaim(Store store, uint64_t* since) noexcept with gil:
    if (ask := reclaimable.get(store.store_id)) is None or (origin := ask()) is None:
        return False
    since[0] = origin
    return True


cdef int _take(Store store, Slice key, int64_t amount, int64_t limit, int64_t until_ms, int64_t* value) noexcept nogil:
    """Take from a bounded counter, and have others asked for rights when this store runs out of them."""
    cdef int status = store.bounded_counters.decrement(key, <uint64_t>amount, value)
    cdef int64_t left
    cdef uint64_t since = 0, reclaimed = 0
    if status == Status.ERR_NO_RIGHTS and _may_reclaim(store, &since):
        # After a restart the node's rights are with its previous incarnation.
        status = store.bounded_counters.reclaim(key, since, &reclaimed)
        if status >= 0:
            status = store.bounded_counters.decrement(key, <uint64_t>amount, value)
    if status == Status.ERR_NO_RIGHTS:
        _want_rights(store, key, amount, limit, until_ms)
    elif status >= 0 and store.bounded_counters.read(key) > 0:
        # Before they are used up, so that as a rule nobody is refused while others have some left.
        left = _rights(store)
        if left < RIGHTS_AHEAD * amount and left < value[0] - store.bounded_counters.minimum():
            _want_rights(store, key, 0, limit, until_ms)
    return status


cdef void add_to_bounded(Store store, Call* call, int64_t amount) noexcept nogil:
    cdef int64_t value = 0
    cdef int status
    if amount == INT64_MIN:
        reply_error(call.reply, b"ERR decrement would overflow")
        return
    if amount >= 0:
        status = Status.OK
        if amount:
            status = store.bounded_counters.increment(call.args[1], 0, <uint64_t>amount, &value)
        else:
            status = min(0, store.bounded_counters.read(call.args[1]))
            value = store.bounded_counters.value()
    else:
        status = _take(store, call.args[1], -amount, 0, 0, &value)
    if status < 0:
        reply_status(call.reply, status)
    else:
        reply_integer(call.reply, value)


cdef int _create_empty(Store store, Slice key, int64_t minimum) noexcept nogil:
    """Only an increment creates a bounded counter, so it is taken back in the same group."""
    cdef int64_t value = 0
    cdef bint alone = not store.keyspace.atomic
    cdef int status = atomic_begin(store.keyspace) if alone else Status.OK
    if status >= 0:
        status = store.bounded_counters.increment(key, minimum, 1, &value)
    if status >= 0:
        status = store.bounded_counters.decrement(key, 1, &value)
    return atomic_finish(store.keyspace, status) if alone else status


cdef void run_bounded(Store store, Call* call) noexcept nogil:
    """EW.BCOUNTER key [MIN minimum [ADD amount]]: value, minimum and this node's rights."""
    cdef int64_t minimum = 0, amount = 0, value = 0
    cdef int kind
    cdef int status = Status.OK
    if call.count != 2 and call.count != 4 and call.count != 6:
        reply_syntax_error(call.reply)
        return
    if call.count >= 4 and not is_word(call.args[2], b"MIN") or call.count == 6 and not is_word(call.args[4], b"ADD"):
        reply_syntax_error(call.reply)
        return
    if call.count >= 4 and not parse_integer(call.args[3], &minimum) or (
        call.count == 6 and not (parse_integer(call.args[5], &amount) and amount >= 0)
    ):
        reply_not_integer(call.reply)
        return
    kind = store.keyspace.begin_as(call.args[1], KIND_BOUNDED)
    if kind < 0:
        reply_status(call.reply, kind)
        return
    if call.count == 2 and kind == 0:
        reply_null(call.reply)
        return
    if amount:
        status = store.bounded_counters.increment(call.args[1], minimum, <uint64_t>amount, &value)
    elif kind == 0:
        status = _create_empty(store, call.args[1], minimum)
    if status >= 0:
        status = store.bounded_counters.read(call.args[1])
    if status < 0:
        reply_status(call.reply, status)
        return
    reply_array(call.reply, 3)
    reply_integer(call.reply, store.bounded_counters.value())
    reply_integer(call.reply, store.bounded_counters.minimum())
    reply_integer(call.reply, _rights(store))


# ---- quotas ----


cdef bint _has_share(Store store) noexcept nogil:
    """Whether this store, in any incarnation, has added to the counter that was read last."""
    cdef size_t i
    for i in range(store.bounded_counters.cell_count):
        if (
            store.bounded_counters.cells[i].origin == store.bounded_counters.cells[i].target
            and store.bounded_counters.cells[i].origin >> 16 == store.keyspace.own_origin >> 16
        ):
            return True
    return False


cdef int64_t _share(Store store, Slice key, int64_t limit) noexcept with gil:
    share = quota_shares.get(store.store_id)
    return limit if share is None else share(key.data[: key.size], limit)


cdef int _open_quota(Store store, Slice key, int64_t limit, int64_t until_ms) noexcept nogil:
    """Add this store's share to a quota, unless it has."""
    cdef int64_t value = 0, share, deadline
    cdef bint alone = not store.keyspace.atomic
    cdef int status = store.bounded_counters.read(key)
    # A request that was under way for long is about a window that is over.
    if status < 0 or (status > 0 and _has_share(store)) or until_ms <= store.clock.now_ms():
        return min(status, 0)
    deadline = head_deadline(&store.keyspace.head) if status > 0 else 0
    share = _share(store, key, limit)
    if share <= 0:
        return Status.OK
    status = atomic_begin(store.keyspace) if alone else Status.OK
    if status >= 0:
        status = store.bounded_counters.increment(key, 0, <uint64_t>share, &value)
    if status >= 0 and until_ms > deadline:
        # Never earlier: what others count would be over, and everybody would get another share.
        status = op_expire_at(store.keyspace, key, until_ms)
    return atomic_finish(store.keyspace, status) if alone else min(status, 0)


def open_quota(Store store not None, bytes key not None, int64_t limit, int64_t until_ms):
    """Add this store's share to a quota that ends at `until_ms`, unless it has."""
    cdef Slice name = bytes_slice(key)
    cdef int status
    with nogil:
        store.lock()
        status = _open_quota(store, name, limit, until_ms)
        store.unlock()
    store.committer.checked_commit(status)


cdef void run_quota(Store store, Call* call) noexcept nogil:
    """EW.QUOTA key limit seconds [amount]: whether it may be taken, what this node has left, and ms to the end."""
    cdef int64_t limit = 0, seconds = 0, amount = 1, value = 0, now = store.clock.now_ms(), until_ms
    cdef int status
    if call.count > 5 or not parse_integer(call.args[2], &limit) or not parse_integer(call.args[3], &seconds) or (
        call.count == 5 and not parse_integer(call.args[4], &amount)
    ):
        reply_not_integer(call.reply)
        return
    if limit < 1 or seconds < 1 or seconds > QUOTA_SECONDS_MAX or amount < 1:
        reply_error(call.reply, b"ERR EW.QUOTA: limit, seconds (at most a year) and amount must be positive")
        return
    # Windows begin at the same moments everywhere.
    until_ms = (now // (1000 * seconds) + 1) * 1000 * seconds
    status = _open_quota(store, call.args[1], limit, until_ms)
    if status >= 0:
        status = store.bounded_counters.read(call.args[1])
    if status > 0:
        status = _take(store, call.args[1], amount, limit, until_ms, &value)
    elif status == 0:
        # Others have the whole limit, and this node hasn't heard of it.
        _want_rights(store, call.args[1], amount, limit, until_ms)
        status = Status.ERR_NO_RIGHTS
    if status < 0 and status != Status.ERR_NO_RIGHTS:
        reply_status(call.reply, status)
        return
    reply_array(call.reply, 3)
    reply_integer(call.reply, status >= 0)
    reply_integer(call.reply, _rights(store) if store.bounded_counters.read(call.args[1]) > 0 else 0)
    reply_integer(call.reply, until_ms - now)
