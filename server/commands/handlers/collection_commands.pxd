"""Commands on sets and hashes."""

from everwrite.replica.store cimport Store
from everwrite.server.commands.resp.dispatch cimport Call


# SSCAN, HSCAN and ZSCAN.
cdef void scan_elements(Store store, Call* call, int kind) noexcept nogil
# SRANDMEMBER, HRANDFIELD and ZRANDMEMBER.
cdef void random_elements(Store store, Call* call, int kind) noexcept nogil

cdef void run_sadd(Store store, Call* call) noexcept nogil
cdef void run_srem(Store store, Call* call) noexcept nogil
cdef void run_smembers(Store store, Call* call) noexcept nogil
cdef void run_sismember(Store store, Call* call) noexcept nogil
cdef void run_scard(Store store, Call* call) noexcept nogil
cdef void run_smismember(Store store, Call* call) noexcept nogil
cdef void run_smove(Store store, Call* call) noexcept nogil
cdef void run_spop(Store store, Call* call) noexcept nogil
cdef void run_srandmember(Store store, Call* call) noexcept nogil
cdef void run_sscan(Store store, Call* call) noexcept nogil
cdef void run_hset(Store store, Call* call) noexcept nogil
cdef void run_hmset(Store store, Call* call) noexcept nogil
cdef void run_hget(Store store, Call* call) noexcept nogil
cdef void run_hmget(Store store, Call* call) noexcept nogil
cdef void run_hgetall(Store store, Call* call) noexcept nogil
cdef void run_hdel(Store store, Call* call) noexcept nogil
cdef void run_hexists(Store store, Call* call) noexcept nogil
cdef void run_hlen(Store store, Call* call) noexcept nogil
cdef void run_hincrby(Store store, Call* call) noexcept nogil
cdef void run_hsetnx(Store store, Call* call) noexcept nogil
cdef void run_hkeys(Store store, Call* call) noexcept nogil
cdef void run_hvals(Store store, Call* call) noexcept nogil
cdef void run_hstrlen(Store store, Call* call) noexcept nogil
cdef void run_hrandfield(Store store, Call* call) noexcept nogil
cdef void run_hscan(Store store, Call* call) noexcept nogil
