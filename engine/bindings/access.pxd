"""What the functions that Python calls share."""

from cpython.bytes cimport PyBytes_Check
from libc.stdint cimport int64_t

from everwrite.replica.store cimport Store
from everwrite.util.coding cimport Slice, slice_of

cdef extern from "Python.h":
    const char* immutable_data "PyBytes_AS_STRING"(object data) noexcept nogil
    Py_ssize_t immutable_size "PyBytes_GET_SIZE"(object data) noexcept nogil

cdef enum:
    # Elements of a slice that are further apart are found one by one, nearer ones by walking.
    FAR_APART = 64

ctypedef list (*RangeReader)(Store store, bytes key, object ranks, int64_t count, int* status)

# The elements with the ranks that a slice names, at one moment, as (name, what it holds); taken out with `remove`.
cdef list sliced(Store store, bytes key, int kind, index, bint remove, RangeReader read)
# The end of a read that holds the lock: lets go of it, and gives the value for status 1, None for 0; else it raises.
cdef object released(Store store, int status, Slice value)
# A copy of a bytes-like object as bytes. Raises TypeError, which says what to do, for anything else.
cdef object copied_bytes(object value)


cdef inline object to_bytes(object value):
    """`value` if it is bytes, else `copied_bytes`."""
    return value if PyBytes_Check(value) else copied_bytes(value)


cdef inline Slice borrowed(bytes data) noexcept nogil:
    """The content of an argument. It needs no GIL, because the caller holds the object and bytes never change."""
    return slice_of(immutable_data(data), immutable_size(data))
