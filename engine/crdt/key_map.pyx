"""The mapping from a client's key to its stored key; see key_map.pxd."""

cimport cython
from cpython.bytearray cimport PyByteArray_AS_STRING
from libc.string cimport memcmp

from everwrite.crdt.databases cimport (
    DATABASES, REGION_TAG_MASK, database_number, database_of, reserved_range_of, without_database,
)
from everwrite.util.arguments cimport bytes_slice, slice_bytes
from everwrite.util.coding cimport Slice, empty_slice, slice_compare

from everwrite.crdt.database_keys import database_prefix

__all__ = ["REGIONAL_PREFIXES_MAX", "KeyMap"]

REGIONAL_PREFIXES_MAX = 128


cdef const RegionalPrefix* _regional_prefix(const KeyTable* table, Slice key) noexcept nogil:
    cdef const RegionalPrefix* prefix
    if not may_have_prefix(table, key):
        return NULL
    prefix = table.prefixes + table.first[key.data[0]] - 1
    while prefix < table.prefixes + table.count and prefix.text.data[0] == key.data[0]:
        if key.size >= prefix.text.size and memcmp(key.data, prefix.text.data, prefix.text.size) == 0:
            return prefix
        prefix += 1
    return NULL


cdef int _id_within(const KeyTable* table, int database, const RegionalPrefix* prefix) noexcept nogil:
    """The id of the keys with a regional prefix, or with none (NULL)."""
    cdef int number = database_number(database), view = view_of(table, database)
    if table.shared[number] < 0 or (prefix != NULL and (prefix.keepers[number] ^ view) & REGION_TAG_MASK):
        return view
    return table.shared[number] if database & REGION_TAG_MASK else database


cdef int look_up_id(const KeyTable* table, int database, Slice key) noexcept nogil:
    return _id_within(table, database, _regional_prefix(table, key))


cdef int listed_id(const KeyTable* table, int database, Slice start, Slice* end) noexcept nogil:
    cdef const RegionalPrefix* prefix
    cdef int i
    end[0] = empty_slice()
    if table == NULL or not mixes_scopes(table, database):
        return database
    for i in range(table.count):
        prefix = table.prefixes + i
        if slice_compare(start, prefix.text) < 0:
            end[0] = prefix.text
            break
        if slice_compare(start, prefix.end) < 0:
            end[0] = prefix.end
            return _id_within(table, database, prefix)
    if view_of(table, database) != table.own[database_number(database)]:
        return database
    return _id_within(table, database, NULL)


cdef bint lists_key(const KeyTable* table, int database, Slice stored) noexcept nogil:
    cdef Slice end
    return (
        listed_id(table, database, without_database(stored), &end) == database_of(stored)
        and reserved_range_of(stored) != 0
    )


cdef int owning_instance(const KeyTable* table, Slice stored) noexcept nogil:
    cdef int database = database_of(stored)
    cdef const RegionalPrefix* prefix
    if database & REGION_TAG_MASK:
        return database
    prefix = _regional_prefix(table, without_database(stored))
    if prefix == NULL or database != table.shared[database_number(database)]:
        return 0
    return prefix.keepers[database_number(database)]


cdef int selecting_number(const KeyTable* table, Slice stored) noexcept nogil:
    cdef int database = database_of(stored), number = database_number(database)
    cdef Slice name = without_database(stored)
    if stored_id(table, table.ids[number], name) == database:
        return number
    for number in range(DATABASES):
        if stored_id(table, table.ids[number], name) == database:
            return number
    return -1


@cython.final
cdef class KeyMap:
    """One region's mapping, which is immutable. By default every key is global.

    Args:
        ids: The id that each of the 16 database numbers selects.
        shared: The id of each database's global keys; -1 for a regional database.
        own: The id of this region's instance of each database.
        prefixes: For each regional prefix, its keeper's instance of each database, or 16 zeros.

    Raises:
        ValueError: There are too many prefixes, or one is empty, ends with the byte 255 or begins with another.
    """

    def __cinit__(self, ids=range(DATABASES), shared=range(DATABASES), own=range(DATABASES), prefixes=None):
        cdef RegionalPrefix* entries
        ordered = sorted((prefixes or {}).items())
        if len(ordered) > REGIONAL_PREFIXES_MAX:
            raise ValueError(f"there can be {REGIONAL_PREFIXES_MAX} regional prefixes, not {len(ordered)}")
        self.arguments = list(ids), list(shared), list(own), ordered
        self.table.ids = self.arguments[0]
        self.table.shared = self.arguments[1]
        self.table.own = self.arguments[2]
        self.bounds = []
        self.memory = bytearray(len(ordered) * sizeof(RegionalPrefix))
        entries = <RegionalPrefix*>PyByteArray_AS_STRING(self.memory)
        self.table.prefixes = entries
        end = b""
        for text, keepers in ordered:
            if not text or text < end or text.endswith(b"\xff"):
                raise ValueError(f"the regional prefix {text!r} is empty, ends with byte 255, or lies within another")
            end = text[: len(text) - 1] + bytes([text[len(text) - 1] + 1])
            self.bounds.append((text, end))
            entries.text, entries.end = bytes_slice(text), bytes_slice(end)
            entries.keepers = list(keepers)
            self.table.count += 1
            if not self.table.first[entries.text.data[0]]:
                self.table.first[entries.text.data[0]] = self.table.count
            entries += 1

    def __eq__(self, other):
        return isinstance(other, KeyMap) and self.arguments == (<KeyMap>other).arguments

    @property
    def ids(self):
        """The id that each database number selects, a list."""
        return self.table.ids

    @property
    def prefixes(self):
        """The regional prefixes, ascending."""
        return [text for text, _ in self.bounds]

    def is_mixed(self, int database):
        """Whether the database with this id has both global keys and regional prefixes."""
        return mixes_scopes(&self.table, database)

    def has_instances(self, int database):
        """Whether the database with this id is regional, or has regional prefixes."""
        return self.table.count != 0 or self.table.shared[database_number(database)] < 0

    def view(self, int database):
        """An id that selects in every region the keys that `database` selects in this one."""
        return view_of(&self.table, database)

    def successor(self, KeyMap before not None, int database):
        """The id for a client that had `database` selected under `before`. A taken-over instance stays selected."""
        cdef int number = database_number(database)
        return self.table.ids[number] if before.table.ids[number] == database else database

    def is_regional(self, int database, bytes name not None):
        """Whether a client's key or channel in a database belongs to one region."""
        cdef int shared = self.table.shared[database_number(database)]
        return shared < 0 or _regional_prefix(&self.table, bytes_slice(name)) != NULL

    def stored(self, int database, bytes key not None):
        """The stored key for a client's key in the database with this id."""
        cdef int found = stored_id(&self.table, database, bytes_slice(key))
        return database_prefix(found) + key if found else key

    def lists(self, int database, bytes stored not None):
        """Whether a listing of the database with this id has a stored key."""
        return lists_key(&self.table, database, bytes_slice(stored))

    def instance_of(self, bytes stored not None):
        """The id of the instance that a stored key belongs to; 0 for a global key."""
        return owning_instance(&self.table, bytes_slice(stored))

    def number_of(self, bytes stored not None):
        """The number under which this region's clients find a stored key; None for a standby copy or a sealed key."""
        cdef int number = selecting_number(&self.table, bytes_slice(stored))
        return number if number >= 0 else None

    def listed_ids(self, int database, bytes prefix not None=b""):
        """The ids that hold the listed keys of a database that begin with `prefix`, ascending."""
        cdef Slice end
        cdef bytes start = prefix
        found = set()
        while True:
            found.add(listed_id(&self.table, database, bytes_slice(start), &end))
            start = slice_bytes(end)
            if not (start and start.startswith(prefix)):
                return sorted(found)

    def stored_prefixes(self, int instance):
        """The prefixes of the stored keys of an instance: its own, and those that its region keeps."""
        cdef int number = database_number(instance), i
        found = [database_prefix(instance)]
        for i in range(self.table.count if instance & REGION_TAG_MASK and self.table.shared[number] >= 0 else 0):
            if self.table.prefixes[i].keepers[number] == instance:
                found.append(database_prefix(self.table.shared[number]) + self.bounds[i][0])
        return found
