"""Blocking pops from lists and sorted sets. routing/blocking.pxd describes how a client waits."""

from libc.math cimport ceil
from libc.stdint cimport INT64_MAX, int64_t

from everwrite.replica.store cimport Store
from everwrite.server.commands.types.lists.list_commands cimport move_item, pop_many_items, pop_one_item, side_argument
from everwrite.server.commands.types.sorted_sets.sorted_set_commands cimport pop_many_members, pop_one_member
from everwrite.server.commands.resp.dispatch cimport Call
from everwrite.server.commands.resp.resp cimport reply_error, reply_null
from everwrite.server.commands.resp.values cimport parse_double, reply_null_array


cdef bint _timeout_argument(Store store, Call* call, size_t at) noexcept nogil:
    """Parse a timeout in seconds into `call.block_ms`. False: the error was replied."""
    cdef double seconds = 0, milliseconds
    if not parse_double(call.args[at], &seconds):
        reply_error(call.reply, b"ERR timeout is not a float or out of range")
        return False
    milliseconds = ceil(seconds * 1000)
    if milliseconds < 0:
        reply_error(call.reply, b"ERR timeout is negative")
    elif milliseconds >= <double>(INT64_MAX - store.clock.now_ms()):
        reply_error(call.reply, b"ERR timeout is out of range")
    else:
        call.block_ms = <int64_t>milliseconds
        return True
    return False


cdef void _block(Call* call) noexcept nogil:
    call.blocks = True
    reply_null_array(call.reply)


cdef void _pop_item(Store store, Call* call, bint back) noexcept nogil:
    if _timeout_argument(store, call, call.count - 1):
        if not pop_one_item(store, call, call.args + 1, call.count - 2, back):
            _block(call)


cdef void run_blpop(Store store, Call* call) noexcept nogil:
    _pop_item(store, call, False)


cdef void run_brpop(Store store, Call* call) noexcept nogil:
    _pop_item(store, call, True)


cdef void _move_item(Store store, Call* call, bint from_back, bint to_back) noexcept nogil:
    if _timeout_argument(store, call, call.count - 1) and not move_item(store, call, from_back, to_back):
        call.blocks = True
        # Only a caller that cannot block sees this, and Redis gives it the reply of LMOVE.
        reply_null(call.reply)


cdef void run_blmove(Store store, Call* call) noexcept nogil:
    cdef bint from_back = False, to_back = False
    if side_argument(call, 3, &from_back) and side_argument(call, 4, &to_back):
        _move_item(store, call, from_back, to_back)


cdef void run_brpoplpush(Store store, Call* call) noexcept nogil:
    _move_item(store, call, True, False)


cdef void run_blmpop(Store store, Call* call) noexcept nogil:
    if _timeout_argument(store, call, 1) and not pop_many_items(store, call, 2):
        _block(call)


cdef void _pop_member(Store store, Call* call, bint greatest) noexcept nogil:
    if _timeout_argument(store, call, call.count - 1):
        if not pop_one_member(store, call, call.args + 1, call.count - 2, greatest):
            _block(call)


cdef void run_bzpopmin(Store store, Call* call) noexcept nogil:
    _pop_member(store, call, False)


cdef void run_bzpopmax(Store store, Call* call) noexcept nogil:
    _pop_member(store, call, True)


cdef void run_bzmpop(Store store, Call* call) noexcept nogil:
    if _timeout_argument(store, call, 1) and not pop_many_members(store, call, 2):
        _block(call)
