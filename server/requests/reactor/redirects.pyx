"""MOVED for Redis Cluster clients; see redirects.pxd."""

cimport cython
from libc.stdio cimport snprintf

from everwrite.crdt.placement cimport CLUSTER_SLOT_BITS, cluster_slot
from everwrite.server.commands.resp.dispatch cimport FAMILY_READ, Command, KeyWalk, arity_fits, keys_begin, keys_next
from everwrite.server.requests.connections.connection cimport Connection
from everwrite.server.requests.routing.leaders cimport NO_MEMBER
from everwrite.server.requests.routing.levels cimport Levels
from everwrite.server.requests.routing.quorums cimport LEVEL_ONE
from everwrite.server.requests.routing.routes cimport Routes

__all__ = ["Redirects"]


@cython.final
cdef class Redirects:
    """The addresses to which a node sends cluster clients. It redirects nothing until `assign` has given some."""

    def __cinit__(self, Routes routes not None, Levels levels not None):
        self.routes = routes
        self.levels = levels

    def assign(self, addresses, bint stranded=False):
        """Set `HOST:PORT` of each partition's leader, or "" to redirect none of its commands.

        With `stranded`, the address of a partition without a leader is used too, for commands above ONE.
        Raises ValueError for an address that is too long, or more than 255 different ones.
        """
        targets = [address.encode() for address in sorted(set(addresses) - {""})]
        if any([len(target) >= REDIRECT_ADDRESS_BYTES for target in targets]):
            raise ValueError(f"an address has fewer than {REDIRECT_ADDRESS_BYTES} bytes")
        numbers = {target.decode(): number for number, target in enumerate(targets, 1)}
        self.numbered = bytes([numbers.get(address, 0) for address in addresses])
        self.memory = b"".join([target.ljust(sizeof(RedirectTarget), b"\0") for target in targets])
        self.targets = <const RedirectTarget*><const char*>self.memory
        self.numbers = self.numbered
        self.partitions = len(self.numbered)
        self.stranded = stranded

    cdef bint refuses(self, const Connection* c, const Command* command) noexcept nogil:
        if not c.socket.sentinel:
            return self._moves(c, command)
        if command == NULL or command.on_sentinel:
            return False
        snprintf(self.error, MOVED_BYTES, b"ERR unknown command '%s' on the sentinel port; use the Redis port",
                 command.text)
        return True

    cdef bint _moves(self, const Connection* c, const Command* command) noexcept nogil:
        cdef KeyWalk walk
        cdef int slot, partition, member, bits = self.routes.quorums.ring_bits
        # A database and a session belong to the connection, so another node would not have them.
        if command == NULL or not command.keyed or c.session.database or c.session.causal:
            return False
        if self.partitions != 1 << bits or not arity_fits(command, c.parser.count):
            return False
        walk = keys_begin(command, c.parser.args, c.parser.count)
        if not keys_next(&walk) or walk.key.size == 0:
            return False
        slot = cluster_slot(walk.key)
        partition = slot >> (CLUSTER_SLOT_BITS - bits)
        member = self.routes.leaders.members[partition]
        if self.numbers[partition] == 0:
            return False
        if member == NO_MEMBER:
            if not self.stranded or self.levels.level_of(c, command, &c.parser) == LEVEL_ONE:
                return False
        elif not (self.routes.reachable & ~self.routes.leaders.relays) >> member & 1:
            return False
        elif c.session.reads_replicas and command.family == FAMILY_READ and self.routes.quorums.coordinates(partition):
            return False
        while True:
            # A pin can place a key apart from its slot.
            if cluster_slot(walk.key) != slot or self.routes.quorums.ring_partition(walk.key) != partition:
                return False
            if not keys_next(&walk):
                break
        snprintf(self.error, MOVED_BYTES, b"MOVED %d %s", slot, self.targets[self.numbers[partition] - 1].address)
        return True
