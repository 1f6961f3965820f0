"""The values in results: bytes, floats, sequences of them, and None for a missing one."""

from cpython.conversion cimport PyOS_double_to_string
from cpython.mem cimport PyMem_Free
from libc.math cimport fabs, floor, isnan
from libc.stdint cimport int64_t, uint8_t

from everwrite.util.decimals cimport write_decimal

from typing import Any

from everwrite.server.commands.resp.resp import parse_float

__all__ = ["TIE_BREAK", "Row", "as_number", "as_text", "order_of", "rows_from", "size_of"]

Row = dict[Any, Any]
# The hidden property by which equal rows are ordered, so that pages agree at all nodes. The others have bytes as names.
TIE_BREAK = 0
cdef bytes _INVERTED = bytes(range(255, -1, -1))


cpdef as_number(value):
    """A number, or a text that spells one; otherwise None."""
    return value if type(value) is float else parse_float(value.strip()) if type(value) is bytes else None


cpdef as_text(value):
    """A value as replies have it: numbers are text, with 12 significant digits unless they are integers."""
    cdef uint8_t digits[24]
    cdef double number
    if type(value) is not float:
        return [as_text(each) for each in value] if isinstance(value, (list, tuple)) else value
    number = value
    if number == floor(number) and fabs(number) < 9e18:
        return digits[: write_decimal(digits, <int64_t>number)]
    # glibc's snprintf takes its slow path in a process that has loaded the libraries of search.
    cdef char* text = PyOS_double_to_string(number, c'g', 12, 0, NULL)
    try:
        return <bytes>text
    finally:
        PyMem_Free(text)


def order_of(value, bint descending):
    """A key for an ascending sort: numbers, then texts, then all else."""
    if type(value) is float and not isnan(<double>value):
        return 0, -value if descending else value
    if type(value) is bytes:
        # The terminator puts a text after those that begin with it.
        return 1, value.replace(b"\0", b"\0\1").translate(_INVERTED) + b"\xff\xff" if descending else value
    return 2, 0.0


cdef int fill_row(dict row, dict columns, Py_ssize_t at) except -1:
    for name, column in columns.items():
        value = column[at]
        row[name] = None if type(value) is float and isnan(<double>value) else value
    return 0


def rows_from(list docs not None, dict columns not None):
    """The row of each document, from lists in the order of `docs`, by name. NaN stands for a missing value."""
    cdef dict rows = {}, row
    cdef Py_ssize_t at
    for at, doc in enumerate(docs):
        rows[doc] = row = {}
        fill_row(row, columns, at)
    return rows


cpdef Py_ssize_t size_of(value) except -1:
    """An estimate of the memory that a value takes, or a row, or a sequence of them."""
    cdef Py_ssize_t size = 48
    if type(value) is bytes or type(value) is str:
        return size + len(value)
    if type(value) is float or value is None:
        return size
    if type(value) is dict:
        for name, each in (<dict>value).items():
            size += size_of(name) + size_of(each)
    elif isinstance(value, (list, tuple)):
        for each in value:
            size += size_of(each)
    return size
