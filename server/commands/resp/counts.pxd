"""Count arguments of the commands on collections. Each function returns False if it has replied with an error."""

from libc.stdint cimport INT64_MIN, int64_t

from everwrite.server.commands.resp.dispatch cimport Call
from everwrite.server.commands.resp.resp cimport reply_error
from everwrite.server.commands.resp.values cimport integer_argument
from everwrite.util.decimals cimport parse_integer


cdef inline bint least_argument(Call* call, size_t at, int64_t least, const char* error, int64_t* value) noexcept nogil:
    """Parse an integer from `least` up; anything else gets `error`."""
    if parse_integer(call.args[at], value) and value[0] >= least:
        return True
    reply_error(call.reply, error)
    return False


cdef inline bint count_argument(Call* call, size_t at, int64_t* value) noexcept nogil:
    """Parse an integer that can be negated."""
    if not integer_argument(call.reply, call.args[at], value):
        return False
    if value[0] != INT64_MIN:
        return True
    reply_error(
        call.reply, b"ERR value is out of range, value must between -9223372036854775807 and 9223372036854775807"
    )
    return False
