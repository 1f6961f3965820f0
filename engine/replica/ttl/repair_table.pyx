"""Repairs in bounded memory; see repair_table.pxd."""

cimport cython

from everwrite.storage.lsm_files cimport LsmFiles

from collections import OrderedDict

from everwrite.storage.scratch_map import ScratchMap

REPAIR_TABLE_BYTES = 16 << 20

cdef enum:
    REPAIR_OBJECT_BYTES = 1024      # of a repair without its key
    REPAIR_NUMBER_BYTES = 8


@cython.final
cdef class RepairTable:
    """`len` is the number of keys."""

    def __cinit__(self, LsmFiles lsm not None):
        self.held, self.spilled, self.order = OrderedDict(), ScratchMap(lsm), ScratchMap(lsm)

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
        size = len(repairs) * (REPAIR_OBJECT_BYTES + len(key))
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
        import pickle  # slow to load

        self.next_number += 1
        number = (<object>self.next_number).to_bytes(REPAIR_NUMBER_BYTES, "big")
        self.spilled.put(key, number + pickle.dumps(repairs))
        self.order.put(number, key)
        return 0

    cdef list _load(self, bytes key, bytes stored):
        import pickle

        number = stored[:REPAIR_NUMBER_BYTES]
        repairs = pickle.loads(stored[REPAIR_NUMBER_BYTES:])
        self.spilled.discard(key)
        self.order.discard(number)
        if len(self.spilled) == 0:
            for each in (self.spilled, self.order):
                each.clear()
        return repairs
