"""Records how far each neighbour has acknowledged this node's log, before any client hears of it.

The file is never synced, so it outlives the process but not a reboot. docs/internals/formats/wal.md has the format.
"""

cimport cython
from libc.stdint cimport uint8_t, uint64_t

import os
import struct
from contextlib import suppress
from zlib import crc32

from everwrite.fs.files cimport Files, OpenMode
from everwrite.replica.store cimport Store
from everwrite.util.coding cimport store_u64

from everwrite.errors import StorageError

__all__ = ["AckRecord"]

cdef enum:
    ACK_FILE_BYTES = 8192
    ACK_SLOT_BYTES = 32
    ACK_SLOTS = 255                     # after a header of the same size

_MAGIC = b"EWRTACK1" + bytes(8)
_SLOT = struct.Struct("<4Q")
_ALL_BITS = 0xFFFF_FFFF_FFFF_FFFF


# __dealloc__ needs `files`.
@cython.no_gc_clear
@cython.final
cdef class AckRecord:
    """The file `wal/acked` of `store`. It keeps the entries of the origins in `kept`, and raises no I/O errors."""

    cdef Files files
    cdef uint8_t* mapped
    cdef uint64_t origin
    cdef dict acked                     # by (origin, node id), in the order of the slots; node 0 marks a known origin
    cdef dict places                    # by node name: its key in `acked`, and its slot

    def __init__(self, Store store not None, kept):
        self.files, self.origin, self.acked, self.places = store.files, store.origin, {(store.origin, 0): 0}, {}
        if (watermark := store.log.wal.watermark) is None:
            return
        path, header = os.path.join(store.path, "wal", "acked"), _MAGIC + watermark.boot_id
        with suppress(StorageError):
            slots = [each for each in _slots_in(bytes(self.files.read_file(path)), header) if each[0] in kept]
            if len(slots) < ACK_SLOTS:
                self.acked.update({(origin, node): at for origin, node, at, _ in slots})
        slots = [(*key, at) for key, at in self.acked.items()] + [(0, 0, 0)] * (ACK_SLOTS - len(self.acked))
        body = b"".join([_SLOT.pack(origin, node, at, origin ^ node ^ at ^ _ALL_BITS) for origin, node, at in slots])
        self._create(os.fsencode(path), header + body)

    def __dealloc__(self):
        if self.mapped != NULL:
            self.files.unmap(self.mapped, ACK_FILE_BYTES)

    cdef _create(self, bytes path, bytes content):
        self.files.unlink(path)
        cdef int handle = self.files.open(path, OpenMode.OPEN_FRESH)
        if handle < 0:
            return
        if self.files.write(handle, 0, <const char*>content, ACK_FILE_BYTES) >= 0:
            self.mapped = self.files.map(handle, ACK_FILE_BYTES)
        self.files.close(handle)
        if self.mapped == NULL:
            self.files.unlink(path)

    def note(self, str node not None, uint64_t timestamp):
        """`node` holds this process's log up to `timestamp`. A lower position than before changes nothing."""
        cdef uint8_t* slot
        cdef size_t number
        if (place := self.places.get(node)) is None:
            key = self.origin, _node_id(node)
            self.acked.setdefault(key, 0)
            place = self.places[node] = key, list(self.acked).index(key)
        key, number = place
        if timestamp <= <uint64_t>self.acked[key]:
            return
        self.acked[key] = timestamp
        if self.mapped == NULL:
            return
        if number >= ACK_SLOTS:
            self.mapped[0] = 0          # an incomplete file must not be trusted
            return
        slot = self.mapped + (number + 1) * ACK_SLOT_BYTES
        store_u64(slot, self.origin)
        store_u64(slot + 8, key[1])
        store_u64(slot + 16, timestamp)
        store_u64(slot + 24, ~(self.origin ^ <uint64_t>key[1] ^ timestamp))

    def bound(self, origin, str node not None):
        """The highest timestamp of `origin` that `node` may have acknowledged to it; 2 ** 64 - 1 if that is unknown."""
        return self.acked.get((origin, _node_id(node)), 0) if (origin, 0) in self.acked else _ALL_BITS


cdef object _node_id(str node):
    return crc32(node.encode()) + 1


cdef list _slots_in(bytes data, bytes header):
    """None of them if the file is damaged, or from before a reboot."""
    if len(data) != ACK_FILE_BYTES or not data.startswith(header):
        return []
    slots = list(_SLOT.iter_unpack(data[ACK_SLOT_BYTES:]))
    return slots if all([origin ^ node ^ at ^ check == _ALL_BITS for origin, node, at, check in slots]) else []
