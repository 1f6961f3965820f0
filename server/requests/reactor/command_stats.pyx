"""Per-command statistics; see command_stats.pxd."""

cimport cython
from libc.stdint cimport INT64_MAX, int64_t, uint8_t
from libc.stdlib cimport calloc, free
from libc.string cimport memcmp, memcpy, memset

from everwrite.crdt.databases cimport database_number
from everwrite.server.commands.resp.dispatch cimport COMMANDS_MAX, Command, arity_fits
from everwrite.server.requests.connections.connection cimport PENDING_HANDED, Connection, is_open, monotonic_ns, unix_ns
from everwrite.server.requests.connections.connections cimport Connections
from everwrite.server.requests.connections.context cimport carries_contexts
from everwrite.server.requests.reactor.callers cimport Callers, put_caller_note, tail_at
from everwrite.server.requests.routing.forward_queue cimport ForwardQueue
from everwrite.util.arguments cimport bytes_slice, slice_bytes
from everwrite.util.coding cimport (
    Buffer, Reader, Slice, buffer_free, buffer_init, buffer_slice, get_slice, get_u8, get_u64, put_slice, put_u8,
    put_u64, reader_left, reader_of, slice_of,
)

import logging

from everwrite.server.commands.handlers.command_table import TABLE

cdef enum:
    KEY_CALLERS_MAX = 8192
    KEY_CALLER_BYTES_MAX = 256

cdef dict _INDEXES = {row.name: index for index, row in enumerate(TABLE)}


@cython.final
cdef class CommandStats:
    """Statistics of the commands that this node executes.

    The `watchers` are called within the tick with (text, has_contexts, database, runs, tail, unix_ns, nanoseconds) of
    each command that took `slow_ns` or longer. While `monitored`, they also get all received commands, several at a
    time, with negative `nanoseconds`. `runs` and `tail` give the caller of the first; see callers.pxd. `monitors` is
    for the clients that watch.
    """

    def __cinit__(self, Connections connections not None, ForwardQueue queue not None):
        self.connections = connections
        self.callers, self.key_callers = Callers(connections, queue), []
        self.monitors, self.watchers = set(), []
        self.slow_ns = INT64_MAX
        self.tallies = <Tally*>calloc(COMMANDS_MAX, sizeof(Tally))
        if self.tallies == NULL:
            raise MemoryError("out of memory")

    def __dealloc__(self):
        free(self.tallies)
        buffer_free(&self.reports)

    cdef void note(self, Connection* c, const Command* command, size_t start, Slice text, bint ran) noexcept nogil:
        cdef int64_t now = monotonic_ns(), nanoseconds = now - self.since_ns
        cdef bint failed = start < c.output.size and c.output.data[start] == c'-'
        self.since_ns = now
        if not is_open(c):
            return
        if self.connections.key_samples.drawn.size:
            if ran:
                self.report(c, buffer_slice(&self.connections.key_samples.drawn), text.data, REPORT_DRAWN)
            self.connections.key_samples.drawn.size = 0
        if failed:
            _count_error(self, slice_of(c.output.data + start, c.output.size - start))
        if command == NULL:
            return
        if failed and not (ran and arity_fits(command, c.parser.count)):
            self.tallies[command.index].rejected += 1
        elif ran and c.pending.state != PENDING_HANDED:
            _count_call(&self.tallies[command.index], nanoseconds, failed)
            if nanoseconds >= self.slow_ns:
                self.report(c, text, text.data, nanoseconds)

    cdef void report(self, Connection* c, Slice text, const uint8_t* at, int64_t nanoseconds) noexcept nogil:
        cdef size_t mark = self.reports.size
        cdef int failed = put_slice(&self.reports, text) | put_u8(&self.reports, carries_contexts(c) != 0)
        failed |= put_u8(&self.reports, database_number(c.session.database))
        failed |= put_caller_note(&self.reports, c, tail_at(c, at))
        failed |= put_u64(&self.reports, unix_ns())
        failed |= put_u64(&self.reports, nanoseconds)
        if failed:
            self.reports.size = mark

    cdef int deliver(self) except -1:
        cdef Buffer reports = self.reports
        cdef Reader reader = reader_of(buffer_slice(&reports))
        cdef dict known = {}
        buffer_init(&self.reports)
        try:
            while reader_left(&reader):
                text = slice_bytes(get_slice(&reader))
                has_contexts = bool(get_u8(&reader))
                database = get_u8(&reader)
                runs, tail = self.callers.take_note(&reader, known)
                at_ns = get_u64(&reader)
                nanoseconds = <int64_t>get_u64(&reader)
                if nanoseconds != REPORT_DRAWN:
                    for watcher in self.watchers:
                        watcher(text, has_contexts, database, runs, tail, at_ns, nanoseconds)
                elif len(self.key_callers) < KEY_CALLERS_MAX:
                    _note_key_callers(self.key_callers, text, runs.at(tail))
        except Exception:
            logging.getLogger("everwrite.frontend").exception("a command could not be reported")
        finally:
            buffer_free(&reports)
        return 0

    def take_key_callers(self):
        """The beginning of each key that has entered the sample for hot keys since the last call, with its caller."""
        taken, self.key_callers = self.key_callers, []
        return taken

    def note_control(self, str name not None, int64_t nanoseconds, bytes reply not None):
        """Count a command that Python has answered, by the name of its row. `reply` is empty if it comes later."""
        failed = reply.startswith(b"-")
        if failed:
            _count_error(self, bytes_slice(reply))
        _count_call(&self.tallies[<int>_INDEXES[name]], nanoseconds, failed)

    def commands(self):
        """By name of each used command: (calls by duration, nanoseconds, rejected calls, failed calls).

        Entry n of the first counts the calls of up to 2**n microseconds that no earlier entry counts.
        """
        cdef Tally* tally
        found = {}
        for name, index in _INDEXES.items():
            tally = &self.tallies[<int>index]
            if tally.nanoseconds or tally.rejected or tally.durations[0]:
                found[name] = list(tally.durations), tally.nanoseconds, tally.rejected, tally.failed
        return found

    def errors_by_code(self):
        """The number of error replies by their first word, for the first 128 distinct words."""
        return {self.errors[i].code.decode("ascii"): self.errors[i].count for i in range(self.error_codes)}

    def reset(self):
        """Set all counts to zero."""
        memset(self.tallies, 0, COMMANDS_MAX * sizeof(Tally))
        self.error_codes = self.error_replies = 0


cdef int _note_key_callers(list pairs, bytes keys, bytes caller) except -1:
    cdef Reader reader = reader_of(bytes_slice(keys))
    cdef Slice key
    while reader_left(&reader):
        key = get_slice(&reader)
        if reader.failed:
            break
        pairs.append((slice_bytes(slice_of(key.data, min(key.size, <size_t>KEY_CALLER_BYTES_MAX))), caller))
    return 0


cdef inline void _count_call(Tally* tally, int64_t nanoseconds, bint failed) noexcept nogil:
    cdef int bucket = 0
    while bucket < DURATION_BUCKETS - 1 and nanoseconds > (<int64_t>1000) << bucket:
        bucket += 1
    tally.durations[bucket] += 1
    tally.nanoseconds += nanoseconds
    tally.failed += failed


cdef void _count_error(CommandStats self, Slice reply) noexcept nogil:
    cdef Slice code = slice_of(reply.data + 1, 0)
    cdef ErrorTally* tally
    cdef size_t i
    self.error_replies += 1
    # Scripts choose their own texts, and a code is printed in INFO.
    while code.size + 1 < reply.size and (c'A' <= code.data[code.size] <= c'Z' or code.data[code.size] == c'_'):
        code.size += 1
    if not 0 < code.size <= ERROR_CODE_BYTES_MAX or code.size + 1 == reply.size or code.data[code.size] > c' ':
        code = slice_of(b"ERR", 3)
    for i in range(self.error_codes):
        tally = &self.errors[i]
        if tally.code[code.size] == 0 and memcmp(tally.code, code.data, code.size) == 0:
            tally.count += 1
            return
    if self.error_codes < ERROR_CODES_MAX:
        tally = &self.errors[self.error_codes]
        memset(tally, 0, sizeof(ErrorTally))
        memcpy(tally.code, code.data, code.size)
        tally.count = 1
        self.error_codes += 1
