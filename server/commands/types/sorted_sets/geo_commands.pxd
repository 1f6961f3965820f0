"""Handlers of the geo commands."""

from everwrite.replica.store cimport Store
from everwrite.server.commands.resp.dispatch cimport Call


cdef void run_geoadd(Store store, Call* call) noexcept nogil
cdef void run_geopos(Store store, Call* call) noexcept nogil
cdef void run_geohash(Store store, Call* call) noexcept nogil
cdef void run_geodist(Store store, Call* call) noexcept nogil
cdef void run_georadius(Store store, Call* call) noexcept nogil
cdef void run_georadius_ro(Store store, Call* call) noexcept nogil
cdef void run_georadiusbymember(Store store, Call* call) noexcept nogil
cdef void run_georadiusbymember_ro(Store store, Call* call) noexcept nogil
cdef void run_geosearch(Store store, Call* call) noexcept nogil
cdef void run_geosearchstore(Store store, Call* call) noexcept nogil
