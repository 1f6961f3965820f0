"""Commands on hash fields that need the newer encodings: TTLs and float increments."""

from everwrite.replica.store cimport Store
from everwrite.server.commands.resp.dispatch cimport Call


cdef void run_hexpire(Store store, Call* call) noexcept nogil
cdef void run_hpexpire(Store store, Call* call) noexcept nogil
cdef void run_hexpireat(Store store, Call* call) noexcept nogil
cdef void run_hpexpireat(Store store, Call* call) noexcept nogil
cdef void run_httl(Store store, Call* call) noexcept nogil
cdef void run_hpttl(Store store, Call* call) noexcept nogil
cdef void run_hexpiretime(Store store, Call* call) noexcept nogil
cdef void run_hpexpiretime(Store store, Call* call) noexcept nogil
cdef void run_hpersist(Store store, Call* call) noexcept nogil
cdef void run_hincrbyfloat(Store store, Call* call) noexcept nogil
cdef void run_hgetex(Store store, Call* call) noexcept nogil
cdef void run_hsetex(Store store, Call* call) noexcept nogil
cdef void run_hgetdel(Store store, Call* call) noexcept nogil
