"""The values in results; see values.pyx."""

cpdef as_number(value)
cpdef as_text(value)
cdef int fill_row(dict row, dict columns, Py_ssize_t at) except -1
cpdef Py_ssize_t size_of(value) except -1
