"""Commands on sets and hashes."""

from everwrite.replica.store cimport Store
from everwrite.server.commands.resp.dispatch cimport Call


# SSCAN, HSCAN and ZSCAN.
cdef void scan_elements(Store store, Call* call, int kind) noexcept nogil
# SRANDMEMBER, HRANDFIELD and ZRANDMEMBER.
cdef void random_elements(Store store, Call* call, int kind) noexcept nogil
# SCARD, HLEN and ZCARD.
cdef void count_elements(Store store, Call* call, int kind) noexcept nogil
