"""The values in results; see values.pyx."""

cpdef as_number(value)
cpdef as_text(value)
cpdef Py_ssize_t size_of(value) except -1
