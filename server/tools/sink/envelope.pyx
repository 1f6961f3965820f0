"""Events of the change feed in Debezium's envelope, as JSON without a schema.

docs/guides/kafka-sink.md shows the fields.
"""

from libc.stdint cimport uint8_t, uint64_t
from libc.string cimport strlen

from msgspec.json import encode as to_json

from everwrite.util.arguments cimport bytes_slice, slice_bytes
from everwrite.util.coding cimport Buffer, Slice, buffer_free, buffer_init, buffer_slice, put_bytes

from everwrite.feed.events import as_document

_OF_SOURCE = ("id", "op", "region", "timestamp_ms", "snapshot")


cdef class Envelopes:
    """Encodes the events of one `database` for the sink `name`. Not thread-safe."""

    cdef Buffer out
    cdef bytes source
    cdef dict quoted    # JSON strings of regions and operations

    def __cinit__(self):
        buffer_init(&self.out)

    def __init__(self, str name, str version, int database):
        fixed = to_json({"version": version, "connector": "everwrite", "name": name, "db": str(database)})
        self.source = b',"source":' + fixed.removesuffix(b"}") + b',"id":"'
        self.quoted = {}

    def __dealloc__(self):
        buffer_free(&self.out)

    def encode(self, change, uint64_t now_ms):
        """The value of the event's record. "snapshot_begin" becomes a truncation."""
        cdef str op = change.op
        cdef uint64_t timestamp = change.timestamp
        cdef bint snapshot = change.snapshot
        cdef const char* letter = b"r" if snapshot else b"u"
        self.out.size = 0
        if op == "delete" or op == "expire":
            letter = b"d"
            self._text(b'{"after":null,"before":')
            self._row(change)
        elif op == "snapshot_begin":
            letter = b"t"
            self._text(b'{"before":null,"after":null')
        else:
            self._text(b'{"before":null,"after":')
            self._row(change)
        self._bytes(self.source)
        self._hex(timestamp)
        self._text(b"-")
        self._hex(change.origin)
        if change.part:
            self._bytes(change.part.encode())
        self._text(b'","event":')
        self._word(op)
        self._text(b',"region":')
        self._word(change.region)
        self._text(b',"snapshot":"true","ts_ms":' if snapshot else b',"snapshot":"false","ts_ms":')
        self._decimal(timestamp >> 16 or now_ms)
        self._text(b'},"op":"')
        self._text(letter)
        self._text(b'","ts_ms":')
        self._decimal(now_ms)
        self._text(b"}")
        return slice_bytes(buffer_slice(&self.out))

    cdef int _row(self, change) except -1:
        key, value = change.key, change.value
        cdef bint is_string = type(value) is bytes and change.type == "string"
        if not (is_string and _is_ascii(bytes_slice(key)) and _is_ascii(bytes_slice(value))):
            row = as_document(change)
            for name in _OF_SOURCE:
                row.pop(name, None)
            return self._bytes(to_json(row))
        self._text(b'{"key":')
        self._ascii(key)
        self._text(b',"type":"string","value":')
        self._ascii(value)
        if change.expires_at_ms is not None:
            self._text(b',"expires_at_ms":')
            self._bytes(to_json(change.expires_at_ms))
        return self._text(b"}")

    cdef int _ascii(self, bytes text) except -1:
        cdef Slice data = bytes_slice(text)
        cdef bint special = False
        cdef size_t i
        for i in range(data.size):
            special |= (data.data[i] < 0x20) | (data.data[i] == 0x22) | (data.data[i] == 0x5C)
        if special:
            return self._bytes(to_json(text.decode()))
        self._text(b'"')
        self._bytes(text)
        return self._text(b'"')

    cdef int _word(self, str word) except -1:
        quoted = self.quoted.get(word)
        if quoted is None:
            quoted = self.quoted[word] = to_json(word)
        return self._bytes(quoted)

    cdef int _hex(self, uint64_t number) except -1:
        cdef uint8_t digits[16]
        cdef const char* symbols = b"0123456789abcdef"
        cdef int at
        for at in range(16):
            digits[at] = symbols[number >> (60 - 4 * at) & 15]
        return self._put(digits, 16)

    cdef int _decimal(self, uint64_t number) except -1:
        cdef uint8_t digits[20]
        cdef int at = 20
        while number or at == 20:
            at -= 1
            digits[at] = 0x30 + number % 10
            number //= 10
        return self._put(digits + at, 20 - at)

    cdef inline int _text(self, const char* text) except -1:
        return self._put(text, strlen(text))

    cdef inline int _bytes(self, bytes data) except -1:
        return self._put(<const char*>data, len(data))

    cdef inline int _put(self, const void* data, size_t size) except -1:
        if put_bytes(&self.out, <const uint8_t*>data, size):
            raise MemoryError("out of memory for a record")
        return 0


cdef bint _is_ascii(Slice data) noexcept:
    cdef uint8_t bits = 0
    cdef size_t i
    for i in range(data.size):
        bits |= data.data[i]
    return bits < 0x80
