"""Multi-value register, flag, max and min register; see registers.pxd."""

from libc.stdint cimport INT64_MAX, INT64_MIN, int64_t, uint8_t, uint64_t
from libc.string cimport memcmp

from everwrite.crdt.change cimport ELEMENT_WRITE, put_expiry
from everwrite.crdt.clock cimport Dot, Vector, dot_compare, vector_covers
from everwrite.crdt.state cimport (
    MAX_VALUE, Element, Kind, element_add_dot, element_clear, head_deadline,
    head_string_live, row_live, rows_sum, show, wide_t,
)
from everwrite.keys.datatypes cimport SetFlag
from everwrite.keys.hyperloglog cimport HyperLogLogKeyspace
from everwrite.util.coding cimport Slice, buffer_slice, load_u64, put_bytes, slice_of, store_u64
from everwrite.util.decimals cimport parse_integer, write_decimal
from everwrite.util.status cimport Status, fault_key


cdef enum:
    # So many that their writer hasn't seen: then somebody has to see them before anything is added.
    SIBLINGS_MAX = 100
    # Nobody gets there without a client that never reads: time to warn.
    SIBLINGS_MANY = SIBLINGS_MAX // 2


cdef Slice _empty() noexcept nogil:
    return slice_of(NULL, 0)


cdef int64_t extreme_shown(const Element* element, int kind) noexcept nogil:
    cdef int64_t best = <int64_t>load_u64(element.dots[0].value.data)
    cdef int64_t value
    cdef size_t i
    for i in range(1, element.size):
        value = <int64_t>load_u64(element.dots[i].value.data)
        if (value > best) == (kind == Kind.KIND_MAX):
            best = value
    return best


cdef class RegisterKeyspace(HyperLogLogKeyspace):
    """Operations on registers of other kinds than the plain one."""

    cdef int op_register_load(self, Slice key, int kind) noexcept nogil:
        cdef int status = self.begin_as(key, kind)
        if status <= 0:
            return status
        status = self.load_element(kind, _empty())
        return status if status < 0 else self.element.size > 0

    cdef int op_register_write(self, Slice key, int kind, Slice value) noexcept nogil:
        cdef int status
        if value.size > MAX_VALUE:
            return fault_key(Status.ERR_TOO_LARGE, key)
        status = self.begin_as(key, kind)
        if status >= 0:
            status = self.delta_begin()
        if status == Status.OK:
            status = self._put_removals(kind)
        if status == Status.OK:
            status = self.load_element(kind, _empty())
        if status >= 0:
            status = self._put_element(kind, _empty(), ELEMENT_WRITE, value, 0, True)
        return status if status < 0 else self.delta_end()

    cdef int op_flag_disable(self, Slice key) noexcept nogil:
        cdef int status = self.op_register_load(key, Kind.KIND_FLAG)
        if status <= 0:
            return status
        status = self.delta_begin()
        if status == Status.OK:
            status = self._put_removals(Kind.KIND_FLAG)
        if status == Status.OK:
            status = self.load_element(Kind.KIND_FLAG, _empty())
        if status >= 0:
            status = self._put_element(Kind.KIND_FLAG, _empty(), 0, _empty(), 0, True)
        if status == Status.OK:
            status = self.delta_end()
        return status if status < 0 else 1

    cdef int op_extreme_update(self, Slice key, int kind, int64_t value, int64_t* shown) noexcept nogil:
        cdef uint8_t encoded[8]
        cdef int status = self.op_register_load(key, kind)
        if status < 0:
            return status
        if status:
            shown[0] = extreme_shown(&self.element, kind)
            if value == shown[0] or (value > shown[0]) != (kind == Kind.KIND_MAX):
                return 0
        shown[0] = value
        store_u64(encoded, <uint64_t>value)
        status = self.op_register_write(key, kind, slice_of(encoded, sizeof(encoded)))
        return status if status < 0 else 1

    # ---- siblings ----

    cdef int _load_siblings(self, int kind) noexcept nogil:
        cdef Slice shown
        cdef Dot dot = self.head.dot
        cdef wide_t total
        cdef Dot newest
        cdef int status
        if kind == Kind.KIND_NONE:
            element_clear(&self.element)
            return 0
        status = self.load_element(Kind.KIND_MULTI, _empty())
        if status == 0:
            element_clear(&self.element)
        # What was written while the bucket had another policy.
        if status >= 0 and head_string_live(&self.head):
            if rows_sum(self.head.rows, self.head.size, &total, &newest) and (
                not self.head.has_register or self.head.tombstone or dot_compare(newest, dot) > 0
            ):
                dot = newest
            status = show(
                self.head.has_register and not self.head.tombstone, self.head.dot, self.head.value, self.head.rows,
                self.head.size, self.text, &shown,
            )
            if status >= 0:
                status = element_add_dot(&self.element, dot, shown)
        return status if status < 0 else <int>self.element.size

    cdef int op_siblings(self, Slice key) noexcept nogil:
        cdef int kind = self.begin(key)
        if kind > 0 and kind != Kind.KIND_STRING and kind != Kind.KIND_MULTI:
            return fault_key(Status.ERR_WRONG_TYPE, key)
        return kind if kind < 0 else self._load_siblings(kind)

    cdef int _one_sibling(self, Slice key, Slice* value) noexcept nogil:
        cdef int count = self.op_siblings(key)
        cdef int i
        if count <= 0:
            return count
        value[0] = self.element.dots[count - 1].value
        if self.keeps_siblings(key):
            for i in range(count - 1):
                if self.element.dots[i].value.size != value.size or (
                    value.size and memcmp(self.element.dots[i].value.data, value.data, value.size) != 0
                ):
                    return fault_key(Status.ERR_SIBLINGS, key)
        return 1

    cdef int op_get(self, Slice key, Slice* value) noexcept nogil:
        cdef int status
        if not self.has_policies:
            return HyperLogLogKeyspace.op_get(self, key, value)
        status = self._get_short(key, 0, False, value)
        return status if status != Status.WOULD_BLOCK else self._one_sibling(key, value)

    cdef int op_set(
        self, Slice key, Slice value, int flags, int64_t deadline_ms, Slice* old, bint* found
    ) noexcept nogil:
        if self.keeps_siblings(key):
            return self.op_sibling_write(key, value, flags, deadline_ms, NULL, old, found)
        return HyperLogLogKeyspace.op_set(self, key, value, flags, deadline_ms, old, found)

    cdef int op_increment(self, Slice key, int64_t amount, int64_t* result) noexcept nogil:
        cdef Slice value
        cdef Slice old
        cdef uint8_t number[24]
        cdef int64_t current = 0
        cdef bint found
        cdef bint alone = not self.grouping
        cdef int ended = Status.OK
        cdef int status = HyperLogLogKeyspace.op_increment(self, key, amount, result)
        if status != Status.ERR_WRONG_TYPE or not self.has_policies or self.begin(key) != Kind.KIND_MULTI:
            return status
        # What is counted merges as a counter, whatever the policy: it begins with the one value that is there.
        status = self._one_sibling(key, &value)
        if status <= 0:
            return status
        if not parse_integer(value, &current):
            return fault_key(Status.ERR_NOT_INTEGER, key)
        if (amount > 0 and current > INT64_MAX - amount) or (amount < 0 and current < INT64_MIN - amount):
            return fault_key(Status.ERR_OVERFLOW, key)
        value = slice_of(number, write_decimal(number, current))
        if alone:
            self.batch_begin()
        status = HyperLogLogKeyspace.op_set(self, key, value, SetFlag.SET_KEEPTTL, 0, &old, &found)
        if status >= 0:
            status = HyperLogLogKeyspace.op_increment(self, key, amount, result)
        if alone:
            ended = self.batch_end()
        return min(status, ended) if status < 0 or ended < 0 else status

    cdef bint _covers_string(self, const Vector* seen) noexcept nogil:
        cdef size_t i
        if self.head.has_register and not self.head.tombstone and not vector_covers(
            seen, self.head.dot.origin, self.head.dot.timestamp
        ):
            return False
        for i in range(self.head.size):
            if row_live(&self.head.rows[i]) and not vector_covers(
                seen, self.head.rows[i].origin, self.head.rows[i].counter
            ):
                return False
        return True

    cdef int op_sibling_write(
        self, Slice key, Slice value, int flags, int64_t deadline_ms, const Vector* seen, Slice* old, bint* found
    ) noexcept nogil:
        cdef int64_t deadline_before
        cdef size_t i, kept = 0
        cdef int status = Status.OK
        cdef int kind
        if value.size > MAX_VALUE:
            return fault_key(Status.ERR_TOO_LARGE, key)
        if flags & SetFlag.SET_WANT_OLD:
            status = self._one_sibling(key, old)
            if status < 0:
                return status
            found[0] = status == 1
            self.encoded_old.size = 0
            if found[0]:
                if put_bytes(&self.encoded_old, old.data, old.size) != 0:
                    return Status.ERR_MEMORY
                old[0] = buffer_slice(&self.encoded_old)
        kind = self.begin(key)
        if seen != NULL and kind > 0 and kind != Kind.KIND_STRING and kind != Kind.KIND_MULTI:
            return fault_key(Status.ERR_WRONG_TYPE, key)
        if kind < 0 or (flags & SetFlag.SET_NX and kind) or (flags & SetFlag.SET_XX and not kind):
            return min(kind, 0)
        deadline_before = head_deadline(&self.head) if kind else 0
        if flags & SetFlag.SET_KEEPTTL:
            deadline_ms = deadline_before
        if seen != NULL:
            # What comes later of that would come back: nothing here says that it is over.
            for i in range(seen.size):
                if not self.includes(seen.dots[i].origin, seen.dots[i].timestamp):
                    return fault_key(Status.ERR_GUARD, key)
        status = self.delta_begin()
        if status == Status.OK and (seen == NULL or self.expired or self._covers_string(seen)):
            status = self._put_removals(Kind.KIND_MULTI)
        if status == Status.OK:
            status = self.load_element(Kind.KIND_MULTI, _empty())
        if status < 0:
            return status
        for i in range(self.element.size):
            if seen == NULL or self.expired or vector_covers(
                seen, self.element.dots[i].dot.origin, self.element.dots[i].dot.timestamp
            ):
                self.element.dots[kept] = self.element.dots[i]
                kept += 1
        if self.element.size - kept >= SIBLINGS_MANY:
            self.siblings_unseen += 1
        if self.element.size - kept >= SIBLINGS_MAX:
            return fault_key(Status.ERR_TOO_MANY, key)
        self.element.size = kept
        status = self._put_element(Kind.KIND_MULTI, _empty(), ELEMENT_WRITE, value, 0, True)
        if status == Status.OK and (seen == NULL or deadline_ms != deadline_before):
            # Also none: it is the newest that counts, where another one was set meanwhile.
            status = put_expiry(&self.delta, deadline_ms)
        if status == Status.OK:
            status = self.delta_end()
        return status if status < 0 else 1
