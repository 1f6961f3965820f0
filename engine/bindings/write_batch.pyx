"""Batches: see write_batch.pxd."""

cimport cython

from collections.abc import Buffer as BytesLike
from functools import wraps
from numbers import Number

from everwrite.bindings.access cimport to_bytes
from everwrite.bindings.groups cimport run_batch
from everwrite.bindings.mapping cimport StoreMapping


@cython.auto_pickle(True)
cdef class WriteBatch:
    """Operations that take effect together or not at all. Made by `Database.batch`; a context manager.

    Inside of the `with` block operations are only recorded: they return None, and reads of the store go on
    showing what it holds. At its end they run in order, with nobody reading in between, and go to the log, to
    the device and to other stores as one. An exception in the block discards them; an operation that fails
    at the end (WrongTypeError, KeyError of `del`, TooLargeError ...) takes back those before it, and raises.

    >>> import tempfile, everwrite
    >>> with everwrite.open(tempfile.mkdtemp()) as db:
    ...     with db.batch() as batch:
    ...         batch[b"name"] = b"Ada"
    ...         batch.counter(b"members").increment()
    ...         batch.set(b"tags").add(b"blue", b"green")
    ...     sorted(db.items()), sorted(db.set(b"tags"))
    ([(b'members', b'1'), (b'name', b'Ada')], [b'blue', b'green'])

    A batch is for one thread at a time. All its updates together hold at most 144 MiB.
    """

    def __init__(self, StoreMapping store not None):
        self.store = store
        self.keys = []
        self.values = []

    def __enter__(self):
        return self

    def __exit__(self, kind, error, traceback):
        keys, values = self.keys, self.values
        self.over = True
        self.keys = self.values = []
        if kind is None and keys:
            run_batch(self.store, keys, values)

    def __len__(self):
        """How many operations are recorded."""
        return len(self.keys)

    cdef int record(self, object what, object value) except -1:
        if self.over:
            raise ValueError("this batch has ended; make another with batch()")
        self.keys.append(what)
        self.values.append(value)
        return 0

    # ---- the mapping's writing methods ----

    def __setitem__(self, key, value):
        """Write a register."""
        self.record(to_bytes(key), to_bytes(value))

    def __delitem__(self, key):
        """Delete a key of any type; when it doesn't exist by then, the batch fails with KeyError."""
        self.record(self.store.__delitem__, (to_bytes(key),))

    def put(self, key, value, *, ttl=None):
        """Write a register that expires `ttl` seconds after the batch's end (None: never)."""
        if ttl is None:
            self[key] = value
            return
        self.store.deadline_after(ttl)
        self.record(_put, (self.store, to_bytes(key), to_bytes(value), ttl))

    def delete(self, key, /):
        """Delete a key of any type, if it exists by then."""
        self.record(to_bytes(key), None)

    def put_many(self, pairs, /):
        """Write registers: `pairs` is a mapping, or an iterable of (key, value)."""
        for key, value in pairs.items() if hasattr(pairs, "keys") else pairs:
            self[key] = value

    def delete_many(self, keys, /):
        """Delete keys of any type, those that exist by then."""
        for key in keys:
            self.delete(key)

    def expire(self, key, ttl, /):
        """Let a key of any type expire `ttl` seconds after the batch's end, if it exists by then."""
        self.store.deadline_after(ttl)
        self.record(self.store.expire, (to_bytes(key), ttl))

    def persist(self, key, /):
        """Take a key's deadline away, if it has one by then."""
        self.record(self.store.persist, (to_bytes(key),))

    def system_set(self, name, value, /):
        """Write a system register; see `Database.system_set`."""
        self.record(self.store.system_set, (to_bytes(name), to_bytes(value)))

    def _defer(self, function, *arguments):
        """Record a call that writes to the store."""
        self.record(function, arguments)


def recording(accessor):
    """The method of a batch for one of `Views`: it records the `WRITES` of the view that `accessor` returns."""

    @wraps(accessor)
    def method(WriteBatch self, *arguments, **named):
        return Recorder(self, accessor(self.store, *arguments, **named))

    return method


@cython.auto_pickle(True)
cdef class Recorder:
    """Records the writing methods of one key's view in a batch; its other methods aren't there."""

    def __init__(self, WriteBatch batch not None, view):
        self.batch = batch
        self.view = view

    def __getattr__(self, name):
        if name not in type(self.view).WRITES:
            raise AttributeError(
                f"{type(self.view).__name__}.{name} can't be recorded in a batch: it isn't one of its writes, "
                f"{', '.join(type(self.view).WRITES)}"
            )
        return _Recorded(self.batch, getattr(self.view, name))

    def __setitem__(self, name, value):
        """Record `view[name] = value`."""
        self.batch.record(_writer(self.view, "__setitem__"), (_copied(name), _copied(value)))

    def __delitem__(self, name):
        """Record `del view[name]`; when that doesn't exist by then, the batch fails with KeyError."""
        self.batch.record(_writer(self.view, "__delitem__"), (_copied(name),))


cdef object _copied(object argument):
    """The caller may reuse a buffer before the batch ends. NumPy's scalars have buffers too."""
    return to_bytes(argument) if isinstance(argument, BytesLike) and not isinstance(argument, Number) else argument


cdef object _writer(object view, str name):
    if name not in type(view).WRITES:
        raise TypeError(f"{type(view).__name__} has no items that could be written")
    return getattr(view, name)


cdef class _Recorded:
    cdef WriteBatch batch
    cdef object method

    def __init__(self, WriteBatch batch, method):
        self.batch = batch
        self.method = method

    def __call__(self, *arguments, **named):
        self.batch.record(_call, (self.method, tuple([_copied(each) for each in arguments]), named))


def _call(method, arguments, named):
    method(*arguments, **named)


def _put(StoreMapping store, key, value, ttl):
    store.put(key, value, ttl=ttl)
