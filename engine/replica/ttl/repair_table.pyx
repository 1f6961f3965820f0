"""Repairs in bounded memory; see repair_table.pxd."""

cimport cython

from everwrite.replica.ttl.expiry_repairs cimport Repair
from everwrite.storage.lsm_files cimport LsmFiles

import pickle
from collections import OrderedDict
from io import BytesIO

import msgpack

from everwrite.storage.scratch_map import ScratchMap

REPAIR_TABLE_BYTES = 16 << 20

cdef enum:
    REPAIR_OBJECT_BYTES = 1024      # of a repair without its key and content
    REPAIR_NUMBER_BYTES = 8


class _RepairPickler(pickle.Pickler):
    """Moves the items of each `ScratchMap` into `pages`, so that no pickle grows with a key."""

    def __init__(self, file, pages, bytes number):
        super().__init__(file, pickle.HIGHEST_PROTOCOL)
        self.pages, self.number, self.count = pages, number, 0

    def persistent_id(self, value):
        if type(value) is not ScratchMap:
            return None
        first, start = self.count, b""
        while page := value.page(start):
            self.pages.put(b"%b%d" % (self.number, self.count), msgpack.packb(page))
            self.count, start = self.count + 1, page[len(page) - 1][0] + b"\0"
        return first, self.count


class _RepairUnpickler(pickle.Unpickler):
    def __init__(self, file, pages, bytes number, lsm):
        super().__init__(file)
        self.pages, self.number, self.lsm = pages, number, lsm

    def persistent_load(self, indexes):
        loaded = ScratchMap(self.lsm)
        for index in range(*indexes):
            name = b"%b%d" % (self.number, index)
            for key, value in msgpack.unpackb(self.pages.get(name)):
                loaded.put(key, value)
            self.pages.discard(name)
        return loaded


@cython.final
cdef class RepairTable:
    """`len` is the number of keys."""

    def __cinit__(self, LsmFiles lsm not None):
        self.lsm, self.held = lsm, OrderedDict()
        self.spilled, self.order, self.pages = ScratchMap(lsm), ScratchMap(lsm), ScratchMap(lsm)

    def __len__(self):
        return len(self.held) + len(self.spilled)

    cdef list get(self, bytes key):
        if (entry := self.held.get(key)) is not None:
            return entry[0]
        if (stored := self.spilled.get(key)) is None:
            return []
        repairs = self._load(key, stored)
        self.put(key, repairs)
        return repairs

    cdef int put(self, bytes key, list repairs) except -1:
        if (entry := self.held.get(key)) is not None:
            self.held_bytes -= entry[1]
        elif (stored := self.spilled.get(key)) is not None:
            self._load(key, stored)
        if not repairs:
            self.held.pop(key, None)
            self.oldest = None if key == self.oldest else self.oldest
            return 0
        size = sum([REPAIR_OBJECT_BYTES + len(key) + (<Repair>each).content_bytes() for each in repairs])
        self.held[key] = repairs, size
        self.held_bytes += size
        while self.held_bytes > <size_t>REPAIR_TABLE_BYTES:
            for other in self.held:
                if other != key and other != self.oldest:
                    break
            else:
                break
            entry = self.held.pop(other)
            self.held_bytes -= entry[1]
            self._spill(other, entry[0])
        return 0

    cdef bytes first(self):
        if self.oldest is None and len(self.order):
            self.oldest = self.order.first_value()
        return next(iter(self.held), None) if self.oldest is None else self.oldest

    cdef int _spill(self, bytes key, list repairs) except -1:
        self.next_number += 1
        number, file = (<object>self.next_number).to_bytes(REPAIR_NUMBER_BYTES, "big"), BytesIO()
        _RepairPickler(file, self.pages, number).dump(repairs)
        self.spilled.put(key, number + file.getvalue())
        self.order.put(number, key)
        return 0

    cdef list _load(self, bytes key, bytes stored):
        number = stored[:REPAIR_NUMBER_BYTES]
        repairs = _RepairUnpickler(BytesIO(stored[REPAIR_NUMBER_BYTES:]), self.pages, number, self.lsm).load()
        self.spilled.discard(key)
        self.order.discard(number)
        if len(self.spilled) == 0:
            for each in (self.spilled, self.order, self.pages):
                each.clear()
        return repairs
