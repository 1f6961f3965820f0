"""The key prefixes of the Redis databases 1 to 15. Keys of database 0 are stored as they are.

A global database has the prefix `\\0ew.db\\0` and its number as one byte. Each region's instance of a regional database
has the same mark, 16 plus the number, and seven letters `a` to `p` that spell its region tag and generation, four bits
each. Database 0 has instances too, for its regional prefixes (key_map.pxd). No prefix has a brace, so hash tags work in
every database.

A *database id* names either: bits 0-3 are the number, 4-23 the region tag, 24-30 the generation. The id of a global
database is its number.
"""

from libc.stdint cimport int64_t, uint8_t
from libc.string cimport memcmp

from everwrite.util.coding cimport Buffer, Slice, put_bytes, put_u8, slice_of

cdef enum:
    DATABASES = 16
    DATABASE_PREFIX_BYTES = 8
    INSTANCE_PREFIX_BYTES = 15
    DATABASE_ID_MAX = 0x7fffffff
    REGION_TAG_MASK = 0xfffff0      # of a database id; the later generations of a global database have no tag


cdef inline int database_number(int database) noexcept nogil:
    """The number by which clients select the database with this id."""
    return database & (DATABASES - 1)


cdef inline bint is_instance(int database) noexcept nogil:
    """Whether an id is that of one region's instance of a regional database."""
    return database >= DATABASES


cdef inline bint is_database_id(int64_t value) noexcept nogil:
    return value == 0 or (0 < value <= DATABASE_ID_MAX and value & (REGION_TAG_MASK | DATABASES - 1) != 0)


cdef inline int database_number_of(Slice key) noexcept nogil:
    """The number of a stored key's database."""
    if key.size < DATABASE_PREFIX_BYTES or key.data[0] != 0 or memcmp(key.data, b"\0ew.db\0", 7) != 0:
        return 0
    return database_number(key.data[7]) if key.data[7] < 2 * DATABASES else 0


cdef inline int database_of(Slice key) noexcept nogil:
    """The id of a stored key's database."""
    cdef int database = database_number_of(key), number = database
    cdef size_t i
    if key.size < INSTANCE_PREFIX_BYTES or key.data[0] != 0 or key.data[7] != DATABASES + number:
        return number
    for i in range(1, 8):
        # Any other key that begins like an instance of database 0 is an ordinary key.
        if number == 0 and not c'a' <= key.data[7 + i] <= c'p':
            return 0
        database |= <int>(<unsigned int>((key.data[7 + i] - c'a') & 15) << 4 * i & DATABASE_ID_MAX)
    return database if number or (database & REGION_TAG_MASK and memcmp(key.data, b"\0ew.db\0", 7) == 0) else 0


cdef inline int put_database_prefix(Buffer* out, int database) noexcept nogil:
    """Append the prefix of a database id; nothing for database 0. Nonzero: out of memory."""
    cdef uint8_t tail[8]
    cdef int i
    if not is_instance(database):
        return put_bytes(out, b"\0ew.db\0", 7) | put_u8(out, <uint8_t>database) if database else 0
    tail[0] = DATABASES + database_number(database)
    for i in range(1, 8):
        tail[i] = c'a' + (database >> 4 * i & 15)
    return put_bytes(out, b"\0ew.db\0", 7) | put_bytes(out, tail, 8)


cdef inline Slice without_database(Slice key) noexcept nogil:
    """A stored key as the clients of its database name it."""
    cdef size_t size = DATABASE_PREFIX_BYTES
    if database_number_of(key) == 0 and database_of(key) == 0:
        return key
    if key.data[7] >= DATABASES and key.size >= INSTANCE_PREFIX_BYTES:
        size = INSTANCE_PREFIX_BYTES
    return slice_of(key.data + size, key.size - size)


cdef inline int reserved_range_of(Slice key) noexcept nogil:
    """Where a stored key counts: its database's number, 0 for a record of EW.ONCE, or -1 for database 0."""
    cdef int number
    if key.size < DATABASE_PREFIX_BYTES or key.data[0] != 0:
        return -1
    number = database_number_of(key)
    return number if number or (key.size > 8 and memcmp(key.data, b"\0ew.once\0", 9) == 0) else -1
