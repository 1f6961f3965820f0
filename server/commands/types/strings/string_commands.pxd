"""Commands on strings and counters."""

from libc.stdint cimport int64_t, uint64_t

from everwrite.types.strings.edits cimport Edit
from everwrite.types.strings.float_increments cimport FloatText
from everwrite.replica.store cimport Store
from everwrite.server.commands.resp.dispatch cimport Call
from everwrite.util.coding cimport Slice


cdef enum TimeUnit:
    UNIT_NONE = 0
    UNIT_EX = 1
    UNIT_PX = 2
    UNIT_EXAT = 3
    UNIT_PXAT = 4

# The `TimeUnit` that an option names.
cdef int time_unit(Slice word) noexcept nogil
# Read an expiry time in a `TimeUnit`, as Unix ms. False: the error was replied.
cdef bint expiry_argument(Store store, Slice text, int unit, Call* call, int64_t* deadline) noexcept nogil
cdef void reply_invalid_expiry(Call* call) noexcept nogil
# The result of a float increment. `not_float`: the error text for a value that is no float.
cdef void reply_float_sum(Call* call, int status, const FloatText* result, const char* not_float) noexcept nogil
# As `op_get`, with an empty value for a missing key. A negative result has been replied.
cdef int read_string(Store store, Call* call, Slice key, Slice* value) noexcept nogil
# As `read_string`, of args[1] and without its bit writes; see `op_bits_begin`.
cdef int read_base(Store store, Call* call, Slice* base) noexcept nogil
# 1: args[1] takes bit writes, and `edit.value` is its base. 0: as `begin_edit`. Negative: the error was replied.
cdef int begin_bit_edit(Store store, Call* call, Edit* edit) noexcept nogil
# Read the string args[1] in order to change it. False: the error was replied.
cdef bint begin_edit(Store store, Call* call, Edit* edit) noexcept nogil
# Whether a string may have this size. False: the error was replied.
cdef bint check_string_size(Call* call, uint64_t size) noexcept nogil


cdef inline bint clamp_range(int64_t size, int64_t* start, int64_t* end) noexcept nogil:
    """Resolve an inclusive range whose negative bounds count from the end. False: it is empty."""
    if start[0] < 0:
        start[0] = max(start[0] + size, <int64_t>0)
    if end[0] < 0:
        end[0] = max(end[0] + size, <int64_t>0)
    end[0] = min(end[0], size - 1)
    return start[0] <= end[0]
