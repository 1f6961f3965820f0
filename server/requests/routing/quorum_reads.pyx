"""The quorum read before a command; see quorum_reads.pxd."""

cimport cython
from libc.stdint cimport int64_t, uint8_t, uint64_t
from libc.stdio cimport snprintf
from libc.string cimport strlen

from cpython.bytearray cimport PyByteArray_AS_STRING

from everwrite.crdt.clock cimport Dot, vector_covers
from everwrite.crdt.state cimport SPACE_USER, ContextWalk, context_next, context_walk
from everwrite.replica.repair.read_repair cimport put_question
from everwrite.replica.store cimport Store
from everwrite.server.commands.handlers.internal.once_commands cimport ID_BYTES, put_record_key, run_once
from everwrite.server.commands.resp.dispatch cimport KEY_BYTES_MAX, Command, Family, KeyWalk, keys_begin, keys_next
from everwrite.server.commands.resp.replies cimport reply_status
from everwrite.server.commands.resp.resp cimport (
    Parsed, parser_free, parser_init, parser_next, parser_restart, reply_raw,
)
from everwrite.server.requests.connections.connection cimport (
    KEPT_BUFFER_BYTES, PENDING_NONE, PENDING_QUORUM, Connection, Lack, has_socket, is_bound, is_dead, list_push,
    monotonic_ns,
)
from everwrite.server.requests.connections.connections cimport Connections
from everwrite.server.requests.connections.context cimport carries_contexts
from everwrite.server.requests.connections.databases cimport key_database, stored_command
from everwrite.server.requests.connections.pending cimport pending_enter
from everwrite.server.requests.connections.tls cimport peer_closed
from everwrite.server.requests.routing.leaders cimport ROLE_CATCHING_UP, Leaders
from everwrite.server.requests.routing.levels cimport Levels, is_data_command
from everwrite.server.requests.routing.quorums cimport LEVELS, Placement, required_of
from everwrite.util.arguments cimport bytes_slice
from everwrite.util.coding cimport Buffer, Slice, buffer_free, buffer_init, buffer_slice, put_bytes
from everwrite.util.status cimport Status

cdef enum:
    ASKED_COMMANDS_MAX = 1024       # of one connection at a time
    QUESTION_BYTES_MAX = 1 << 18    # above it the question goes as it is, and the next ones make another
    MIXED_COMMANDS_MAX = 64         # that begin anew for the sake of those behind them
    COMMAND_BYTES_MAX = 16 << 20    # of one command's keys; above it the command is refused


cdef bint _asks_again(QuorumReads reads, Connection* c, int64_t now) noexcept nogil:
    """Have a connection repeat a question that has timed out, if a stall defers its deadline."""
    cdef int64_t deferred_ns = reads.levels.watchdog.deferred(c.read.deadline_ns, c.read.latest_ns)
    if not c.read.deadline_ns <= now < deferred_ns:
        return False
    c.read.deadline_ns = deferred_ns
    repeat_question(c)
    return True


@cython.final
cdef class QuorumReads:
    """Gathers questions for `peers.ask`; see `Frontend`."""

    def __cinit__(self, Store store, Connections connections, Levels levels, Leaders leaders, peers):
        cdef int level
        self.peers = peers
        self.store = store
        self.connections = connections
        self.levels = levels
        self.quorums = leaders.quorums
        self.leaders = leaders
        parser_init(&self.scout)
        for level in range(LEVELS):
            buffer_init(&self.questions[level])
            buffer_init(&self.dividers[level])

    def __dealloc__(self):
        cdef int level
        parser_free(&self.scout)
        for level in range(LEVELS):
            buffer_free(&self.questions[level])
            buffer_free(&self.dividers[level])

    def answered(self, uint64_t number, int received, int required):
        """The question `number` is over: of the replicas that one of its parts requires so many have answered.

        It is the part that lacks most; both count this node where it is one of them.
        """
        cdef size_t i, kept = 0
        cdef Connection* c
        for i in range(self.connections.asking.size):
            c = self.connections.asking.items[i]
            if c.read.number != number:
                self.connections.asking.items[kept] = c
                kept += 1
                continue
            pending_enter(c, PENDING_NONE)
            if received < required and not _asks_again(self, c, monotonic_ns()):
                c.read.refusal = REFUSAL_READ_TIMEOUT
                c.read.lack.received = received
                c.read.lack.required = required
            self.connections.make_ready(c)
        self.connections.asking.size = kept

    cdef void expire(self, int64_t now) noexcept nogil:
        cdef size_t i, kept = 0
        cdef Connection* c
        for i in range(self.connections.asking.size):
            c = self.connections.asking.items[i]
            if c.read.deadline_ns > now and not is_dead(c):
                self.connections.asking.items[kept] = c
                kept += 1
                continue
            pending_enter(c, PENDING_NONE)
            if not _asks_again(self, c, now):
                c.read.refusal = REFUSAL_READ_TIMEOUT
            self.connections.make_ready(c)
        self.connections.asking.size = kept

    cdef bint outwaits_resync(self, const Connection* c) noexcept nogil:
        return self.any_ahead and has_socket(c) and not (c.pending.limit_ns or c.session.each_ns or peer_closed(c))

    cdef bint may_be_partial(self, int level, Slice key) noexcept nogil:
        cdef Dot dot
        if not self.checks(level) or key.size > KEY_BYTES_MAX:
            return False
        if self.shown_ahead:
            return True
        if self.store.errors.failed or self.store.keyspace.load(SPACE_USER, key) < 0:
            return False    # the command reports the error
        cdef ContextWalk walk = context_walk(&self.store.keyspace.head, &self.store.keyspace.nothing)
        while context_next(&walk, &dot):
            if not vector_covers(&self.store.keyspace.applied, dot.origin, dot.timestamp):
                return True
        return False

    cdef int ask(self, Connection* c, int level, bint current, const uint8_t* data, size_t size) noexcept nogil:
        cdef Buffer* question = &self.questions[level]
        cdef Buffer* dividers = &self.dividers[level]
        cdef const Command* command
        cdef size_t at = 0, consumed = 0, asked = 0, before = question.size
        cdef size_t mark, dividers_mark, dividers_before = dividers.size
        cdef int status = 0
        cdef bint whole = not self.quorums.sharded
        cdef bint plain = whole and (not self.leaders.leased or self.leaders.least_role >= ROLE_CATCHING_UP)
        if self.quorums.recovering and not current:
            self._refuse(c, REFUSAL_LOADING)
            return ASK_REFUSED
        if whole and self.quorums.short_of[level] and not current:
            self.quorums.lacks_alive(0, level, True, &c.read.lack)
            self._refuse(c, REFUSAL_UNAVAILABLE)
            return ASK_REFUSED
        # What is told when no answer comes; when sharded it is that of the first key.
        c.read.lack.received = 1
        c.read.lack.required = self.quorums.required[level] if whole else 0
        self._open_question(level)
        self.needs_quorum[level] |= not current
        # The first command is asked for however large the question is: it runs next.
        while asked < ASKED_COMMANDS_MAX and (asked == 0 or question.size < QUESTION_BYTES_MAX) and at < size:
            if parser_next(&self.scout, data + at, size - at, &consumed) != Parsed.PARSE_COMMAND:
                break
            at += consumed
            command = stored_command(&self.scout, carries_contexts(c), key_database(c), self.levels.databases)
            if not is_data_command(command, &self.scout):
                break
            if self.quorums.members > 1 and self.levels.shared_level(c, command, &self.scout) != level:
                break
            mark = question.size
            dividers_mark = dividers.size
            if (
                plain
                and 0 < <size_t>command.only_key < self.scout.count
                and command.run != run_once
                and self.scout.args[command.only_key].size <= KEY_BYTES_MAX
            ):
                status = put_question(self.store, self.scout.args[command.only_key], True, question)
            else:
                status = self._ask_for(c, level, command)
            if status != 0:
                question.size = mark
                dividers.size = dividers_mark
                break
            asked += 1
        # What is left of an incomplete command is none of the scout's.
        parser_restart(&self.scout)
        if asked == 0 and status != 0:
            if status < 0:
                reply_status(&self.connections.reply_writer, status)
            else:
                self._refuse(c, status)
            return ASK_REFUSED
        if status == REFUSAL_LOADING and asked <= MIXED_COMMANDS_MAX and not is_bound(c):
            # Those behind it needn't wait for the answer: all of them can be under way at once.
            question.size = before
            dividers.size = dividers_before
            return ASK_MIXED
        c.read.credit = asked
        if question.size > before:
            self.commands_asked += asked
            if not c.read.anew:
                c.read.deadline_ns = monotonic_ns() + (c.pending.limit_ns or self.levels.patience(c))
                c.read.latest_ns = self.levels.latest_deadline(c)
            self._await_answer(c, level)
        c.read.anew = False
        return ASK_UNDER_WAY

    cdef bint ask_keys(self, Connection* c, int level, keys, int64_t deadline_ns) except -1:
        cdef Buffer* question = &self.questions[level]
        cdef size_t before = question.size, dividers_before = self.dividers[level].size
        cdef int partition = 0
        self._open_question(level)
        for key in keys:
            partition = self.quorums.ring_partition(bytes_slice(key))
            if (
                put_question(self.store, bytes_slice(key), True, question) != 0
                or self._divide(level, partition) != 0
                or question.size - before > COMMAND_BYTES_MAX
            ):
                question.size = before
                self.dividers[level].size = dividers_before
                return False
        c.read.lack.received = self.quorums.placement(partition).read & 1
        c.read.lack.required = required_of(level, self.quorums.placement(partition).read)
        c.read.credit = 1
        c.read.deadline_ns = c.read.latest_ns = deadline_ns
        self._await_answer(c, level)
        return True

    cdef void _open_question(self, int level) noexcept nogil:
        if self.questions[level].size == 0:
            self.newest_question += 1
            self.question_numbers[level] = self.newest_question
            self.question_deadlines[level] = 0
            self.needs_quorum[level] = False
        self.needs_quorum[level] |= level != 0 and self.leaders.catching_up

    cdef void _await_answer(self, Connection* c, int level) noexcept nogil:
        c.read.number = self.question_numbers[level]
        pending_enter(c, PENDING_QUORUM)
        self.question_deadlines[level] = max(self.question_deadlines[level], c.read.deadline_ns)
        list_push(&self.connections.asking, c)

    cdef int _divide(self, int level, int partition) noexcept nogil:
        """In a sharded region, note whom the question's last item goes to. A Status."""
        cdef Divider divider
        if not self.quorums.sharded:
            return Status.OK
        divider.end = self.questions[level].size
        divider.read_set = self.quorums.placement(partition).read_set
        return Status.ERR_MEMORY if put_bytes(&self.dividers[level], &divider, sizeof(divider)) < 0 else Status.OK

    cdef int _ask_for(self, Connection* c, int level, const Command* command) noexcept nogil:
        """Add the keys of the command that the scout has found to the level's question.

        0, a negative Status, or why it can't be asked for: a Refusal.
        """
        cdef Buffer* question = &self.questions[level]
        cdef const Placement* placement
        cdef KeyWalk walk = keys_begin(command, self.scout.args, self.scout.count)
        cdef size_t before = question.size
        cdef int status = 0, partition = 0
        cdef bint once = command.run == run_once and self.scout.count > 3 and self.scout.args[1].size == ID_BYTES
        while status == 0 and keys_next(&walk):
            if walk.key.size <= KEY_BYTES_MAX:
                partition = self.quorums.ring_partition(walk.key)
                if self.leaders.governs(level, c.batch.flags) and self.leaders.roles[partition] < ROLE_CATCHING_UP:
                    return REFUSAL_LOADING
                if self.quorums.sharded:
                    if not self.quorums.coordinates(partition):
                        return REFUSAL_LOADING
                    if self.quorums.lacks_alive(partition, level, command.family == Family.FAMILY_WRITE, &c.read.lack):
                        return REFUSAL_UNAVAILABLE
                placement = self.quorums.placement(partition)
                if c.read.lack.required == 0:
                    c.read.lack.received = placement.read & 1
                    c.read.lack.required = required_of(level, placement.read)
                status = put_question(self.store, walk.key, True, question)
                if status == 0 and once:
                    status = self._ask_for_record(question)
                if status == 0:
                    status = self._divide(level, partition)
                if status == 0 and question.size - before > COMMAND_BYTES_MAX:
                    return REFUSAL_TOO_LARGE
        return status

    cdef int _ask_for_record(self, Buffer* question) noexcept nogil:
        """Ask, too, whether the write that the scout has found was applied elsewhere already. A Status."""
        cdef Buffer name
        cdef int status
        buffer_init(&name)
        status = put_record_key(&name, self.scout.args[1], self.scout.args[3], self.quorums.ring_bits)
        if status == 0 and name.size <= KEY_BYTES_MAX:
            status = put_question(self.store, buffer_slice(&name), True, question)
        buffer_free(&name)
        return Status.ERR_MEMORY if status > 0 else status

    cdef int send(self) except -1:
        cdef int level
        cdef Buffer* question
        for level in range(LEVELS):
            question = &self.questions[level]
            if question.size == 0:
                continue
            parts = self._parts_of(level) if self.needs_quorum[level] else [(0, 0, question.data[: question.size])]
            question.size = self.dividers[level].size = 0
            if question.capacity > KEPT_BUFFER_BYTES:
                buffer_free(question)
            self.questions_sent += 1
            seconds = max(0, self.question_deadlines[level] - monotonic_ns()) / 1e9
            self.peers.ask(self.question_numbers[level], level, parts, seconds)
        return 0

    cdef list _parts_of(self, int level):
        """The question of a level, divided by whom it goes to: (mask, answers, text)."""
        cdef Buffer* question = &self.questions[level]
        cdef Buffer* part
        cdef const Divider* divider = <const Divider*>self.dividers[level].data
        cdef const Divider* end = divider + self.dividers[level].size // sizeof(Divider)
        cdef size_t start = 0
        cdef uint64_t mask
        if not self.quorums.sharded:
            mask = self.quorums.placement(0).read
            return [(mask, required_of(level, mask) - (mask & 1), question.data[: question.size])]
        memory = bytearray(len(self.quorums.read_masks) * sizeof(Buffer))
        found = []
        failed = False
        while divider < end:
            part = <Buffer*>PyByteArray_AS_STRING(memory) + divider.read_set
            if part.size == 0:
                found.append(divider.read_set)
            failed |= put_bytes(part, question.data + start, divider.end - start) < 0
            start = divider.end
            divider += 1
        parts = []
        for number in found:
            part = <Buffer*>PyByteArray_AS_STRING(memory) + <int>number
            mask = self.quorums.read_masks[number]
            parts.append((mask, required_of(level, mask) - <int>(mask & 1), part.data[: part.size]))
            buffer_free(part)
        if failed:
            raise MemoryError("out of memory for a question to other replicas")
        return parts

    cdef void describe(self, int refusal, Lack lack, char* text) noexcept nogil:
        if refusal == REFUSAL_LOADING:
            snprintf(text, REFUSAL_BYTES, b"-LOADING this node is catching up with its region; nothing was done: "
                     b"ask another node, or again soon\r\n")
        elif refusal == REFUSAL_TOO_LARGE:
            snprintf(text, REFUSAL_BYTES, b"-ERR too many keys for one command at this consistency level; nothing was "
                     b"done: ask for fewer at a time, or at the level ONE\r\n")
        elif refusal == REFUSAL_UNAVAILABLE:
            self.unavailable += 1
            snprintf(text, REFUSAL_BYTES, b"-UNAVAILABLE too few replicas of this region are alive; nothing was done: "
                     b"try again, or ask for the level ONE (required %d, alive %d)\r\n", lack.required, lack.received)
        else:
            self.read_timeouts += 1
            snprintf(text, REFUSAL_BYTES, b"-READTIMEOUT too few replicas answered in time; nothing was done: try "
                     b"again (received %d, required %d)\r\n", lack.received, lack.required)

    cdef void refuse_covered(self, Connection* c) noexcept nogil:
        self._refuse(c, c.read.refusal)
        c.read.credit -= 1
        if c.read.credit == 0:
            c.read.refusal = c.read.deadline_ns = 0

    cdef void _refuse(self, Connection* c, int refusal) noexcept nogil:
        cdef char text[REFUSAL_BYTES]
        self.describe(refusal, c.read.lack, text)
        reply_raw(&self.connections.reply_writer, text, strlen(text))

    cdef void ask_anew(self) noexcept nogil:
        cdef int level
        cdef Connection* c = self.connections.first
        for level in range(LEVELS):
            self.questions[level].size = self.dividers[level].size = 0
        self.connections.asking.size = 0
        self.restarts += 1
        while c != NULL:
            if c.read.credit and c.read.refusal == 0:
                repeat_question(c)
            if c.pending.state == PENDING_QUORUM:
                pending_enter(c, PENDING_NONE)
                self.connections.make_ready(c)
            c = c.lists.next
