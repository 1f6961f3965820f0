"""The real clients of commands; see callers.pxd."""

cimport cython
from libc.stdint cimport uint64_t
from libc.string cimport strlen

from everwrite.server.requests.connections.client cimport Client
from everwrite.server.requests.connections.connection cimport Connection, Slot, input_waiting, is_deferred
from everwrite.server.requests.connections.connections cimport Connections
from everwrite.server.requests.routing.batches cimport Batch, batch_find
from everwrite.server.requests.routing.forward_queue cimport ForwardQueue
from everwrite.util.arguments cimport bytes_slice, slice_bytes
from everwrite.util.coding cimport (
    Buffer, Reader, Slice, buffer_free, buffer_init, buffer_slice, get_slice, get_u8, get_varint, put_bytes, put_slice,
    put_u8, put_varint, reader_left, reader_of, slice_of,
)

__all__ = ["CallerRuns", "Callers", "sole_caller"]

cdef enum:
    CALLER_PART_BYTES_MAX = 128     # of a name or a user

cdef uint64_t WHOLE_BATCH = <uint64_t>1 << 40


cdef int put_caller_note(Buffer* out, const Connection* c, size_t tail) noexcept nogil:
    cdef int failed = put_varint(out, c.batch.token)
    if c.batch.token:
        return failed | put_u8(out, c.batch.loops) | put_varint(out, tail)
    failed |= put_varint(out, c.id) | put_slice(out, _peer_of(c))
    return failed | put_slice(out, buffer_slice(&c.session.user))


cdef inline Slice _peer_of(const Connection* c) noexcept nogil:
    return slice_of(c.socket.peer, strlen(c.socket.peer))


cdef int _put_own_caller(Buffer* out, Connections connections, uint64_t id, Slice address, Slice user) except -1:
    cdef Client client = connections.clients_by_id.get(id)
    cdef int failed = put_u8(out, c' ') | put_bytes(out, address.data, address.size) | put_u8(out, c' ')
    cdef bytes name
    if client is not None and client.name:
        name = client.name[:CALLER_PART_BYTES_MAX].encode()
        failed |= put_bytes(out, bytes_slice(name).data, len(name))
    if failed | put_u8(out, c' ') | put_bytes(out, user.data, min(user.size, <size_t>CALLER_PART_BYTES_MAX)):
        raise MemoryError("out of memory")
    return 0


@cython.final
cdef class CallerRuns:
    """The callers of a batch. Lookups in the order of its commands read each run once."""

    def __cinit__(self, bytes runs not None):
        self.runs = runs

    def at(self, uint64_t tail=0):
        """The caller of the command at a tail. Empty if the runs are malformed, or do not tell."""
        return slice_bytes(self.find(tail))

    cdef Slice find(self, uint64_t tail) noexcept:
        cdef Reader ahead
        cdef Slice caller
        cdef uint64_t start
        cdef bint first = not 0 < tail <= self.found_start
        if first:
            self.reader, self.found, self.found_start = reader_of(bytes_slice(self.runs)), slice_of(NULL, 0), 0
        ahead = self.reader
        while reader_left(&ahead):
            start = get_varint(&ahead)
            caller = get_slice(&ahead)
            if ahead.failed or (tail == 0 and not first):
                return slice_of(NULL, 0)
            if start < tail and not first:
                break
            self.reader, self.found, self.found_start, first = ahead, caller, start, False
        return self.found

    cdef size_t tail_of(self, const Slot* slot) noexcept:
        """The tail of a command that the batch's virtual connection has forwarded."""
        while self.slot != NULL and self.slot != slot:
            self.slot_tail -= self.slot.size
            self.slot = self.slot.next
        if self.slot == NULL:
            self.slot, self.slot_tail = slot, input_waiting(slot.connection).size + slot.connection.batch.behind
            while slot != NULL:
                self.slot_tail += slot.size
                slot = slot.next
        return self.slot_tail


def sole_caller(bytes caller not None, bytes node=b""):
    """The runs of a batch that is all of one caller, who gets this `node` unless it has one."""
    cdef Buffer runs
    if not caller:
        return b""
    caller = node + caller if caller.startswith(b" ") else caller
    buffer_init(&runs)
    try:
        if put_varint(&runs, WHOLE_BATCH) | put_slice(&runs, bytes_slice(caller)):
            raise MemoryError("out of memory")
        return slice_bytes(buffer_slice(&runs))
    finally:
        buffer_free(&runs)


@cython.final
cdef class Callers:
    """Names each command's client. `served` has, by token, the runs of each batch of another node or of Python."""

    def __cinit__(self, Connections connections not None, ForwardQueue queue not None):
        self.connections, self.queue, self.served = connections, queue, {}

    cpdef bytes of_batch(self, uint64_t number, bytes node):
        """The runs of a batch that this node is sending. `node` is its name, for its own clients."""
        cdef const Batch* batch = batch_find(self.queue.batches, number)
        cdef const Slot* slot
        cdef const Slot* previous = NULL
        cdef const Connection* c
        cdef Buffer runs, text
        cdef Slice caller
        cdef size_t i, tail = 0
        cdef int failed = 0
        cdef dict known = {}
        if batch == NULL:
            return b""
        buffer_init(&runs)
        buffer_init(&text)
        try:
            for i in range(batch.count):
                slot = batch.slots[i]
                if slot == NULL:
                    continue
                c = slot.connection
                if c != NULL and c.batch.token:
                    # A relayed batch has several clients.
                    tail = self._runs_of(c.batch.token, c.batch.loops, known).tail_of(slot)
                elif previous != NULL and previous.connection == c:
                    continue
                previous, text.size = slot, 0
                if put_bytes(&text, bytes_slice(node).data, len(node)):
                    return b""
                if c != NULL:
                    self._put_caller(&text, c, tail, known)
                caller = slice_of(text.data, text.size)
                if text.size == <size_t>len(node) or text.data[len(node)] != c' ':
                    caller = slice_of(text.data + len(node), text.size - len(node))
                failed |= put_varint(&runs, batch.text.size - slot.start) | put_slice(&runs, caller)
            return b"" if failed else slice_bytes(buffer_slice(&runs))
        finally:
            buffer_free(&runs)
            buffer_free(&text)

    def of_client(self, Client client not None):
        """The caller of the command that a connection is running, or that Python is answering."""
        return self._current(client.connection)

    def of_id(self, uint64_t client_id):
        """As `of_client`, by a connection's id. It searches all connections."""
        cdef const Connection* c = self.connections.first
        while c != NULL and c.id != client_id:
            c = c.lists.next
        return self._current(c)

    cdef bytes _current(self, const Connection* c):
        cdef Buffer text
        cdef size_t tail = 0
        if c == NULL:
            return b""
        if is_deferred(c):
            tail = input_waiting(c).size + c.batch.behind + 1
        elif c.parser.count:
            tail = tail_at(c, c.parser.args[0].data)
        buffer_init(&text)
        try:
            self._put_caller(&text, c, tail, {})
            return slice_bytes(buffer_slice(&text))
        finally:
            buffer_free(&text)

    cdef tuple take_note(self, Reader* reader, dict known):
        cdef uint64_t token = get_varint(reader), id
        cdef Buffer text
        cdef Slice address, user
        if token:
            runs = self._runs_of(token, get_u8(reader), known)
            return runs, get_varint(reader)
        id = get_varint(reader)
        address = get_slice(reader)
        user = get_slice(reader)
        if id not in known:
            buffer_init(&text)
            try:
                _put_own_caller(&text, self.connections, id, address, user)
                known[id] = CallerRuns(sole_caller(slice_bytes(buffer_slice(&text)))), 0
            finally:
                buffer_free(&text)
        return known[id]

    cdef CallerRuns _runs_of(self, uint64_t token, bint loops, dict known):
        if (runs := known.get((token, loops))) is None:
            known[token, loops] = runs = CallerRuns(self.of_batch(token, b"") if loops else self.served.get(token, b""))
        return runs

    cdef int _put_caller(self, Buffer* out, const Connection* c, size_t tail, dict known) except -1:
        cdef Slice caller
        if c.batch.token == 0:
            return _put_own_caller(out, self.connections, c.id, _peer_of(c), buffer_slice(&c.session.user))
        caller = self._runs_of(c.batch.token, c.batch.loops, known).find(tail)
        if put_bytes(out, caller.data, caller.size):
            raise MemoryError("out of memory")
        return 0
