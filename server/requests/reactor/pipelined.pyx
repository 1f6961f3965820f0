"""Reads ahead in a client's input; see pipelined.pxd."""

cimport cython
from libc.string cimport memset

from everwrite.server.commands.resp.dispatch cimport Command, command_of
from everwrite.server.commands.resp.resp cimport (
    Parsed, ReplyScan, parser_free, parser_init, parser_next, parser_restart, reply_scan,
)
from everwrite.server.requests.connections.client cimport Client
from everwrite.server.requests.connections.connection cimport (
    Connection, has_sequel, input_drop, input_waiting, is_dead, is_deferred, is_open,
)
from everwrite.server.requests.connections.databases cimport key_database
from everwrite.server.requests.reactor.admission cimport Admission
from everwrite.server.requests.reactor.executor cimport Executor
from everwrite.util.arguments cimport bytes_slice, slice_bytes
from everwrite.util.coding cimport Slice, slice_of

__all__ = ["Pipelined", "split_replies"]


@cython.final
cdef class Pipelined:
    """The input of clients that are owed a reply."""

    def __cinit__(self, Executor executor not None):
        self.executor = executor
        parser_init(&self.parser)

    def __dealloc__(self):
        parser_free(&self.parser)

    def peek(self, Client client not None, Py_ssize_t count_max, size_t bytes_max):
        """The client's next commands, as long as they are allowed, do not block, and have only keys of other homes.

        Returns a list of (words with stored keys, offset of the command's end). The input stays as it is.
        """
        cdef Connection* c = client.connection
        cdef size_t at = 0, consumed = 0, i
        cdef Slice waiting
        cdef list found = []
        if c == NULL or not is_open(c) or not is_deferred(c):
            return found
        if c.batch.token and (c.batch.flags or c.batch.expires_ns or not c.batch.roams):
            return found    # not a client of this node
        if c.pending.awaits or c.pending.readmitted or has_sequel(c):
            return found
        if c.session.causal or c.session.across or c.session.tracking or c.session.subscribed:
            return found
        if not self.executor.admission.may_read_ahead(c):
            return found
        waiting = input_waiting(c)
        waiting.size = min(waiting.size, bytes_max)
        try:
            while at < waiting.size and len(found) < count_max:
                if parser_next(&self.parser, waiting.data + at, waiting.size - at, &consumed) != Parsed.PARSE_COMMAND:
                    break
                if not self._may_join(c):
                    break
                at += consumed
                words = []
                for i in range(self.parser.count):
                    words.append(slice_bytes(self.parser.args[i]))
                found.append((words, at))
        finally:
            parser_restart(&self.parser)
        return found

    cdef bint _may_join(self, Connection* c) noexcept:
        cdef Admission admission = self.executor.admission
        cdef const Command* command = command_of(self.parser.args, self.parser.count)
        if admission.transactions.concerns(c, command) or not admission.authorizes(c, command, &self.parser):
            return False
        return admission.admits_following(c, &self.parser, key_database(c), &command, True)

    def consume(self, Client client not None, size_t count, size_t end):
        """Remove `count` commands that `peek` has returned, up to the offset `end`. The owed reply includes theirs."""
        cdef Connection* c = client.connection
        if c == NULL or is_dead(c):
            return
        if end > input_waiting(c).size:
            # The input was discarded, so the replies no longer match it.
            self.executor.connections.drop(c)
            return
        self.executor.stats.show(c, slice_of(input_waiting(c).data, end))
        self.executor.stats.add(c, count)
        input_drop(c, end)


def split_replies(bytes replies not None):
    """The complete replies at the start of `replies`, each encoded as it came."""
    cdef Slice text = bytes_slice(replies)
    cdef size_t at = 0
    cdef ReplyScan scan
    found = []
    while at < text.size:
        memset(&scan, 0, sizeof(scan))
        if reply_scan(&scan, text.data + at, text.size - at) != Parsed.PARSE_COMMAND:
            break
        found.append(replies[at : at + scan.at])
        at += scan.at
    return found
