"""The encoded commands that write a run of keys."""

cimport cython
from libc.stdint cimport INT64_MAX, int64_t, uint8_t
from libc.string cimport memcmp

from cpython.bytes cimport PyBytes_FromStringAndSize

from everwrite.util.coding cimport Buffer, buffer_free, buffer_init, put_bytes
from everwrite.util.decimals cimport write_decimal

from everwrite.server.commands.rdb.values import Dump

cdef enum:
    COMMANDS_MAX = 4096
    BYTES_MAX = 1 << 20
    GROUP_KEYS = 128
    GROUPED_BYTES_MAX = 1024


@cython.final
cdef class Batch:
    """So many `commands` for whole `keys` of one `database`, of which none expires before `first_expiry_ms`.

    `owners` has the entry of each of the first commands. With `groups`, MSETs of the `grouped` entries follow them.
    The sender sets `is_counted` if it adds a DBSIZE.
    """

    cdef readonly object database
    cdef readonly list owners, grouped, keys
    cdef readonly Py_ssize_t commands
    cdef readonly int64_t first_expiry_ms
    cdef public bint is_counted
    cdef bint groups
    cdef Buffer buffer

    def __cinit__(self, database, bint groups=False):
        buffer_init(&self.buffer)
        self.database, self.groups, self.first_expiry_ms = database, groups, INT64_MAX
        self.owners, self.grouped, self.keys = [], [], []

    def __dealloc__(self):
        buffer_free(&self.buffer)

    @property
    def data(self):
        """The commands in RESP."""
        return PyBytes_FromStringAndSize(<const char*>self.buffer.data, self.buffer.size)

    def fill(self, entry, entries, int64_t now_ms, commands_of):
        """Add `entry` and more from the iterator `entries`, once. Returns the first one that is left over, or None.

        `commands_of` gives the commands of an entry, unless that is a plain string or a `Dump` that outlasts `now_ms`.
        """
        cdef int64_t expiry_ms
        cdef size_t grouped_bytes = 0
        cdef Py_ssize_t at
        while entry is not None and self.buffer.size + grouped_bytes < BYTES_MAX and len(self.keys) < COMMANDS_MAX:
            if not isinstance(entry, tuple) or len(entry) < 4:
                raise TypeError("expected an Entry")
            if (<tuple>entry)[0] != self.database:
                break
            key, value, expiry_ms = (<tuple>entry)[1], (<tuple>entry)[2], (<tuple>entry)[3]
            if 0 < expiry_ms <= now_ms or not (_is_plain(value) or type(value) is Dump):
                commands = commands_of(entry)
            elif type(value) is Dump:
                commands = [(b"RESTORE", key, b"%d" % expiry_ms, value, b"REPLACE", b"ABSTTL")]
            elif expiry_ms:
                commands = [(b"SET", key, value, b"PXAT", b"%d" % expiry_ms)]
            elif not self.groups or len(value) > GROUPED_BYTES_MAX:
                commands = [(b"SET", key, value)]
            else:
                commands = ()
                grouped_bytes += len(key) + len(value)
                self.grouped.append(entry)
                self.keys.append(key)
            for words in commands:
                self._put_command(words)
                self.owners.append(entry)
            if commands:
                self.keys.append(key)
                self.first_expiry_ms = min(self.first_expiry_ms, expiry_ms or INT64_MAX)
            entry = next(entries, None)
        for at in range(0, len(self.grouped), GROUP_KEYS):
            words = [b"MSET"]
            for each in self.grouped[at : at + GROUP_KEYS]:
                words.append((<tuple>each)[1])
                words.append((<tuple>each)[2])
            self._put_command(words)
        return entry

    cdef int _put_command(self, words) except -1:
        self._put_number(c'*', len(words))
        for word in words:
            self._put_word(word)
        self.commands += 1
        return 0

    cdef int _put(self, const void* data, size_t size) except -1:
        if put_bytes(&self.buffer, data, size):
            raise MemoryError("out of memory")
        return 0

    cdef int _put_number(self, uint8_t mark, int64_t number) except -1:
        cdef uint8_t line[32]
        cdef size_t size = 1 + write_decimal(line + 1, number)
        line[0], line[size], line[size + 1] = mark, c'\r', c'\n'
        return self._put(line, size + 2)

    cdef int _put_bulk(self, const void* data, size_t size) except -1:
        self._put_number(c'$', size)
        self._put(data, size)
        return self._put(<const char*>b"\r\n", 2)

    cdef int _put_integer(self, int64_t number) except -1:
        cdef uint8_t digits[32]
        return self._put_bulk(digits, write_decimal(digits, number))

    cdef int _put_word(self, word) except -1:
        cdef double score
        if not isinstance(word, bytes):
            score = word
            if -1e15 < score < 1e15 and score == <int64_t>score:
                return self._put_integer(<int64_t>score)
            word = repr(score).encode()
        return self._put_bulk(<const char*><bytes>word, len(<bytes>word))


cdef inline bint _is_plain(value) except -1:
    """Whether it is a string that is neither large nor, by its first bytes, a HyperLogLog."""
    if type(value) is not bytes or len(<bytes>value) >= BYTES_MAX:
        return False
    return len(<bytes>value) < 4 or memcmp(<const char*><bytes>value, <const char*>b"HYLL", 4) != 0
