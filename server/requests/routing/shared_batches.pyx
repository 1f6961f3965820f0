"""Batches of several clients, split when they wait; see shared_batches.pxd."""

cimport cython
from libc.stdint cimport int64_t, uint8_t, uint64_t
from libc.string cimport memset

from everwrite.server.commands.resp.resp cimport Parsed, ReplyScan, reply_scan
from everwrite.server.requests.connections.connection cimport (
    BATCH_ACCEPTED, BATCH_NOT_SERVED, BATCH_REPLIES_FULL, BATCH_WOULD_DEFER, FLAG_BOUNDED, FLAG_CONGESTED, PENDING_NONE,
    Connection, ServedBatch, input_waiting, is_dead, is_open, monotonic_ns, must_wait,
)
from everwrite.server.requests.connections.counts cimport count_commands
from everwrite.server.requests.connections.virtual_connections cimport cut_batch, mark_split, open_virtual
from everwrite.server.requests.routing.batches cimport Batch
from everwrite.server.requests.routing.held_replies cimport HeldReplies
from everwrite.util.arguments cimport bytes_slice, slice_bytes
from everwrite.util.coding cimport (
    Buffer, Slice, buffer_free, buffer_init, buffer_slice, load_u32, put_bytes, put_u8, put_u32, slice_of,
)

cdef enum:
    # Longer than a usual commit or disk read, which the clients of a batch are better off sharing.
    SPLIT_NS = 5_000_000
    CLIENT_BYTES = 8


cdef bytes list_clients(const Batch* batch):
    cdef Buffer ends
    cdef size_t i
    cdef int failed = 0
    buffer_init(&ends)
    for i in range(1, batch.count):
        if batch.slots[i].connection != batch.slots[i - 1].connection:
            failed |= put_u32(&ends, i) | put_u32(&ends, batch.slots[i].start)
    if ends.size:
        failed |= put_u32(&ends, batch.count) | put_u32(&ends, batch.text.size)
    try:
        return b"" if failed else slice_bytes(buffer_slice(&ends))
    finally:
        buffer_free(&ends)


cdef inline Position _client_end(Slice clients, size_t number) noexcept nogil:
    cdef const uint8_t* at = clients.data + number * CLIENT_BYTES
    return Position(load_u32(at), load_u32(at + 4))


cdef bint _lists_clients(Slice clients, size_t size) noexcept nogil:
    """Whether `clients` is a well-formed list for a batch of `size` bytes."""
    cdef Position before = Position(0, 0), end
    cdef size_t number
    for number in range(clients.size // CLIENT_BYTES):
        end = _client_end(clients, number)
        if end.index <= before.index or end.offset <= before.offset:
            return False
        before = end
    return before.offset == size and 0 < before.index <= size


cdef Position _end_of_client(SharedBatch batch, size_t index) noexcept:
    """Where the commands of the client end that has sent the command `index`."""
    cdef Slice clients = bytes_slice(batch.clients)
    cdef size_t low = 0, high = clients.size // CLIENT_BYTES - 1, middle
    while low < high:
        middle = (low + high) // 2
        if _client_end(clients, middle).index <= index:
            low = middle + 1
        else:
            high = middle
    return _client_end(clients, low)


cdef inline bint _refuses_command(const Connection* c) noexcept:
    """Whether a connection has returned its batch for a reason that concerns only the first returned command."""
    return c.batch.refusal == BATCH_NOT_SERVED or c.batch.refusal == BATCH_WOULD_DEFER


cdef int _put_mark(SharedBatch batch, size_t index, int refusal) except -1:
    if put_u8(&batch.answer, MARK) | put_u32(&batch.answer, index) | put_u8(&batch.answer, refusal):
        raise MemoryError("out of memory for the replies to a batch")
    batch.cursor = index
    return 0


cdef int _seek_answer(SharedBatch batch, size_t index) except -1:
    return 0 if index == batch.cursor else _put_mark(batch, index, BATCH_ACCEPTED)


cdef int _return_rest(BatchPart part, size_t index, int refusal) except -1:
    """Return a part's commands from `index` on to their sender."""
    if index < part.end:
        _seek_answer(part.batch, index)
        _put_mark(part.batch, part.end, refusal)
        part.end = index
    return 0


cdef Py_ssize_t _put_replies(BatchPart part, Slice replies, HeldReplies held, size_t* held_until) except -1:
    """Add a part's replies to the answer, and return the index behind them.

    With `held` they are still in the connection's output, and a client's replies stop at the first one that is held.
    `held_until` becomes the index behind the last such client.
    """
    cdef SharedBatch batch = part.batch
    cdef size_t index = part.first, at = 0, span = 0
    cdef bint live = held is not None and monotonic_ns() < held.leaders.until_ns
    cdef ReplyScan scan
    while index < part.end:
        memset(&scan, 0, sizeof(scan))
        if reply_scan(&scan, replies.data + at, replies.size - at) != Parsed.PARSE_COMMAND:
            break
        if held is not None and held.holds_before(part.connection, at + scan.at, live, &span):
            held_until[0] = _end_of_client(batch, index).index
        if index >= held_until[0] and not batch.answered[index]:
            _seek_answer(batch, index)
            if put_bytes(&batch.answer, replies.data + at, scan.at) < 0:
                raise MemoryError("out of memory for the replies to a batch")
            batch.answered[index], batch.cursor = 1, index + 1
        index += 1
        at += scan.at
    return index


@cython.final
cdef class SharedBatch:
    """A batch of several clients that this node runs."""

    def __cinit__(self):
        buffer_init(&self.answer)

    def __dealloc__(self):
        buffer_free(&self.answer)


@cython.final
cdef class BatchPart:
    """The commands of a `SharedBatch` that one virtual connection runs."""


cdef BatchPart _new_part(SharedBatch batch, Connection* c, size_t first, size_t end):
    cdef BatchPart part = BatchPart.__new__(BatchPart)
    part.batch, part.connection, part.first, part.end = batch, c, first, end
    batch.running += 1
    return part


@cython.final
cdef class SharedBatches:
    """The running batches that have several clients."""

    def __cinit__(self, HeldReplies replies not None):
        self.replies = replies
        self.connections = replies.connections
        self.parts, self.unsent = {}, {}

    cdef int add(self, Connection* c, bytes text, bytes clients) except -1:
        cdef SharedBatch batch
        cdef BatchPart part
        if not _lists_clients(bytes_slice(clients), len(text)):
            return 0
        batch = SharedBatch.__new__(SharedBatch)
        batch.token, batch.loops, batch.opened_ns = c.batch.token, c.batch.loops, monotonic_ns()
        batch.text, batch.clients = text, clients
        self.parts[c.id] = part = _new_part(batch, c, 0, _end_of_client(batch, len(text)).index)
        part.shared = True
        # A relay sends a connection's commands on as those of one client, which the leader could not split.
        return self._split(part, True) if c.batch.roams else 0

    cdef int split_waiting(self, int64_t now) except -1:
        cdef BatchPart part
        for part in list(self.parts.values()):
            if part.shared and now - part.batch.opened_ns >= SPLIT_NS:
                if must_wait(part.connection) and not is_dead(part.connection):
                    self._split(part, False)
        return 0

    cdef int _split(self, BatchPart part, bint relayed) except -1:
        cdef SharedBatch batch = part.batch
        cdef Connection* c = part.connection
        cdef size_t index, held_until = 0, input_end = len(batch.text) - c.batch.behind
        cdef Position cut
        self._note_news(part)
        index = _put_replies(part, buffer_slice(&c.output), self.replies, &held_until)
        if index == part.end:
            return 0
        if not is_open(c):
            self._pass_refused(part, index)
            if c.batch.refusal:
                # The client of a held reply gets its returned commands behind that.
                refusal = BATCH_REPLIES_FULL if index < held_until else c.batch.refusal
                _return_rest(part, max(index, held_until), refusal)
            return 0
        cut = Position(index, input_end - input_waiting(c).size)
        if relayed or c.pending.state != PENDING_NONE or index < held_until:
            cut = _end_of_client(batch, index)  # the client of the next command has to wait, and stays
        if 0 < input_end - cut.offset <= input_waiting(c).size:
            self._detach(part, cut)
            cut_batch(c, input_end - cut.offset)
            self.connections.account(c)
        return 0

    cdef int _pass_refused(self, BatchPart part, size_t index) except -1:
        """Let the other clients go on if the command `index` was refused."""
        # Commands that were taken back after they had run must not be recorded again.
        if _refuses_command(part.connection) and part.connection.counts.commands <= index < part.end:
            self._detach(part, _end_of_client(part.batch, index))
        return 0

    cdef int _detach(self, BatchPart part, Position start) except -1:
        """Move a part's commands from `start` on to new virtual connections, one for each client."""
        cdef SharedBatch batch = part.batch
        cdef const Connection* c = part.connection
        cdef Connection* opened
        cdef Slice text = bytes_slice(batch.text)
        cdef size_t first = start.index
        cdef Position end
        cdef ServedBatch served = c.batch
        served.token, served.refusal, served.split = batch.token, BATCH_ACCEPTED, False
        if served.flags & FLAG_BOUNDED:
            served.flags |= FLAG_CONGESTED      # the parts must not each add a whole batch's replies to the link
        while start.index < part.end:
            end = _end_of_client(batch, start.index)
            served.behind, opened = text.size - end.offset, NULL
            if start.offset < end.offset:
                opened = open_virtual(
                    self.connections, &served, c.session.level, c.session.protocol, c.session.bypass,
                    slice_of(text.data + start.offset, end.offset - start.offset),
                )
            if opened == NULL:
                _return_rest(part, start.index, BATCH_REPLIES_FULL)
                break
            count_commands(opened, start.index)
            self.parts[opened.id] = _new_part(batch, opened, start.index, end.index)
            start = end
        part.end = min(part.end, first)
        return 0

    cdef bint take(self, uint64_t connection_id, bytes replies, bint more, int refusal) except -1:
        cdef BatchPart part = self.parts.get(connection_id) if more else self.parts.pop(connection_id, None)
        cdef size_t held_until = 0
        if part is None or (part.batch.answered is None and not (more or _refuses_command(part.connection))):
            return False
        self._note_news(part)
        part.first = _put_replies(part, bytes_slice(replies), None, &held_until)
        if not more:
            part.batch.running -= 1
            if refusal:
                self._pass_refused(part, part.first)
                _return_rest(part, part.first, refusal)
        return True

    cdef int _note_news(self, BatchPart part) except -1:
        """The part is about to add to its batch's answer, which has marks from now on."""
        if part.batch.answered is None:
            part.batch.answered = bytearray(part.end)
            mark_split(part.connection)
        self.unsent[part.batch] = None
        return 0

    cdef tuple next_answer(self):
        cdef SharedBatch batch
        while self.unsent:
            batch = self.unsent.popitem()[0]
            if batch.answer.size or not batch.running:
                replies = slice_bytes(buffer_slice(&batch.answer))
                buffer_free(&batch.answer)
                return batch.loops, batch.token, replies, batch.running > 0
        return None
