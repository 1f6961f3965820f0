"""The native mapping: see mapping.pxd."""

from cpython.bytes cimport PyBytes_Check
from cpython.ref cimport PyObject
from libc.stdint cimport int64_t

import operator

from everwrite.bindings.access cimport copied_bytes, to_bytes
from everwrite.bindings.groups cimport delete_many, get_many, put_many
from everwrite.bindings.scan_iterator cimport count_strings, open_scan
from everwrite.keys.fast_path cimport delete_quick, get_quick, set_quick
from everwrite.keys.generic cimport op_deadline, op_delete, op_expire_at, op_persist
from everwrite.types.strings.strings cimport op_get, op_set
from everwrite.replica.store cimport Store
from everwrite.util.arguments cimport bytes_slice, slice_bytes
from everwrite.util.coding cimport Buffer, Slice, buffer_free, buffer_init, buffer_slice, put_bytes
from everwrite.util.status cimport Status

from everwrite.util.quantities import to_seconds

cdef extern from "Python.h":
    # With the lock held an exception must not jump over its release: the pointer is looked at after that.
    PyObject* raw_bytes "PyBytes_FromStringAndSize"(const char* data, Py_ssize_t size) noexcept
    void Py_DECREF(PyObject* raw) noexcept

_TTL_LIMIT = 1e12                # seconds, some 31,000 years
_missing = object()


cdef inline object _take(PyObject* raw):
    """The object of a new reference."""
    found = <object>raw
    Py_DECREF(raw)
    return found


cdef class StoreMapping(Store):
    """An open store as a mapping of bytes to bytes, without what Python adds to it in `Database`."""

    # ---- the lock and the operations under it ----

    cdef object lookup(self, object key, object default, bint required):
        # Assigning `to_bytes(key)` to the argument would cost 5% of a read in reference counts.
        if not PyBytes_Check(key):
            return self.lookup(copied_bytes(key), default, required)
        cdef Slice name = bytes_slice(key)
        cdef Slice value
        cdef PyObject* raw = NULL
        cdef int status = Status.WOULD_BLOCK
        if self.trylock():
            status = get_quick(self.keyspace, name, 0, &value)
            if status == 1:
                raw = raw_bytes(<const char*>value.data, value.size)
            self.unlock()
            if status == 1:
                if raw == NULL:
                    raise MemoryError(f"out of memory for a value of {value.size} bytes")
                return _take(raw)
        if status != Status.WOULD_BLOCK:
            self._check(status)
        elif (found := self._wait_for(name, False)) is not None:
            return found
        if required:
            raise KeyError(key)
        return default

    cdef object _wait_for(self, Slice name, bint erase):
        """The value of a key, or None; with `erase`, it is deleted then. Without the GIL."""
        cdef Buffer copy
        cdef Slice value
        cdef int status
        cdef int committed = Status.OK
        buffer_init(&copy)
        with nogil:
            self.lock()
            status = op_get(self.keyspace, name, &value)
            if status == 1 and put_bytes(&copy, value.data, value.size) != 0:
                status = Status.ERR_MEMORY
            if not erase:
                self.unlock()
            else:
                if status == 1:
                    status = op_delete(self.keyspace, name)
                committed = self.committer.commit_held()
        try:
            if self.committer.settle(status, committed) if erase else self._check(status):
                return slice_bytes(buffer_slice(&copy))
            return None
        finally:
            buffer_free(&copy)

    cdef int write(self, object key, object value, int64_t deadline_ms) except -1:
        if not (PyBytes_Check(key) and PyBytes_Check(value)):
            return self.write(to_bytes(key), to_bytes(value), deadline_ms)
        cdef Slice name = bytes_slice(key), text = bytes_slice(value)
        cdef Slice old
        cdef bint found
        cdef int status
        cdef int committed
        if deadline_ms == 0 and self.trylock():
            status = set_quick(self.keyspace, name, 0, text)
            if status != Status.WOULD_BLOCK and status != Status.ERR_READ_ONLY:
                self.committer.checked_release(status)
                return 0
            self.unlock()
        while True:
            with nogil:
                self.lock()
                status = op_set(self.keyspace, name, text, 0, deadline_ms, &old, &found)
                committed = self.committer.commit_held()
            if status != Status.ERR_READ_ONLY or committed < 0 or not self.maintenance.await_room(False):
                break
        self.committer.settle(status, committed)
        return 0

    cdef bint erase(self, object key) except -1:
        if not PyBytes_Check(key):
            return self.erase(copied_bytes(key))
        cdef Slice name = bytes_slice(key)
        cdef int status
        cdef int committed
        if self.trylock():
            status = delete_quick(self.keyspace, name, 0)
            if status != Status.WOULD_BLOCK:
                return self.committer.checked_release(status) == 1
            self.unlock()
        with nogil:
            self.lock()
            status = op_delete(self.keyspace, name)
            committed = self.committer.commit_held()
        return self.committer.settle(status, committed) == 1

    # ---- one key ----

    def __getitem__(self, key):
        """The value of a register, or a counter's as decimal text. Raises KeyError, and WrongTypeError for a set."""
        return self.lookup(key, None, True)

    def get(self, key, default=None, /):
        """The value of a register or counter, or `default` when the key doesn't exist. Raises WrongTypeError."""
        return self.lookup(key, default, False)

    def __contains__(self, key):
        """Whether the key holds a register or counter."""
        cdef Slice name
        cdef Slice value
        cdef int status = Status.WOULD_BLOCK
        key = to_bytes(key)
        name = bytes_slice(key)
        if self.trylock():
            status = get_quick(self.keyspace, name, 0, &value)
            self.unlock()
        if status == Status.WOULD_BLOCK:
            with nogil:
                self.lock()
                status = op_get(self.keyspace, name, &value)
                self.unlock()
        if status == Status.ERR_SIBLINGS:
            return True
        return status != Status.ERR_WRONG_TYPE and self._check(status) == 1

    def __setitem__(self, key, value):
        """Write a register that never expires; whatever the key held is replaced."""
        self.write(key, value, 0)

    def __delitem__(self, key):
        """Delete a key of any type. Raises KeyError when it doesn't exist."""
        if not self.erase(key):
            raise KeyError(key)

    def put(self, key, value, *, ttl=None):
        """Write a value that expires `ttl` seconds from now (None: never), everywhere at that moment.

        `ttl` may also be a timedelta, or text such as "5m". Raises ValueError when it is not positive, TooLargeError.
        """
        self.write(key, value, 0 if ttl is None else self.deadline_after(ttl))

    def delete(self, key, /):
        """Delete a key of any type; returns whether it existed."""
        return self.erase(key)

    def pop(self, key, default=_missing, /):
        """Take a register or counter out and return its value. Without the key: `default`, else KeyError.

        Raises WrongTypeError, and leaves everything as it is, when the key holds a set or map.
        """
        key = to_bytes(key)
        found = self._wait_for(bytes_slice(key), True)
        if found is None and default is _missing:
            raise KeyError(key)
        return default if found is None else found

    def setdefault(self, key, default, /):
        """The value of a register or counter; when the key doesn't exist, `default` (bytes), which is written first."""
        cdef Buffer copy
        cdef Slice name
        cdef Slice text
        cdef Slice value
        cdef Slice old
        cdef bint found
        cdef int status
        cdef int committed
        key, default = to_bytes(key), to_bytes(default)
        name = bytes_slice(key)
        text = bytes_slice(default)
        buffer_init(&copy)
        while True:
            with nogil:
                self.lock()
                status = op_get(self.keyspace, name, &value)
                if status == 1 and put_bytes(&copy, value.data, value.size) != 0:
                    status = Status.ERR_MEMORY
                elif status == 0:
                    status = op_set(self.keyspace, name, text, 0, 0, &old, &found)
                    status = 0 if status == 1 else status
                committed = self.committer.commit_held()
            if status != Status.ERR_READ_ONLY or committed < 0 or not self.maintenance.await_room(False):
                break
        try:
            return slice_bytes(buffer_slice(&copy)) if self.committer.settle(status, committed) else default
        finally:
            buffer_free(&copy)

    # ---- many keys ----

    def get_many(self, keys, /):
        """The values of `keys` (an iterable of bytes), as a list: None for each that doesn't exist.

        Quicker than as many `get`: keys are looked up in groups, while the memory of others is on its way.
        Raises WrongTypeError as `get`.
        """
        return get_many(self, keys)

    def put_many(self, pairs, /):
        """Write many registers: `pairs` is a mapping, or an iterable of (key, value).

        Quicker than as many writes, but not atomic as `batch` is: pairs are written in groups, and when one is
        refused (TypeError, TooLargeError) those before it stay written.
        """
        put_many(self, pairs)

    def delete_many(self, keys, /):
        """Delete keys (an iterable of bytes) of any type; returns how many existed. In groups, as `put_many`."""
        return delete_many(self, keys)

    # ---- deadlines ----

    cdef int64_t deadline_after(self, object ttl) except -1:
        seconds = ttl if isinstance(ttl, (int, float)) else to_seconds(ttl, "ttl")
        if not 0 < seconds < _TTL_LIMIT:
            raise ValueError(f"ttl is {ttl!r}; it must be more than 0 and less than {_TTL_LIMIT:g} seconds")
        return self.clock.now_ms() + max(1, round(seconds * 1000))

    cdef bint _change_deadline(self, object key, int64_t deadline_ms) except -1:
        """Set it, or, with 0, take it away."""
        cdef Slice name
        cdef int status
        cdef int committed
        key = to_bytes(key)
        name = bytes_slice(key)
        with nogil:
            self.lock()
            status = op_expire_at(self.keyspace, name, deadline_ms) if deadline_ms else op_persist(self.keyspace, name)
            committed = self.committer.commit_held()
        return self.committer.settle(status, committed) == 1

    def expire(self, key, ttl, /):
        """Let a key of any type expire `ttl` seconds from now; returns whether there was such a key.

        Raises ValueError when `ttl` is not positive: delete the key instead.
        """
        return self._change_deadline(key, self.deadline_after(ttl))

    def persist(self, key, /):
        """Take a key's deadline away; returns whether it had one."""
        return self._change_deadline(key, 0)

    def ttl(self, key, /):
        """Seconds until a key of any type expires, or None when it has no deadline. Raises KeyError."""
        cdef Slice name
        cdef int64_t deadline_ms
        cdef int64_t left_ms
        key = to_bytes(key)
        name = bytes_slice(key)
        with nogil:
            self.lock()
            deadline_ms = op_deadline(self.keyspace, name)
            left_ms = deadline_ms - self.clock.now_ms()
            self.unlock()
        if deadline_ms < -100:
            self._check(<int>(deadline_ms + 100))
        if deadline_ms == -2:
            raise KeyError(key)
        return None if deadline_ms == -1 else max(left_ms, 0) / 1000.0

    # ---- all keys ----

    def scan(self, prefix=b"", start=None, stop=None, *, reverse=False, keys=True, values=True, limit=None):
        """Iterate over registers and counters in byte order of their keys, as (key, value) pairs.

        `prefix`, `start` (inclusive) and `stop` (exclusive) bound the keys; `reverse`: from the last one down.
        Without `values` it yields keys, without `keys` values. `limit`: how many at most.
        Reads ahead in chunks, each of which shows the store as it is at one moment; writing meanwhile is allowed.
        Raises ValueError for a negative `limit` or when neither keys nor values are wanted.
        """
        prefix, start, stop = [None if bound is None else to_bytes(bound) for bound in (prefix, start, stop)]
        if not keys and not values:
            raise ValueError("keys and values are both False: there is nothing to yield")
        limit = None if limit is None else operator.index(limit)
        if limit is not None and limit < 0:
            raise ValueError(f"limit is {limit!r}; it must be None or 0 and more")
        return open_scan(self, prefix, start, stop, reverse, keys, values, -1 if limit is None else limit)

    def __iter__(self):
        """The keys of registers and counters in byte order."""
        return open_scan(self, b"", None, None, False, True, False, -1)

    def __len__(self):
        """How many registers and counters there are: counted, in time proportional to all keys."""
        return count_strings(self, -1)

    def __bool__(self):
        """Whether there is a register or counter."""
        return count_strings(self, 1) > 0
