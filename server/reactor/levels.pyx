"""Clients' commands at consistency levels; levels.pxd says how."""

from libc.stdint cimport int64_t, uint8_t, uint64_t
from libc.stdio cimport snprintf
from libc.string cimport strlen

from cpython.bytearray cimport PyByteArray_AS_STRING

from everwrite.replica.read_repair cimport put_question
from everwrite.server.reactor.connection cimport (
    KEPT_BUFFER_BYTES, ConnectionState, connection_stamp, list_push, monotonic_ns,
)
from everwrite.server.reactor.quorums cimport (
    LEVEL_ALL, LEVEL_LOCAL_QUORUM, PARTITION_ANY, Lack, Placement, Quorums, required_of,
)
from everwrite.server.redis.commands cimport KEY_BYTES_MAX, Call, Command, Family, find_command
from everwrite.server.redis.once_commands cimport ID_BYTES, put_record_key, run_once
from everwrite.server.redis.replies cimport reply_status
from everwrite.server.redis.resp cimport (
    REPLY_BYTES_MAX, Parsed, parser_free, parser_init, parser_next, parser_restart, reply_error,
)
from everwrite.util.coding cimport Buffer, buffer_free, buffer_init, buffer_slice, put_bytes
from everwrite.util.status cimport Status

cdef enum:
    ASKED_COMMANDS_MAX = 1024       # of one connection at a time
    QUESTION_BYTES_MAX = 1 << 18    # above it the question goes as it is, and the next ones make another
    MIXED_COMMANDS_MAX = 64         # that begin anew for the sake of those behind them
    COMMAND_BYTES_MAX = 16 << 20    # above it, with what else is asked for, a command is refused


cdef class LeveledConnections(Connections):
    """Connections whose commands have consistency levels.

    `asker(number, level, parts, seconds)` is called once a tick and level. Each part (mask, answers, question) is sent
    to `answers` other members of the mask; `answered` is called for all of them, once, within so many seconds. Without
    other members (`set_members`) every level is ONE.
    """

    def __cinit__(self, *serving, **limits):
        cdef int level
        parser_init(&self.scout)
        for level in range(LEVELS):
            buffer_init(&self.questions[level])
            buffer_init(&self.dividers[level])
        self.quorums = Quorums()
        self.default_level = LEVEL_LOCAL_QUORUM
        self.buckets = Buckets({})
        self.homes = Buckets({})
        self.timeout_ns = 2_000_000_000
        self.members = 1
        self.alone = True

    def __dealloc__(self):
        cdef int level
        parser_free(&self.scout)
        for level in range(LEVELS):
            buffer_free(&self.questions[level])
            buffer_free(&self.dividers[level])

    # -- what the shell calls

    def set_levels(self, asker, *, consistency, double timeout_seconds, buckets=None):
        """Say whom to ask, the level of commands that name none, and how long a command may wait (seconds).

        `buckets`: the level of such commands by prefix of their keys; see `level_of_keys`.
        """
        self.asker = asker
        self.buckets = Buckets(buckets or {})
        self.bucket_count = self.buckets.count
        self.default_level = int(consistency)
        self.across = max([int(consistency)] + [int(level) for level in (buckets or {}).values()]) > LEVEL_ALL
        self.timeout_ns = <int64_t>(timeout_seconds * 1e9)

    def set_homes(self, homes):
        """Say which keys are written in which region, by prefix: 1 in this one, a higher number in another.

        Writes of the latter go up to Python.
        """
        self.homes = Buckets(homes)
        self.home_count = self.homes.count

    def level_of_keys(self, keys):
        """The level of a command on these keys that names none: the strongest that one of them asks for."""
        return max((self.buckets.level_of(key) or self.default_level for key in keys), default=self.default_level)

    def set_members(self, alive, acked, *, bint recovering=False):
        """Say who is alive, and how far each member durably holds this node's updates; see `Quorums.set_members`.

        `recovering`: this node may lack what it once acknowledged.
        """
        self.quorums.set_members(alive, acked)
        self.recovering = recovering
        self._note_quorums()
        with nogil:
            self._release()
        self.woken()

    def set_ring(self, epoch, bits, serving, read, writes, joint):
        """Say which quorums each partition's operations need; see `Quorums.set_ring`. `set_members` has to follow.

        What has asked under another ring asks anew.
        """
        if self.quorums.set_ring(epoch, bits, serving, read, writes, joint):
            self._ask_anew()
        self._note_quorums()

    def _note_quorums(self):
        self.members = self.quorums.members
        self.alone = self.members == 1 and not self.quorums.sharded

    def answered(self, uint64_t number, int received, int required):
        """The question `number` is over: of the replicas that one of its parts requires so many have answered.

        It is the part that lacks most; both count this node where it is one of them. The next `tick` goes on with the
        commands that waited: call it soon, nothing else makes `fileno` readable.
        """
        cdef size_t i, kept = 0
        cdef Connection* c
        for i in range(self.asking.size):
            c = self.asking.items[i]
            if c.ask_number != number:
                self.asking.items[kept] = c
                kept += 1
                continue
            c.asking = False
            if received < required:
                c.refusal = REFUSAL_READ_TIMEOUT
                c.lack.received = received
                c.lack.required = required
            self._resume(c)
        self.asking.size = kept
        self.reap()

    def expire(self):
        """Give up what has waited for too long; to be called every few hundredths of a second."""
        cdef int64_t now = monotonic_ns()
        cdef size_t i, kept = 0
        cdef Connection* c
        for i in range(self.asking.size):
            c = self.asking.items[i]
            if c.deadline_ns > now and c.state != ConnectionState.CONNECTION_DEAD:
                self.asking.items[kept] = c
                kept += 1
                continue
            c.asking = False
            c.refusal = REFUSAL_READ_TIMEOUT
            self._resume(c)
        self.asking.size = kept
        kept = 0
        for i in range(self.held.size):
            c = self.held.items[i]
            if c.held_deadline_ns > now and c.state != ConnectionState.CONNECTION_DEAD:
                self.held.items[kept] = c
                kept += 1
            else:
                self._give_up(c)
        self.held.size = kept
        self.woken()

    @property
    def waiting(self):
        """Number of connections whose commands wait for other replicas."""
        return self.asking.size + self.held.size

    def level_statistics(self):
        """Counters and gauges of the levels, by name."""
        return {
            "region_replicas": self.members,
            "region_alive": (<object>self.quorums.alive).bit_count(),
            "clients_asking": self.asking.size,
            "clients_held": self.held.size,
            "questions": self.level_counters.questions,
            "commands_asked": self.level_counters.asked,
            "replies_held": self.level_counters.held,
            "unavailable": self.level_counters.unavailable,
            "read_timeouts": self.level_counters.read_timeouts,
            "write_timeouts": self.level_counters.write_timeouts,
        }

    # -- running commands

    cdef Reply* begin_reply(self, Connection* c) noexcept nogil:
        cdef Reply* reply = &self.reply_writer
        cdef size_t room = self.buffer_bytes_max - self.buffer_bytes if self.buffer_bytes < self.buffer_bytes_max else 0
        reply.out = &c.output
        reply.protocol = c.protocol
        reply.failed = 0
        if room > REPLY_BYTES_MAX:
            room = REPLY_BYTES_MAX
        reply.limit = c.output.size + (room if room > REPLY_BYTES_MIN else REPLY_BYTES_MIN)
        return reply

    cdef void take_limit(self, Connection* c, Call* call) noexcept nogil:
        if call.limits_all:
            c.each_ns = call.limit_ns
            connection_stamp(c)
        elif call.limit_ns:
            c.limit_ns = call.limit_ns
        call.limit_ns = call.limits_all = 0

    cdef void lock(self) noexcept nogil:
        if not self.locked:
            self.store.lock()
            self.locked = True
            self.round_timestamp = self.seen_timestamp = self.store.keyspace.last_timestamp()

    # -- the first phase

    cdef bint serves_all(self, const Command* command, const Parser* parsed) noexcept nogil:
        cdef size_t key, last
        if command == NULL or command.first_key == 0:
            return True
        last = command.last_key if command.last_key >= 0 else parsed.count + command.last_key
        key = command.first_key
        while key <= last and key < parsed.count:
            if not self.serves(parsed.args[key]):
                return False
            key += command.key_step
        return True

    cdef int level_by_keys(self, const Command* command, const Parser* parsed) noexcept nogil:
        cdef size_t key, last
        cdef int level, strongest = 0
        if command == NULL or command.first_key == 0:
            return min(self.default_level, LEVEL_ALL)
        last = command.last_key if command.last_key >= 0 else parsed.count + command.last_key
        key = command.first_key
        while key <= last and key < parsed.count:
            level = self.buckets.level(parsed.args[key])
            strongest = max(strongest, level if level else self.default_level)
            key += command.key_step
        return strongest if strongest else self.default_level

    cdef bint writes_away(self, const Command* command, const Parser* parsed) noexcept nogil:
        cdef size_t key, last
        if command == NULL or command.first_key == 0 or command.family != FAMILY_WRITE:
            return False
        last = command.last_key if command.last_key >= 0 else parsed.count + command.last_key
        key = command.first_key
        while key <= last and key < parsed.count:
            if self.homes.level(parsed.args[key]) > 1:
                return True
            key += command.key_step
        return False

    cdef int ask(self, Connection* c, int level, const uint8_t* data, size_t size) noexcept nogil:
        cdef Buffer* question = &self.questions[level]
        cdef Buffer* dividers = &self.dividers[level]
        cdef const Command* command
        cdef size_t at = 0, consumed = 0, asked = 0, before = question.size
        cdef size_t mark, dividers_mark, dividers_before = dividers.size
        cdef int status = 0
        cdef bint whole = not self.quorums.sharded
        if self.recovering:
            self.refuse(c, REFUSAL_LOADING)
            return ASK_REFUSED
        if whole and self.quorums.short_of[level]:
            self.quorums.lacks_alive(0, level, True, &c.lack)
            self.refuse(c, REFUSAL_UNAVAILABLE)
            return ASK_REFUSED
        # What is told when no answer comes; when sharded it is that of the first key.
        c.lack.received = 1
        c.lack.required = self.quorums.required[level] if whole else 0
        if before == 0:
            self.newest_question += 1
            self.question_numbers[level] = self.newest_question
            self.question_deadlines[level] = 0
        while asked < ASKED_COMMANDS_MAX and question.size < QUESTION_BYTES_MAX and at < size:
            if parser_next(&self.scout, data + at, size - at, &consumed) != Parsed.PARSE_COMMAND:
                break
            at += consumed
            command = find_command(self.scout.args[0])
            if self.shared_level(c, command, &self.scout) != level:
                break
            mark = question.size
            dividers_mark = dividers.size
            if (
                whole
                and command.first_key == command.last_key
                and command.run != run_once
                and self.scout.args[command.first_key].size <= KEY_BYTES_MAX
            ):
                status = put_question(self.store, self.scout.args[command.first_key], True, question)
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
                reply_status(&self.reply_writer, status)
            else:
                self.refuse(c, status)
            return ASK_REFUSED
        if status == REFUSAL_LOADING and asked <= MIXED_COMMANDS_MAX and not (c.token and not c.roams):
            # Those behind it needn't wait for the answer: all of them can be under way at once.
            question.size = before
            dividers.size = dividers_before
            return ASK_MIXED
        c.credit = asked
        if question.size > before:
            self.level_counters.asked += asked
            c.ask_number = self.question_numbers[level]
            c.asking = True
            if not c.anew:
                c.deadline_ns = monotonic_ns() + (c.limit_ns if c.limit_ns else self.patience(c))
            self.question_deadlines[level] = max(self.question_deadlines[level], c.deadline_ns)
            list_push(&self.asking, c)
        c.anew = False
        return ASK_UNDER_WAY

    cdef int _ask_for(self, Connection* c, int level, const Command* command) noexcept nogil:
        """Add the keys of the command that the scout has found to the level's question.

        0, a negative Status, or why it can't be asked for: a Refusal.
        """
        cdef Buffer* question = &self.questions[level]
        cdef const Placement* placement
        cdef size_t key = command.first_key
        cdef size_t last = command.last_key if command.last_key >= 0 else self.scout.count + command.last_key
        cdef int status = 0, partition = 0
        cdef bint once = command.run == run_once and self.scout.count > 3 and self.scout.args[1].size == ID_BYTES
        cdef Divider divider
        while key <= last and key < self.scout.count and status == 0:
            if self.scout.args[key].size <= KEY_BYTES_MAX:
                partition = self.quorums.partition_of(self.scout.args[key])
                if self.quorums.sharded:
                    if not self.quorums.coordinates(partition):
                        return REFUSAL_LOADING
                    if self.quorums.lacks_alive(partition, level, command.family == Family.FAMILY_WRITE, &c.lack):
                        return REFUSAL_UNAVAILABLE
                placement = self.quorums.placement(partition)
                if c.lack.required == 0:
                    c.lack.received = placement.read & 1
                    c.lack.required = required_of(level, placement.read)
                status = put_question(self.store, self.scout.args[key], True, question)
                if status == 0 and once:
                    status = self._ask_for_record(question)
                if status == 0 and self.quorums.sharded:
                    divider.end = question.size
                    divider.read_set = placement.read_set
                    if put_bytes(&self.dividers[level], &divider, sizeof(divider)) < 0:
                        status = Status.ERR_MEMORY
                if status == 0 and question.size > COMMAND_BYTES_MAX:
                    return REFUSAL_TOO_LARGE
            key += command.key_step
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

    cdef int send_questions(self) except -1:
        """Hand up what this tick asks for."""
        cdef int level
        cdef Buffer* question
        for level in range(LEVELS):
            question = &self.questions[level]
            if question.size == 0:
                continue
            parts = self._parts_of(level)
            question.size = self.dividers[level].size = 0
            if question.capacity > KEPT_BUFFER_BYTES:
                buffer_free(question)
            self.level_counters.questions += 1
            seconds = max(0, self.question_deadlines[level] - monotonic_ns()) / 1e9
            self.asker(self.question_numbers[level], level, parts, seconds)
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

    cdef void refuse(self, Connection* c, int refusal) noexcept nogil:
        cdef char text[200]
        if refusal == REFUSAL_LOADING:
            reply_error(&self.reply_writer, b"LOADING this node is catching up with its region; nothing was done: "
                        b"ask another node, or again soon")
            return
        if refusal == REFUSAL_TOO_LARGE:
            reply_error(&self.reply_writer, b"ERR too many keys for one command at this consistency level; nothing was "
                        b"done: ask for fewer at a time, or at the level ONE")
            return
        if refusal == REFUSAL_UNAVAILABLE:
            self.level_counters.unavailable += 1
            snprintf(text, sizeof(text), b"UNAVAILABLE too few replicas of this region are alive; nothing was done: "
                     b"try again, or ask for the level ONE (required %d, alive %d)", c.lack.required, c.lack.received)
        else:
            self.level_counters.read_timeouts += 1
            snprintf(text, sizeof(text), b"READTIMEOUT too few replicas answered in time; nothing was done: try again "
                     b"(received %d, required %d)", c.lack.received, c.lack.required)
        reply_error(&self.reply_writer, text)

    cdef void _ask_anew(self) noexcept:
        """Let those who ask, or were answered but haven't run yet, ask again."""
        cdef int level
        cdef Connection* c = self.first
        for level in range(LEVELS):
            self.questions[level].size = self.dividers[level].size = 0
        self.asking.size = 0
        while c != NULL:
            if c.credit and c.refusal == 0:
                c.credit = 0
                c.anew = True
            if c.asking:
                c.asking = False
                self._resume(c)
            c = c.next

    cdef void _resume(self, Connection* c) noexcept nogil:
        if c.state == ConnectionState.CONNECTION_OPEN:
            self.make_ready(c)

    # -- the last phase

    cdef void note_write(
        self, Connection* c, const Command* command, int level, size_t start, uint64_t timestamp
    ) noexcept nogil:
        cdef int partition, before = PARTITION_ANY
        cdef size_t key, last
        cdef Span span
        cdef int failed = 0
        span.start = start
        span.end = c.output.size
        span.timestamp = timestamp
        span.partition = PARTITION_ANY
        span.level = level
        if not self.quorums.sharded:
            if self.quorums.reached(0, level, timestamp):
                return
            failed = put_bytes(&c.spans, &span, sizeof(span))
        else:
            last = command.last_key if command.last_key >= 0 else c.parser.count + command.last_key
            key = command.first_key
            while key <= last and key < c.parser.count:
                partition = self.quorums.partition_of(c.parser.args[key])
                if partition != before and not self.quorums.reached(partition, level, timestamp):
                    span.partition = before = partition
                    failed |= put_bytes(&c.spans, &span, sizeof(span))
                key += command.key_step
            if span.partition == PARTITION_ANY:
                return
        if c.held_timestamp == 0:
            # The deadline of the question that was before it: a later one has its own.
            c.held_deadline_ns = c.deadline_ns
        c.held_timestamp = timestamp
        # Of the levels at which it wrote in this round the strictest: a later command may change its own.
        c.held_level = max(c.held_level, level)
        if failed:
            # Its reply can't be taken back, so it must not go out unacknowledged.
            self.drop(c)

    cdef void hold(self, Connection* c) noexcept nogil:
        cdef int64_t now
        if c.held:
            return  # its client has gone, which shows as a socket that can be written to
        if c.spans.size == 0:
            self._end_deadline(c)
            return
        now = monotonic_ns()
        if c.held_deadline_ns == 0:
            c.held_deadline_ns = now + self.patience(c)
        # However patient its client: a replica that is filled anew counts on it that no write that it has acknowledged
        # before is still under way after that time.
        c.held_deadline_ns = min(c.held_deadline_ns, now + self.timeout_ns)
        c.held = True
        self.level_counters.held += 1
        list_push(&self.held, c)

    cdef void let_go(self, Connection* c) noexcept nogil:
        c.held = False
        c.held_timestamp = 0
        c.held_level = 0
        c.held_deadline_ns = 0
        c.spans.size = 0
        c.spans_reached = 0
        self._end_deadline(c)

    cdef void _end_deadline(self, Connection* c) noexcept nogil:
        """Forget the deadline of what a connection has asked, when all of it has run."""
        if not c.asking and not c.credit and not c.anew:
            c.deadline_ns = 0

    cdef bint _waits(self, Connection* c) noexcept nogil:
        """Whether a reply of a connection tells of what isn't acknowledged yet."""
        cdef const Span* span
        if not self.quorums.sharded:
            return not self.quorums.reached(0, c.held_level, c.held_timestamp)
        while c.spans_reached < c.spans.size // sizeof(Span):
            span = <const Span*>c.spans.data + c.spans_reached
            if not self.quorums.reached(span.partition, span.level, span.timestamp):
                return True
            c.spans_reached += 1
        return False

    cdef void _release(self) noexcept nogil:
        """Send what is acknowledged by now."""
        cdef size_t i, kept = 0
        cdef Connection* c
        for i in range(self.held.size):
            c = self.held.items[i]
            if c.state != ConnectionState.CONNECTION_DEAD and self._waits(c):
                self.held.items[kept] = c
                kept += 1
                continue
            self.let_go(c)
            if c.state != ConnectionState.CONNECTION_DEAD:
                self.flush(c)
                self.make_ready(c)
        self.held.size = kept

    cdef void _give_up(self, Connection* c) noexcept nogil:
        """Answer the writes that still wait as having an unknown outcome."""
        cdef char text[240]
        cdef Buffer before = c.output
        cdef const Span* span = <const Span*>c.spans.data
        cdef const Span* end = span + c.spans.size // sizeof(Span)
        cdef size_t at = 0
        cdef int failed = 0
        cdef Lack lack
        if c.state == ConnectionState.CONNECTION_DEAD:
            self.let_go(c)
            return
        buffer_init(&c.output)
        span += c.spans_reached
        while span < end:
            # Of a reply with several partitions the first one that lacks something tells.
            if span.start >= at and self.quorums.lacks(span.partition, span.level, span.timestamp, &lack):
                snprintf(text, sizeof(text),
                         b"-WRITETIMEOUT written here, but not acknowledged by enough replicas in time: it still "
                         b"spreads, but whether it survives is unknown (received %d, required %d)\r\n",
                         lack.received, lack.required)
                failed |= put_bytes(&c.output, before.data + at, span.start - at)
                failed |= put_bytes(&c.output, text, strlen(text))
                at = span.end
                self.level_counters.write_timeouts += 1
            span += 1
        failed |= put_bytes(&c.output, before.data + at, before.size - at)
        buffer_free(&before)
        self.let_go(c)
        if failed:
            self.drop(c)
            return
        self.flush(c)
        self.make_ready(c)
