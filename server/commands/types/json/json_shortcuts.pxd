"""JSON.SET and JSON.GET of a whole small document. Every other form goes to the handlers of json_commands.py."""

from everwrite.replica.store cimport Store
from everwrite.server.commands.resp.dispatch cimport Call


cdef void run_json_set(Store store, Call* call) noexcept nogil
cdef void run_json_get(Store store, Call* call) noexcept nogil
