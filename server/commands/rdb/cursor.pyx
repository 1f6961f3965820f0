"""The lengths and strings of RDB data, read through a buffer."""

cimport cython
from libc.stdint cimport int8_t, int16_t, int32_t, int64_t, uint8_t, uint64_t

from cpython.bytes cimport PyBytes_AS_STRING, PyBytes_FromStringAndSize

from everwrite.server.commands.rdb.kernels cimport crc64_of
from everwrite.util.coding cimport slice_of, store_u64

from everwrite.server.commands.rdb.kernels import lzf_decompress
from everwrite.server.commands.rdb.values import Dump, Encoding, Entry, RdbError, TooLarge

cdef enum:
    READ_BYTES = 1 << 17
    # What an item counts as besides its bytes.
    ITEM_BYTES = 64
    # LZF turns at most 264 bytes into 3.
    LZF_RATIO_MAX = 88
    OPCODE_IDLE = 248
    OPCODE_FREQUENCY = 249
    OPCODE_EXPIRY_MS = 252
    # One RESTORE writes a whole collection under the store's lock.
    DUMP_BYTES_MAX = 1 << 16

cdef object new_tuple = tuple.__new__
cdef set ONE_LISTPACK = {Encoding.HASH_LISTPACK.value, Encoding.ZSET_LISTPACK.value, Encoding.SET_LISTPACK.value}
cdef int QUICKLIST = Encoding.LIST_QUICKLIST_2
# RDB version 11, which has all these encodings, and room for the checksum.
cdef bytes DUMP_FOOTER = b"\x0b" + bytes(9)


@cython.final
cdef class Cursor:
    """A position in the binary file `source`. All methods raise RdbError for data that is malformed or ends early.

    Strings count against a budget of `bytes_max`, which `renew` restores. Exceeding it raises TooLarge.
    """

    cdef object source
    cdef bytes buffer
    cdef Py_ssize_t at
    cdef uint64_t buffer_offset, bytes_max, bytes_left
    cdef bint buffer_only

    def __cinit__(self, source, uint64_t bytes_max):
        self.source = source
        self.buffer = b""
        self.bytes_max = self.bytes_left = bytes_max

    @property
    def offset(self):
        """How many bytes were consumed."""
        return self.buffer_offset + self.at

    cdef bint _fill(self, uint64_t size) except -1:
        """Whether `size` bytes are available. The buffer grows with the data, never with the declared size."""
        cdef uint64_t held = len(self.buffer) - self.at
        if held >= size or self.buffer_only:
            return held >= size
        pieces = [self.buffer[self.at :]]
        while held < size and (piece := self.source.read(READ_BYTES)):
            pieces.append(piece)
            held += len(piece)
        self.buffer = b"".join(pieces)
        self.buffer_offset += self.at
        self.at = 0
        return held >= size

    cdef inline const uint8_t* _next(self, uint64_t size) except NULL:
        if size > <uint64_t>(len(self.buffer) - self.at) and not self._fill(size):
            raise RdbError("the data ends within a value")
        self.at += size
        return <const uint8_t*>PyBytes_AS_STRING(self.buffer) + (self.at - size)

    cdef uint64_t _number(self, int size, bint big_endian) except? 0:
        cdef const uint8_t* data = self._next(size)
        cdef uint64_t number = 0
        cdef int i
        for i in range(size):
            number = number << 8 | data[i if big_endian else size - 1 - i]
        return number

    cdef uint64_t _length_from(self, int first) except? 0:
        if first < 0x40:
            return first
        if first < 0x80:
            return (first & 63) << 8 | self.byte()
        if first > 0x81:
            raise RdbError("a length has an unknown encoding")
        return self._number(4 if first == 0x80 else 8, True)

    def at_end(self):
        """Whether no byte is left."""
        return not self._fill(1)

    def renew(self):
        """Restore the budget."""
        self.bytes_left = self.bytes_max

    cpdef int spend(self, uint64_t size, uint64_t items=1) except -1:
        """Count so many bytes and items against the budget."""
        if size > self.bytes_left or items > (self.bytes_left - size) // ITEM_BYTES:
            raise TooLarge(f"the value is larger than {self.bytes_max} bytes")
        self.bytes_left -= size + items * ITEM_BYTES
        return 0

    cpdef int byte(self) except -1:
        """One byte."""
        return self._next(1)[0]

    cpdef bytes take(self, uint64_t size):
        """So many bytes."""
        return PyBytes_FromStringAndSize(<const char*>self._next(size), size)

    cpdef int64_t time(self) except? -1:
        """A Unix time in milliseconds."""
        return <int64_t>self._number(8, False)

    cpdef uint64_t length(self) except? 0:
        """An unsigned number in the length encoding."""
        return self._length_from(self.byte())

    cpdef bytes string(self):
        """A string: plain, an integer, or compressed."""
        cdef int first = self.byte()
        cdef uint64_t size, compressed
        if first < 0xC0:
            size = self._length_from(first)
            self.spend(size)
            return self.take(size)
        if first < 0xC3:
            self.spend(0)
            size = self._number(1 << (first & 3), False)
            return b"%d" % (<int8_t>size if first == 0xC0 else <int16_t>size if first == 0xC1 else <int32_t>size)
        if first != 0xC3:
            raise RdbError("a string has an unknown encoding")
        compressed = self.length()
        size = self.length()
        self.spend(size)
        if compressed // 2 > size + 1 or size // LZF_RATIO_MAX > compressed:
            raise RdbError("a compressed string is malformed")
        return lzf_decompress(self.take(compressed), size)

    def strings(self, uint64_t width=1):
        """A count, followed by `width` strings for each."""
        cdef list found = []
        cdef uint64_t _row, _column
        for _row in range(self.length()):
            for _column in range(width):
                found.append(self.string())
        return found

    cdef int _skip_string(self) except -1:
        cdef int first = self.byte()
        cdef uint64_t size = self.length() if first == 0xC3 else self._length_from(first)
        if first == 0xC3:
            self.length()
        self._next(size)
        return 0

    cdef object _dump(self, uint8_t encoding):
        """The collection of listpacks that comes next."""
        cdef Py_ssize_t start = self.at
        cdef uint64_t _node
        for _node in range(self.length() if encoding == QUICKLIST else 1):
            if encoding == QUICKLIST:
                self.length()
            self._skip_string()
        if self.at - start > DUMP_BYTES_MAX:
            raise TooLarge("the collection has to be written in parts")
        dump = Dump(b"%c%b%b" % (encoding, self.buffer[start : self.at], DUMP_FOOTER))
        cdef uint8_t* data = <uint8_t*>PyBytes_AS_STRING(dump)
        cdef size_t size = len(dump) - 8
        store_u64(data + size, crc64_of(slice_of(data, size), 0))
        return dump

    def simple_entries(self, database, bint dumps):
        """The fast path of a file: the string keys that come next, as far as they are buffered and well-formed.

        With `dumps` also the small collections, each as a `Dump`.
        """
        cdef list entries = []
        cdef Py_ssize_t start = self.at
        cdef int64_t expiry_ms = 0
        cdef int opcode
        self.buffer_only = True
        try:
            while True:
                opcode = self.byte()
                if opcode == 0 or (dumps and (opcode == QUICKLIST or opcode in ONE_LISTPACK)):
                    self.bytes_left = self.bytes_max
                    offset = self.buffer_offset + start
                    key = self.string()
                    value = self._dump(opcode) if opcode else self.string()
                    entries.append(new_tuple(Entry, (database, key, value, expiry_ms, offset)))
                    start, expiry_ms = self.at, 0
                elif opcode == OPCODE_EXPIRY_MS:
                    expiry_ms = max(self.time(), 1)
                elif opcode == OPCODE_IDLE:
                    self.length()
                elif opcode == OPCODE_FREQUENCY:
                    self.byte()
                else:
                    return entries
        except RdbError:
            return entries
        finally:
            self.at = start
            self.buffer_only = False
