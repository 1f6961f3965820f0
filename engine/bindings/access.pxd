"""What the functions that Python calls share."""

from cpython.bytes cimport PyBytes_Check

from everwrite.replica.store cimport Store
from everwrite.util.coding cimport Slice


# The end of a read that holds the lock: lets go of it, and gives the value for status 1, None for 0; else it raises.
cdef object released(Store store, int status, Slice value)
# A copy of a bytes-like object as bytes. Raises TypeError, which says what to do, for anything else.
cdef object copied_bytes(object value)


cdef inline object to_bytes(object value):
    """`value` if it is bytes, else `copied_bytes`."""
    return value if PyBytes_Check(value) else copied_bytes(value)
