"""The region's nodes by the numbers that the reactor knows them by, and how far each has acknowledged."""

cimport cython

__all__ = ["Members"]


@cython.final
cdef class Members:
    """The region's nodes: `names` by number, this node first. `local_write(awaited)` is `Transport.local_write`."""

    cdef readonly tuple names
    cdef dict _numbers                  # of the other members, by name
    cdef dict _held                     # by the name of each replica
    cdef dict _by_mask
    cdef object _local_write

    def __init__(self, local_write):
        self._local_write = local_write
        self.names, self._held, self._numbers, self._by_mask = ("",), {"": (1 << 64) - 1}, {}, {}

    def set_names(self, tuple names not None):
        """Number the members anew."""
        self.names, self._by_mask = names, {(<object>1 << len(names)) - 1: None}
        self._numbers = {name: number for number, name in enumerate(names) if number}

    def set_acked(self, region):
        """Take the positions of a `RegionChanged`. A member that it does not name holds nothing."""
        self._held = dict(zip(region.members, region.acked))

    @property
    def acked(self):
        """By number, the timestamp up to which each member durably holds this node's updates."""
        return [self._held.get(name, 0) for name in self.names]

    def acknowledged(self, frontend, ack):
        """Take an `Acknowledged`, and release the replies of `frontend` that waited for it."""
        node = ack.node
        if node in self._held:
            self._held[node] = ack.timestamp
            if (number := self._numbers.get(node)) is not None:
                frontend.cluster.set_acked(number, ack.timestamp)

    def name_of(self, Py_ssize_t member):
        """The name of a member; empty when there is none with this number."""
        return self.names[member] if 0 <= member < len(self.names) else ""

    cpdef names_in(self, mask):
        """The members of a bit mask; None: all."""
        if mask not in self._by_mask:
            self._by_mask[mask] = tuple([name for number, name in enumerate(self.names) if mask >> number & 1])
        return self._by_mask[mask]

    def replicate(self, awaited):
        """Clients have written: send that first to the `awaited` members, for which their replies wait."""
        self._local_write(self.names_in(awaited))
