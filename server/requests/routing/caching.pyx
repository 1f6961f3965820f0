"""What a node without data remembers of other nodes' answers; caching.pxd says what holds."""

cimport cython
from libc.stdint cimport int64_t, uint8_t, uint64_t

from cpython.bytes cimport PyBytes_AS_STRING, PyBytes_GET_SIZE

from everwrite.crdt.buckets cimport Buckets
from everwrite.keys.changes.change_cursor cimport user_key_hash
from everwrite.server.commands.resp.dispatch cimport Command, Family, KeyWalk, keys_begin, keys_next
from everwrite.server.commands.resp.resp cimport Parsed, Parser, parser_free, parser_init, parser_next, parser_restart
from everwrite.server.requests.connections.client cimport session_take_bypass
from everwrite.server.requests.connections.connection cimport (
    FLAG_CONTEXT, OUTPUT_SOFT_BYTES_MAX, Connection, Slot, monotonic_ns, output_waiting,
)
from everwrite.server.requests.connections.context cimport has_context
from everwrite.server.requests.connections.databases cimport ALREADY_STORED, stored_command
from everwrite.server.requests.routing.batches cimport Batch
from everwrite.server.requests.routing.hot_cache cimport Entry, HotCache
from everwrite.server.requests.routing.quorums cimport LEVEL_ONE, MEMBERS_MAX
from everwrite.util.arguments cimport bytes_slice
from everwrite.util.coding cimport Slice, buffer_free, buffer_init, load_u64, put_bytes, put_u64, slice_of

cdef enum:
    WRITTEN_BYTES_MAX = 1 << 20


cdef inline int _form(int protocol, int level) noexcept nogil:
    """What tells apart the entries of one request: an answer at ONE must not be given at a higher level."""
    return protocol | (level - LEVEL_ONE) << 4


@cython.final
cdef class Caching:
    """The reply cache of a node without data; see caching.pxd. Nothing is cached before `begin`."""

    def __cinit__(self):
        buffer_init(&self.written)
        parser_init(&self.reader)
        self.max_ages = Buckets({})

    def __dealloc__(self):
        buffer_free(&self.written)
        parser_free(&self.reader)

    def begin(self, HotCache cache not None, teller):
        """Cache from now on. `teller(member, hashes)` tells another member of keys of its that were written here."""
        self.cache = cache
        self.teller = teller
        self.active = self.owners != NULL

    def set_owners(self, bytes owners not None, int bits):
        """Say which member caches the keys of each of 2 ** `bits` partitions, a byte each: 0 this node."""
        if len(owners) != 1 << bits or max(owners) >= MEMBERS_MAX:
            raise ValueError(f"{len(owners)} owners, for {1 << bits} partitions, among {MEMBERS_MAX} members")
        self.owner_bytes = owners
        self.owners = <const uint8_t*>PyBytes_AS_STRING(owners)
        self.bits = bits
        self.active = self.cache is not None

    def set_max_ages(self, max_ages):
        """Say, by key prefix, how many milliseconds old a cached answer at the default level may be; 0: none."""
        self.max_ages = Buckets(max_ages)

    def max_age_ms(self, bytes key not None):
        """The age that the bucket of a key allows; 0: none."""
        return self.max_ages.level(bytes_slice(key))

    def age_ms(self, bytes key not None, bytes text not None, int protocol, int level):
        """The age, rounded up, of the answer that a request at the default level would get from the cache; else 0."""
        cdef const Entry* entry
        if not self.active:
            return 0
        entry = self.cache._entry_of(user_key_hash(bytes_slice(key)), bytes_slice(text), _form(protocol, level))
        age = 0 if entry == NULL else (monotonic_ns() - entry.came_ns) // 1_000_000 + 1
        return age if age <= self.max_ages.level(bytes_slice(key)) else 0

    def rest(self):
        """Cache nothing until owners are set again: nobody tells this node of changes any more."""
        self.active = False
        self.watched = 0
        if self.cache is not None:
            self.cache.clear()

    def set_watched(self, uint64_t members):
        """Say which members tell of all changes, a bit mask; what one that no longer does has answered is forgotten."""
        cdef int member
        if self.cache is not None:
            for member in range(MEMBERS_MAX):
                if (self.watched ^ members) >> member & 1:
                    self.cache.end_member(member)
        self.watched = members

    def wrote(self, bytes key not None):
        """A key was written through this node, otherwise than by a command."""
        cdef Slice written
        if self.active:
            written = slice_of(<const uint8_t*>PyBytes_AS_STRING(key), PyBytes_GET_SIZE(key))
            self._wrote_key(user_key_hash(written))
            self.tell()

    def statistics(self):
        """Counters and gauges, by name; empty where nothing is cached."""
        return self.cache.statistics() if self.cache is not None else {}

    cdef bint takes(self, const Command* command, const Parser* parsed, int level) noexcept nogil:
        return (
            self.active and level == LEVEL_ONE and command != NULL and command.cacheable
            and (parsed.count == 2 or command.only_key == 1)
        )

    cdef void begin_run(self) noexcept nogil:
        self.run_writes = self.run_reads_elsewhere = False

    cdef int begin_command(
        self, Connection* c, const Command* command, const Parser* parsed, Slice text, int level, uint64_t reachable,
        int* target
    ) noexcept nogil:
        cdef bint taken = self.takes(command, parsed, level)
        cdef int before = target[0], bypass, age_ms
        cdef const Entry* found
        self.lease = 0
        if (c.batch.token and not (c.batch.roams or taken)) or output_waiting(c) + c.run.bytes > OUTPUT_SOFT_BYTES_MAX:
            return CACHED_BREAK
        if command.family == Family.FAMILY_WRITE:
            # The read could be the slower one, and see this write.
            if self.run_reads_elsewhere:
                return CACHED_BREAK
            self.run_writes = True
        bypass = session_take_bypass(c)
        # What the run writes is to be seen by its reads: these go the same way.
        if bypass or self.run_writes or before == 0 or c.batch.flags & FLAG_CONTEXT:
            return CACHED_NOTHING
        age_ms = self._max_age_ms(c, command, parsed)
        if age_ms:
            found = self._look_within(parsed.args[1], text, _form(c.session.protocol, level), reachable, age_ms)
            # Without its user's context it goes in another batch than the writes.
            self.run_reads_elsewhere |= found == NULL and has_context(c)
        elif taken and not has_context(c):
            found = self._look(c, parsed.args[1], text, reachable, target)
            self.run_reads_elsewhere |= target[0] != before
        else:
            return CACHED_NOTHING
        if found == NULL:
            return CACHED_NOTHING
        self.reply = self.cache.reply_of(found)
        if c.run.first != NULL:
            return CACHED_HELD
        if put_bytes(&c.output, self.reply.data, self.reply.size) < 0:
            return CACHED_NOTHING
        return CACHED_REPLIED

    cdef int _max_age_ms(self, const Connection* c, const Command* command, const Parser* parsed) noexcept nogil:
        """How old an answer to the command may be by its bucket; 0: the bucket has no say."""
        if self.max_ages.count == 0 or not self.takes(command, parsed, LEVEL_ONE):
            return 0
        if c.session.level or c.session.causal or c.session.database:
            return 0
        # A stale read would defeat WATCH, and a tracking client would keep it past the leader's invalidation.
        if c.transaction.watched_count or c.session.tracking:
            return 0
        return self.max_ages.level(parsed.args[1])

    cdef const Entry* _look_within(
        self, Slice key, Slice text, int form, uint64_t reachable, int age_ms
    ) noexcept nogil:
        cdef uint64_t key_hash = user_key_hash(key)
        # As far ahead as makes the cache's own TTL end at that age.
        cdef int64_t now_ns = monotonic_ns() + max(self.cache.ttl_ns - <int64_t>age_ms * 1_000_000, 0)
        cdef const Entry* entry = self.cache.find(key_hash, text, form, self.watched & reachable, now_ns)
        if entry == NULL:
            self.lease = self.cache.lease(key_hash)
        return entry

    cdef const Entry* _look(
        self, const Connection* c, Slice key, Slice text, uint64_t reachable, int* target
    ) noexcept nogil:
        cdef uint64_t key_hash = user_key_hash(key)
        cdef int owner = self.owners[key_hash >> (64 - self.bits)]
        cdef const Entry* entry
        # What another node sends stays here, or two that know of different owners could send it back and forth.
        if owner != 0 and (not c.batch.token or c.batch.roams) and reachable >> owner & 1:
            target[0] = owner
            return NULL
        entry = self.cache.find(key_hash, text, c.session.protocol, self.watched & reachable, monotonic_ns())
        if entry == NULL:
            self.lease = self.cache.lease(key_hash)
        return entry

    cdef Slice last_known(
        self, const Connection* c, const Command* command, const Parser* parsed, const uint8_t* data, size_t size,
        int level
    ) noexcept nogil:
        cdef const Entry* entry = NULL
        cdef size_t consumed = 0
        if not self.lasting or c.batch.token or c.session.bypass or has_context(c) or not self.takes(
            command, parsed, level
        ):
            return slice_of(NULL, 0)
        if parser_next(&self.reader, data, size, &consumed) == Parsed.PARSE_COMMAND:
            entry = self.cache.find_alone(
                user_key_hash(parsed.args[1]), slice_of(data, consumed), c.session.protocol, monotonic_ns()
            )
        parser_restart(&self.reader)
        return self.cache.reply_of(entry) if entry != NULL else slice_of(NULL, 0)

    cdef void answered(self, const Batch* batch, const Slot* slot, Slice reply) noexcept nogil:
        cdef Slice text = slice_of(batch.text.data + slot.start, slot.size)
        cdef const Command* command
        cdef size_t consumed = 0
        if parser_next(&self.reader, text.data, text.size, &consumed) != Parsed.PARSE_COMMAND:
            # Out of memory: which keys it may have written isn't known.
            self.cache.end_all()
        elif slot.writes:
            command = stored_command(&self.reader, slot.flags & FLAG_CONTEXT, ALREADY_STORED, self.databases)
            if command == NULL:
                self.cache.end_all()
            else:
                self._wrote(command, &self.reader)
        elif reply.size and reply.data[0] != b"-" and batch.member > 0 and self.watched >> batch.member & 1:
            self.cache.put(
                user_key_hash(self.reader.args[1]), text, _form(slot.protocol, slot.level), reply, batch.member,
                slot.lease, batch.sent_ns,
            )
        parser_restart(&self.reader)

    cdef void _wrote(self, const Command* command, const Parser* parsed) noexcept nogil:
        cdef KeyWalk walk = keys_begin(command, parsed.args, parsed.count)
        while keys_next(&walk):
            self._wrote_key(user_key_hash(walk.key))

    cdef void _wrote_key(self, uint64_t key_hash) noexcept nogil:
        self.cache.end(key_hash)
        if self.owners[key_hash >> (64 - self.bits)]:
            # Out of memory: the data node tells the owner, too, a moment later.
            put_u64(&self.written, key_hash)

    cdef int tell(self) except -1:
        cdef size_t at = 0
        cdef uint64_t key_hash
        told = {}
        while at < self.written.size:
            key_hash = load_u64(self.written.data + at)
            told.setdefault(self.owners[key_hash >> (64 - self.bits)], bytearray()).extend(
                self.written.data[at : at + 8]
            )
            at += 8
        self.written.size = 0
        if self.written.capacity > WRITTEN_BYTES_MAX:
            buffer_free(&self.written)
        for member, hashes in told.items():
            if member:
                self.teller(member, bytes(hashes))
        return 0
