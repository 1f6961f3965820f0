"""JSON text to and from Python values, within the limits of a document."""

from libc.stdint cimport uint8_t

from everwrite.types.json.json_format cimport JSON_DEPTH_MAX, JSON_TEXT_MAX, JSON_VALUES_MAX

from functools import cache

from everwrite.errors import JsonError, TooLargeError

__all__ = ["DEPTH_MAX", "TEXT_BYTES_MAX", "VALUES_MAX", "decode_json", "dump_json", "parse_json", "parse_json_items"]

DEPTH_MAX = JSON_DEPTH_MAX
TEXT_BYTES_MAX = JSON_TEXT_MAX
VALUES_MAX = JSON_VALUES_MAX

cdef object _json_codec = None


cdef object _codec():
    # Imported late, to keep `import everwrite` fast.
    global _json_codec
    if _json_codec is None:
        import msgspec.json
        _json_codec = msgspec.json
    return _json_codec


@cache
def fraction_type():
    """`Fraction`, which is also imported late."""
    from fractions import Fraction
    return Fraction


cdef Py_ssize_t _count_values(const uint8_t* text, size_t size, size_t values, bint any_size=False) except -1:
    """Add a text's values to `values`, and refuse one beyond the limits before the parser allocates them."""
    cdef size_t i = 0
    cdef uint8_t previous = 0
    cdef int depth = 0
    if size > JSON_TEXT_MAX and not any_size:
        raise TooLargeError(f"a JSON text may have {TEXT_BYTES_MAX >> 20} MiB")
    values += 1
    while i < size:
        if text[i] == c'"':
            i += 1
            while i < size and text[i] != c'"':
                i += 2 if text[i] == c'\\' else 1
        elif text[i] == c'[' or text[i] == c'{':
            depth += 1
            if depth > JSON_DEPTH_MAX:
                raise TooLargeError(f"JSON may be nested {DEPTH_MAX} levels deep")
        elif text[i] == c']' or text[i] == c'}':
            depth -= 1
            values += previous != c'[' and previous != c'{'     # its last child has no comma
        elif text[i] == c',':
            values += 1
        if values > JSON_VALUES_MAX:
            raise TooLargeError(f"a JSON document may have {VALUES_MAX} values")
        if i < size and text[i] > c' ':
            previous = text[i]
        i += 1
    return values


def parse_json(bytes text not None, *, bint any_size=False):
    """The value of a UTF-8 JSON text from a client.

    Raises `JsonError` if it is invalid, and `TooLargeError` beyond `DEPTH_MAX`, `VALUES_MAX` or, without `any_size`,
    `TEXT_BYTES_MAX`.
    """
    _count_values(text, len(text), 0, any_size)
    return decode_json(text)


def parse_json_items(list texts not None):
    """As `parse_json`, for values that go into one document: `VALUES_MAX` applies to their sum."""
    cdef size_t values = 0
    cdef bytes text
    for text in texts:
        values = _count_values(text, len(text), values)
    return [decode_json(text) for text in texts]


def decode_json(bytes text not None):
    """As `parse_json`, without the limits: for a text that a store has written."""
    try:
        return _codec().decode(text)
    except (ValueError, RecursionError) as error:
        raise JsonError(f"invalid JSON: {str(error).removeprefix('JSON is malformed: ')}") from None


def dump_json(value):
    """The compact UTF-8 JSON text of a value. Raises `JsonError` for a string with a lone surrogate."""
    try:
        return _codec().encode(value)
    except UnicodeEncodeError:
        raise JsonError("invalid JSON: a string is not valid Unicode") from None
