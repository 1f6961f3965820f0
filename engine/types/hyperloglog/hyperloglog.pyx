"""HyperLogLog; see hyperloglog.pxd."""

from libc.math cimport llround, sqrt
from libc.stdint cimport int64_t, uint8_t, uint32_t, uint64_t
from libc.string cimport memcmp, memset

from everwrite.crdt.change cimport ELEMENT_WRITE
from everwrite.crdt.element_cursor cimport walk_element
from everwrite.crdt.state cimport REGISTERS_BYTES, Kind, head_count
from everwrite.keys.deltas cimport delta_begin, delta_end, put_element, put_removals
from everwrite.keys.keyspace cimport Keyspace
from everwrite.storage.walk cimport Walk, walk_free, walk_next
from everwrite.util.coding cimport Slice, empty_slice, load_u64, slice_of
from everwrite.util.hashing cimport hash64
from everwrite.util.status cimport Status, fault_corrupt


cdef extern from *:
    """
    #define EW_LEADING_ZEROS(x) ((x) ? __builtin_clzll(x) : 64)
    """
    int EW_LEADING_ZEROS(uint64_t x) noexcept nogil
    int EW_TRAILING_ZEROS "__builtin_ctzll"(uint64_t x) noexcept nogil

cdef extern from *:
    """
    typedef struct { uint64_t low, high, store; int64_t items; } EwEstimate;
    static __thread EwEstimate ew_estimates[256];
    """
    # Recent estimates, tagged with the checksum of the sketch's elements, so that no write has to invalidate one.
    # They are per thread, because stores do not share a lock.
    ctypedef struct EwEstimate:
        uint64_t low
        uint64_t high
        uint64_t store
        int64_t items
    EwEstimate ew_estimates[256]


# Part of the format: sketches of different stores must put an item in the same place.
cdef uint64_t _hash(Slice item) noexcept nogil:
    return hash64(item, <uint64_t>0x9fb21c651e98df25)


cdef size_t sketch_add(uint8_t* registers, Slice item) noexcept nogil:
    cdef uint64_t hashed = _hash(item)
    cdef size_t place = hashed >> (64 - SKETCH_BITS)
    cdef int rank = EW_LEADING_ZEROS(hashed << SKETCH_BITS) + 1
    if rank > SKETCH_RANK_MAX:
        rank = SKETCH_RANK_MAX
    if rank > registers[place]:
        registers[place] = <uint8_t>rank
    return place


cdef void sketch_pack(const uint8_t* group, uint8_t* packed) noexcept nogil:
    cdef size_t i
    for i in range(SKETCH_GROUP // 4):
        packed[3 * i] = group[4 * i] | group[4 * i + 1] << 6
        packed[3 * i + 1] = group[4 * i + 1] >> 2 | group[4 * i + 2] << 4
        packed[3 * i + 2] = group[4 * i + 2] >> 4 | group[4 * i + 3] << 2


cdef void sketch_raise(uint8_t* group, const uint8_t* packed) noexcept nogil:
    cdef uint8_t four[4]
    cdef size_t i
    cdef size_t j
    for i in range(SKETCH_GROUP // 4):
        if not packed[3 * i] | packed[3 * i + 1] | packed[3 * i + 2]:
            continue
        four[0] = packed[3 * i] & 63
        four[1] = (packed[3 * i] >> 6 | packed[3 * i + 1] << 2) & 63
        four[2] = (packed[3 * i + 1] >> 4 | packed[3 * i + 2] << 4) & 63
        four[3] = packed[3 * i + 2] >> 2
        for j in range(4):
            # Whoever wrote this may have written ranks that no item has.
            if four[j] > SKETCH_RANK_MAX:
                four[j] = SKETCH_RANK_MAX
            if four[j] > group[4 * i + j]:
                group[4 * i + j] = four[j]


cdef double _sigma(double x) noexcept nogil:
    """The share of registers that are still zero, corrected for small cardinalities; x < 1."""
    cdef double y = 1
    cdef double z = x
    cdef double before = -1
    while z != before:
        x *= x
        before = z
        z += x * y
        y += y
    return z


cdef double _tau(double x) noexcept nogil:
    """The share of registers that are full, corrected for large cardinalities."""
    cdef double y = 1
    cdef double z = 1 - x
    cdef double before = -1
    if x == 0 or x == 1:
        return 0
    while z != before:
        x = sqrt(x)
        before = z
        y *= 0.5
        z -= (1 - x) * (1 - x) * y
    return z / 3


cdef int64_t sketch_count(const uint8_t* registers) noexcept nogil:
    """Ertl, New cardinality estimation algorithms for HyperLogLog sketches (2017), the improved raw estimator."""
    cdef uint32_t counts[4][64]
    cdef double histogram[64]
    cdef double z
    cdef int k
    cdef size_t start, i
    cdef uint32_t zeros = 0
    memset(counts, 0, sizeof(counts))
    for start in range(0, SKETCH_REGISTERS, 16):
        if not load_u64(registers + start) | load_u64(registers + start + 8):
            zeros += 16
            continue
        for i in range(start, start + 16, 4):
            # Neighbours are often equal: one row for all would make each addition wait for the one before.
            counts[0][registers[i]] += 1
            counts[1][registers[i + 1]] += 1
            counts[2][registers[i + 2]] += 1
            counts[3][registers[i + 3]] += 1
    counts[0][0] += zeros
    for k in range(64):
        histogram[k] = counts[0][k] + counts[1][k] + counts[2][k] + counts[3][k]
    if histogram[0] == SKETCH_REGISTERS:
        return 0
    z = SKETCH_REGISTERS * _tau(1 - histogram[SKETCH_RANK_MAX] / SKETCH_REGISTERS)
    for k in range(SKETCH_RANK_MAX - 1, 0, -1):
        z = 0.5 * (z + histogram[k])
    z += SKETCH_REGISTERS * _sigma(histogram[0] / SKETCH_REGISTERS)
    # 1 / (2 ln 2), the constant of the infinite-precision estimator.
    z = 0.72134752044448170368 * SKETCH_REGISTERS * SKETCH_REGISTERS / z
    # Only registers that nobody's items can have filled lead beyond what an int64 holds.
    return llround(z) if z < 9.2e18 else <int64_t>9200000000000000000


cdef int op_sketch_create(Keyspace keys, Slice key) noexcept nogil:
    cdef uint8_t zeros[REGISTERS_BYTES]
    cdef int status = keys.begin_as(key, Kind.KIND_HYPERLOGLOG)
    if status != 0:
        return min(status, 0)
    memset(zeros, 0, sizeof(zeros))
    status = delta_begin(keys)
    status = status or put_removals(keys, Kind.KIND_HYPERLOGLOG)
    if status == Status.OK:
        status = put_element(
            keys, Kind.KIND_HYPERLOGLOG, slice_of(zeros, 1), ELEMENT_WRITE, slice_of(zeros, sizeof(zeros)), 0, False
        )
    status = status or delta_end(keys)
    return status if status < 0 else 1


cdef int _write_groups(Sketches sketches, Slice key, bint redis_hash, int first, int end, bint* grew) noexcept nogil:
    """Raise the key's groups in [first, end) to `sketches.registers`, by one change; nothing if they aren't higher."""
    cdef uint8_t packed[REGISTERS_BYTES]
    cdef bint grows[SKETCH_GROUPS]
    cdef uint8_t zero[SKETCH_GROUP]
    cdef uint8_t name
    cdef int group
    cdef int status = sketches.keys.begin_as(key, Kind.KIND_HYPERLOGLOG)
    grew[0] = False
    memset(zero, 0, sizeof(zero))
    memset(grows, 0, sizeof(grows))
    for group in range(first, end):
        if status < 0:
            return status
        name = <uint8_t>group
        if memcmp(zero, &sketches.registers[group * SKETCH_GROUP], SKETCH_GROUP) != 0:
            status = sketches.keys.load_element(Kind.KIND_HYPERLOGLOG, slice_of(&name, 1))
            if status >= 0:
                grows[group] = sketches._grows(group)
                grew[0] |= grows[group]
    if status < 0 or not grew[0]:
        return status
    status = delta_begin(sketches.keys)
    status = status or put_removals(sketches.keys, Kind.KIND_HYPERLOGLOG)
    # In every change, so that groups which survive a concurrent delete keep the marker.
    if redis_hash and status >= 0 and (status := sketches.keys.load_element(Kind.KIND_HYPERLOGLOG, empty_slice())) >= 0:
        status = put_element(
            sketches.keys, Kind.KIND_HYPERLOGLOG, empty_slice(), ELEMENT_WRITE, slice_of(zero, REGISTERS_BYTES), 0, True
        )
    for group in range(first, end):
        if status < 0:
            return status
        if not grows[group]:
            continue
        name = <uint8_t>group
        status = sketches.keys.load_element(Kind.KIND_HYPERLOGLOG, slice_of(&name, 1))
        if status >= 0:
            sketch_pack(&sketches.registers[group * SKETCH_GROUP], packed)
            status = put_element(
                sketches.keys, Kind.KIND_HYPERLOGLOG, slice_of(&name, 1), ELEMENT_WRITE,
                slice_of(packed, sizeof(packed)), 0, True
            )
    return status if status < 0 else delta_end(sketches.keys)


cdef int _has_redis_hash(Keyspace keys, Slice key, bint if_empty) noexcept nogil:
    """1, 0 or an error. A sketch without items is not bound to a hash function yet."""
    cdef uint8_t zeros[REGISTERS_BYTES]
    cdef size_t i
    cdef int status = keys.begin_as(key, Kind.KIND_HYPERLOGLOG)
    if status <= 0:
        return status or if_empty
    status = keys.load_element(Kind.KIND_HYPERLOGLOG, empty_slice())
    if status < 0 or keys.element.size:
        return min(status, 0) or 1
    if not if_empty or head_count(&keys.head, Kind.KIND_HYPERLOGLOG) > 1:
        return 0
    memset(zeros, 0, sizeof(zeros))
    status = keys.load_element(Kind.KIND_HYPERLOGLOG, slice_of(zeros, 1))
    for i in range(keys.element.size if status >= 0 else 0):
        if memcmp(keys.element.dots[i].value.data, zeros, sizeof(zeros)):
            return 0
    return status if status < 0 else keys.element.size != 0


cdef enum:
    OWN_HASH = 1
    REDIS_HASH = 2


cdef int _add_hashes(Keyspace keys, const Slice* names, size_t count, int hashes) noexcept nogil:
    """Add the sketches' hash functions to a bit mask, or return an error. A union of both would count items twice."""
    cdef size_t i
    cdef int status
    for i in range(count):
        if (status := _has_redis_hash(keys, names[i], False)) > 0:
            hashes |= REDIS_HASH
        elif status == 0 and (status := _has_redis_hash(keys, names[i], True)) == 0:
            hashes |= OWN_HASH
        if status < 0:
            return status
    if hashes == OWN_HASH | REDIS_HASH:
        return Status.ERR_WRONG_TYPE
    return hashes


cdef uint64_t _redis_hash(Slice item) noexcept nogil:
    """MurmurHash64A (Appleby), with the seed of Redis's sketches."""
    cdef uint64_t factor = 0xc6a4a7935bd1e995ULL, word
    cdef uint64_t state = 0xadc83b19ULL ^ item.size * factor
    cdef size_t at, whole = item.size & ~<size_t>7
    for at in range(0, whole, 8):
        word = load_u64(item.data + at) * factor
        state = (state ^ (word ^ word >> 47) * factor) * factor
    for at in range(whole, item.size):
        state ^= <uint64_t>item.data[at] << 8 * (at - whole)
    if whole < item.size:
        state *= factor
    state = (state ^ state >> 47) * factor
    return state ^ state >> 47


cdef size_t _add_as_redis(uint8_t* registers, Slice item) noexcept nogil:
    """As `sketch_add`, with Redis's hash function."""
    cdef uint64_t hashed = _redis_hash(item)
    cdef size_t place = hashed & (SKETCH_REGISTERS - 1)
    registers[place] = max(registers[place], 1 + EW_TRAILING_ZEROS(hashed >> SKETCH_BITS | 1ULL << (64 - SKETCH_BITS)))
    return place


cdef int _add_items(
    Sketches sketches, Slice key, const Slice* items, size_t count, bint redis_by_default, bint* grew
) noexcept nogil:
    cdef size_t i, place
    cdef int group, first = SKETCH_GROUPS, end = 0
    cdef int redis_hash = _has_redis_hash(sketches.keys, key, redis_by_default)
    grew[0] = False
    if redis_hash < 0:
        return redis_hash
    for i in range(count):
        place = _add_as_redis(sketches.registers, items[i]) if redis_hash else sketch_add(sketches.registers, items[i])
        group = <int>(place // SKETCH_GROUP)
        first, end = min(first, group), max(end, group + 1)
    cdef int status = _write_groups(sketches, key, redis_hash, first, end, grew)
    if count:
        memset(&sketches.registers[first * SKETCH_GROUP], 0, (end - first) * SKETCH_GROUP)
    return status


cdef class Sketches:
    """HyperLogLog operations on a keyspace."""

    def __cinit__(self, Keyspace keys not None):
        self.keys = keys

    cdef void _forget(self) noexcept nogil:
        memset(self.registers, 0, sizeof(self.registers))

    cdef bint _grows(self, int group) noexcept nogil:
        """Join `element`, which shows what stands there, into the group's registers; did they bring anything new?"""
        cdef uint8_t shown[64]
        cdef uint8_t* mine = &self.registers[group * SKETCH_GROUP]
        cdef bint grows = False
        cdef size_t i
        memset(shown, 0, sizeof(shown))
        if not self.keys.expired:
            for i in range(self.keys.element.size):
                sketch_raise(shown, self.keys.element.dots[i].value.data)
        for i in range(SKETCH_GROUP):
            if mine[i] > shown[i]:
                grows = True
            else:
                mine[i] = shown[i]
        return grows

    cdef int _collect(self, Slice key) noexcept nogil:
        """Raise `self.registers` to those of a key."""
        cdef Walk walk
        cdef Slice name
        cdef size_t i
        cdef int status = self.keys.begin_as(key, Kind.KIND_HYPERLOGLOG)
        if status <= 0:
            return status
        status = self.keys.walk_elements(Kind.KIND_HYPERLOGLOG, &walk)
        while status >= 0 and (status := walk_next(&walk, self.keys.lsm, &name)) > 0:
            # The empty name marks Redis's hash function.
            if name.size == 1:
                if walk_element(&walk, self.keys.lsm, &self.keys.element) < 0:
                    status = fault_corrupt(b"key state", 0, b"an element can't be decoded")
                    break
                for i in range(self.keys.element.size):
                    sketch_raise(&self.registers[name.data[0] * SKETCH_GROUP], self.keys.element.dots[i].value.data)
        walk_free(&walk, self.keys.lsm)
        return status if status < 0 else Status.OK

    cdef int add(self, Slice key, const Slice* items, size_t count, bint* grew) noexcept nogil:
        return _add_items(self, key, items, count, False, grew)

    cdef int count(self, const Slice* names, size_t count, int64_t* items) noexcept nogil:
        cdef size_t i
        cdef int status = Status.OK
        cdef EwEstimate* cached = NULL
        cdef EwEstimate estimate
        items[0] = 0
        if count == 1:
            status = self.keys.begin_as(names[0], Kind.KIND_HYPERLOGLOG)
            if status <= 0:
                return status
            estimate.low, estimate.high = self.keys.head.sum.low, self.keys.head.sum.high
            estimate.store = hash64(names[0], self.keys.lsm.seed ^ self.keys.own_origin)
            cached = &ew_estimates[estimate.store & 255]
            if cached.low == estimate.low and cached.high == estimate.high and cached.store == estimate.store:
                items[0] = cached.items
                return Status.OK
        else:
            status = _add_hashes(self.keys, names, count, 0)
        for i in range(count):
            if status >= 0:
                status = self._collect(names[i])
        if status >= 0:
            items[0] = sketch_count(self.registers)
            if cached != NULL:
                estimate.items = items[0]
                cached[0] = estimate
        self._forget()
        return status if status < 0 else Status.OK

    cdef int merge(self, Slice key, const Slice* sources, size_t count, bint* grew) noexcept nogil:
        cdef size_t i
        cdef int status = _add_hashes(self.keys, sources, count, 0)
        if status >= 0:
            status = _add_hashes(self.keys, &key, 1, status)
        cdef bint redis_hash = status == REDIS_HASH
        grew[0] = False
        for i in range(count):
            if status >= 0:
                status = self._collect(sources[i])
        if status >= 0:
            status = _write_groups(self, key, redis_hash, 0, SKETCH_GROUPS, grew)
        self._forget()
        return status


cdef class RedisSketches(Sketches):
    """The sketches of a store whose replicas all know Redis's hash function."""

    cdef int add(self, Slice key, const Slice* items, size_t count, bint* grew) noexcept nogil:
        return _add_items(self, key, items, count, self.by_default, grew)
