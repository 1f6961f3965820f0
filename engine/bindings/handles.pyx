"""The mapping methods of a store without its other methods: the native part of the public classes.

`StoreMapping` documents each method in full.
"""

from everwrite.bindings.mapping cimport StoreMapping


cdef class ReadHandle:
    """Forwards the reads of a mapping to `store`."""

    cdef readonly StoreMapping _store

    def __cinit__(self, *args, **kwargs):
        if not (args and isinstance(args[0], StoreMapping)):
            raise TypeError("a store is opened by everwrite.open, and a snapshot is taken by Database.snapshot")
        self._store = args[0]

    def __init__(self, store):
        pass

    def __getitem__(self, key):
        return self._store.lookup(key, None, True)

    def get(self, key, default=None, /):
        """The value of a register or counter, or `default` if the key does not exist. Raises WrongTypeError."""
        return self._store.lookup(key, default, False)

    def __contains__(self, key):
        return key in self._store

    def __iter__(self):
        return iter(self._store)

    def __len__(self):
        return len(self._store)

    def __bool__(self):
        return bool(self._store)

    def get_many(self, keys, /):
        """The values of `keys` as a list, with None for each absent key."""
        return self._store.get_many(keys)

    def ttl(self, key, /):
        """Seconds until a key of any type expires, or None without a TTL. Raises KeyError."""
        return self._store.ttl(key)

    def scan(self, prefix=b"", start=None, stop=None, *, reverse=False, keys=True, values=True, limit=None):
        """Iterate in byte order over the registers and counters that have `prefix` and lie in [`start`, `stop`)."""
        return self._store.scan(prefix, start, stop, reverse=reverse, keys=keys, values=values, limit=limit)


cdef class WriteHandle(ReadHandle):
    """Forwards the writes too."""

    def __setitem__(self, key, value):
        self._store.write(key, value, 0)

    def __delitem__(self, key):
        if not self._store.erase(key):
            raise KeyError(key)

    def put(self, key, value, *, ttl=None):
        """Write a value that expires after `ttl`: seconds, a timedelta, text such as "5m", or None for never."""
        self._store.write(key, value, 0 if ttl is None else self._store.deadline_after(ttl))

    def delete(self, key, /):
        """Delete a key of any type. Returns whether it existed."""
        return self._store.erase(key)

    def pop(self, key, /, *default):
        """Delete a register or counter, and return its value. Without the key: `default`, else KeyError."""
        return self._store.pop(key, *default)

    def setdefault(self, key, default, /):
        """The value of a register or counter. If the key does not exist, `default` is written first."""
        return self._store.setdefault(key, default)

    def put_many(self, pairs, /):
        """Write a mapping or an iterable of (key, value): faster than single writes, and not atomic."""
        self._store.put_many(pairs)

    def delete_many(self, keys, /):
        """Delete keys of any type, not atomically. Returns how many existed."""
        return self._store.delete_many(keys)

    def expire(self, key, ttl, /):
        """Set the TTL of a key of any type. Returns whether the key exists."""
        return self._store.expire(key, ttl)

    def persist(self, key, /):
        """Remove a key's TTL. Returns whether it had one."""
        return self._store.persist(key)
