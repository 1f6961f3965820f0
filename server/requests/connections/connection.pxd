"""A connection: the buffers between the stages of the request path, and one part for each stage's state.

Any module reads the parts. Only the module that a part names writes it. Any module appends to `output`, but only the
`output_*` functions here shorten it. tests/project/test_ownership.py checks both.

Invariants: output[socket.sent:] has not been sent; input[executed:] has not been parsed, begins with a command, and an
input without such bytes is empty; a dead connection's descriptor is closed, and its memory lives until it is reaped.
"""

from libc.stdint cimport int64_t, uint32_t, uint64_t
from libc.string cimport memmove

from everwrite.crdt.clock cimport Vector
from everwrite.server.commands.resp.resp cimport Parser
from everwrite.util.coding cimport Buffer, Slice, buffer_free, buffer_init, slice_of


cdef enum SourceKind:
    SOURCE_CLIENT = 0
    SOURCE_LISTENER = 1
    SOURCE_WAKE = 2
    SOURCE_SYNCER = 3
    SOURCE_TLS_CLIENT = 4


cdef enum ConnectionState:
    CONNECTION_OPEN = 0
    CONNECTION_CLOSING = 1      # closed once the output is sent; further input is discarded
    CONNECTION_LINGERING = 2    # our half is shut; what still comes is thrown away, so that the last reply isn't
    CONNECTION_DEAD = 3


cdef enum:
    RECEIVE_BYTES = 64 << 10
    OUTPUT_SOFT_BYTES_MAX = 1 << 20     # above it a client's commands wait until it has read
    SMALL_REPLY_BYTES_MAX = 64 << 10    # what a forwarded batch may add to a congested peer link
    KEPT_BUFFER_BYTES = 16 << 10        # larger buffers are given back when they are empty
    LINGER_BYTES_MAX = 64 << 20  # more than the sockets can hold of what the client has already sent
    ADDRESS_BYTES = 64


cdef struct Lack:
    # What a set of replicas has, and needs.
    int received
    int required


cdef enum Bypass:
    BYPASS_NONE = 0
    BYPASS_ALWAYS = 1
    BYPASS_ONCE = 2


cdef enum RequestFlag:
    # As in protocol/wire/request_flags.py.
    FLAG_LEADERLESS = 1
    FLAG_ASK = 2
    FLAG_RELAY = 4
    FLAG_CONTEXT = 8
    FLAG_BLOCKING = 16
    FLAG_RECORD_READS = 32
    FLAG_CALL = 64
    FLAG_CALL_WRITES = 128
    FLAG_BOUNDED = 256
    FLAG_PACED = 512
    FLAG_CONGESTED = 1024
    FLAG_FOLLOWS = 2048         # only for `Routes.route`: it goes to its keys' home, like the command before it


cdef enum PendingState:
    # What a connection's current command waits for. pending.pyx has the transitions.
    PENDING_NONE = 0
    PENDING_HANDED = 1          # its turn in Python, later in this tick
    PENDING_DEFERRED = 2        # the reply that Python owes
    PENDING_QUORUM = 3          # the answers to a quorum read; it has not run yet
    PENDING_DISK = 4            # a block, or the repair of a table; it has not run yet
    PENDING_FORWARDED = 5       # the replies to a run of commands that other nodes execute
    PENDING_BLOCKED = 6         # a key, between two attempts of a blocking command
    PENDING_STATES = 7


cdef enum BatchRefusal:
    # Why the rest of a batch goes back to its sender.
    BATCH_ACCEPTED = 0
    BATCH_NOT_SERVED = 1
    BATCH_WOULD_DEFER = 2       # see protocol/wire/request_flags.py, also for the next two
    BATCH_REPLIES_FULL = 3
    BATCH_REPLY_WITHHELD = 4


cdef enum Awaited:
    # What the reply of another node, or of Python, is for. Unless NOTHING it goes to `Connection.captured`.
    AWAITS_NOTHING = 0
    AWAITS_ATTEMPT = 1          # of a blocking command; see blocking.pxd
    AWAITS_VERSIONS = 2         # of WATCH; see transactions.pxd
    AWAITS_RESULTS = 3          # of an EXEC that is replayed


cdef enum Muting:
    # CLIENT REPLY. Unless NONE, replies are dropped when they would be sent.
    MUTE_NONE = 0
    MUTE_ALL = 1
    MUTE_NEXT = 2               # SKIP, before its command
    MUTE_CURRENT = 3            # SKIP, from that command until its reply is dropped; later commands wait


cdef enum Pausing:
    # CLIENT PAUSE
    PAUSE_NONE = 0
    PAUSE_WRITES = 1
    PAUSE_ALL = 2


cdef struct Source:
    # What the poller's events point to; the first field of every kind.
    int kind
    int descriptor


cdef struct Slot:
    # The place of a reply that another node gives: of a command that was forwarded (forwarding.pyx).
    Connection* connection      # NULL: it is gone, and so is whom the reply is for
    Slot* next                  # of the connection's, in order
    size_t start                # of the command, in the text of its batch
    size_t size
    int64_t deadline_ns         # monotonic
    int64_t latest_ns           # how far a stall, or the absence of its home, may defer that
    uint64_t tried              # bit mask of the members that it isn't sent to again
    uint32_t lease              # for what it is answered to be cached, 0: it isn't
    int level
    int protocol
    int flags                   # of RequestFlag
    int partition               # of its key, PARTITION_ANY when it has several
    int lane                    # slots of different lanes share no batch; see pacing.pxd
    bint patient                # its client has set no deadline
    bint writes
    bint homed                  # it needs the home of its keys
    bint in_session             # its reply comes with a vector; see context.pxd
    bint once                   # it has a request id
    bint in_doubt               # an earlier attempt may have been applied
    bint returned               # the target of its orphaned batch has not run it
    bint overtaken              # a read that must not be run any more
    bint done                   # `reply` is what it waited for
    Buffer reply


cdef struct Socket:
    # Owner: sockets. The descriptor of a virtual connection is -1.
    Source source
    int state                   # a ConnectionState
    int interest                # what the poller watches
    bint paused                 # too much output waits; later commands wait
    bint dismissed              # it is closed as soon as none of its commands is in flight
    bint clustered              # it has come to the cluster port: see reactor/redirects.pxd
    bint sentinel               # it has come to the sentinel port, which serves no data
    bint stamped                # the kernel reports when its input arrives
    size_t sent                 # bytes at the front of `output`
    size_t discarded            # bytes thrown away while lingering
    int64_t arrived_ns          # Unix time at which the newest bytes of its input came; 0: unknown
    int64_t age_ns              # how long ago that was when its turn began
    int64_t active_ns           # monotonic time of the newest bytes received or sent
    int64_t full_ns             # monotonic time since which its input is full and it has read nothing; 0: it is not
    int64_t created_ms          # Unix
    char peer[ADDRESS_BYTES]
    char local[ADDRESS_BYTES]


cdef struct ClientSession:
    # Owner: client. What a client has chosen, and what it has written and seen.
    int protocol                # 2 or 3
    int database
    int level                   # consistency level, 0: the frontend's
    int bypass                  # whether its reads go past the cache: a Bypass
    int muted                   # a Muting
    bint across                 # it has asked for a level of regions: its commands with keys go up to Python
    bint subscribed             # to a channel or pattern
    bint tracking               # CLIENT TRACKING is on
    bint moving                 # it was told to move, and its library will drop a WATCH or SELECT without an error
    bint reads_replicas         # it has sent READONLY
    bint no_evict               # CLIENT NO-EVICT is on
    bint checks_health          # its PING asks whether this node should get clients
    bint unserved               # it has been sent an error for lack of replicas
    bint causal                 # it is a causal session
    Vector seen                 # that session's token
    Buffer user                 # empty: the default user
    int64_t anonymous_ns        # monotonic time since which it has not logged in; 0: it has
    int64_t each_ns             # how long the client waits for each command, 0: it has not said
    uint64_t last_write_timestamp
    uint64_t wrote_at           # bit mask of the members that its writes were sent to
    uint64_t wrote_away         # the same for other regions' nodes, by member number modulo 64


cdef struct ServedBatch:
    # Owner: virtual_connections. The commands of another node, or of Python. All zero for a client.
    uint64_t token              # names the batch to its sender
    int flags                   # of RequestFlag
    int refusal                 # a BatchRefusal
    int region                  # nonzero if another region has sent it: a number for that region
    bint loops                  # its token is the number of a batch of this node itself
    bint roams                  # its commands may be forwarded
    bint traced                 # its `Client` has a trace; see `ForwardedBatches.serve_forward`
    bint selects                # `selectable` applies
    bint split                  # some of its replies may have been sent ahead; see routing/shared_batches.pxd
    size_t behind               # bytes of the batch behind its input, which other connections run
    uint64_t request_id         # under which its replies are recorded; 0: they are not
    uint64_t tenure             # a recorded batch is refused once this node has begun a later tenure
    int64_t timeout_ns          # how long each command may wait, 0: as long as any
    int64_t expires_ns          # monotonic deadline of the whole batch; 0: none
    int selectable[16]          # `Call.selectable`


cdef struct PendingCommand:
    # Owner: pending. The command at the head of the connection.
    int state                   # a PendingState; unless NONE, later commands wait
    int awaits                  # an Awaited
    bint brief                  # its deferred reply comes soon, so it is also sent to a client that has closed its half
    bint readmitted             # it was put back into the input, and has been authorized
    bint behind                 # the node that runs it lacks what the causal session has seen
    int64_t limit_ns            # how long it may wait, 0: as long as any


cdef struct QuorumRead:
    # Owner: quorum_reads.
    size_t credit               # commands at the head of the input that the question covers
    int refusal                 # why those are refused, 0: they run
    Lack lack                   # of that refusal
    bint anew                   # it has asked before, under another ring or leader: its deadline stays
    uint64_t number             # of the question
    int64_t deadline_ns         # monotonic; 0: none
    int64_t latest_ns           # how far a stall may defer that


cdef struct DiskWait:
    # Owner: disk_waits.
    int64_t since_ns            # monotonic time at which the pending command first waited; 0: it has not
    uint64_t undone_reads       # of blocks, by its attempts that have missed
    bint met_damage             # it has met a damaged table


cdef struct BlockedCommand:
    # Owner: blocking.
    Buffer attempt              # its text
    int64_t ticket              # its place among the waiters; 0: it has not blocked yet
    int64_t until_ns            # monotonic; 0: no timeout


cdef struct Transaction:
    # Owner: transactions.
    bint open                   # between MULTI and EXEC
    bint failed                 # a command could not be queued
    bint writes
    bint replays                # it has commands that this node answers
    int database                # after the commands so far
    size_t count
    Buffer commands
    Buffer keys                 # in stored form, as bulk strings; the watched ones come first
    size_t key_count
    size_t watched_bytes
    size_t watched_count
    Buffer versions             # of the watched keys
    Buffer results              # the reply that is being replayed
    size_t result_at
    size_t command_at


cdef struct HeldOutput:
    # Owner: held_replies. Replies that wait until the writes that they show are durable.
    bint active                 # their round has ended; nothing is sent, and later commands wait
    Buffer spans                # of Span
    size_t start                # of the first one in `output`
    size_t reached              # so many of them, from the first on, wait no longer
    Buffer repeatable           # the commands of those that changed nothing
    int64_t deadline_ns         # monotonic; 0: none
    int64_t latest_ns           # how far a stall may defer that


cdef struct SlotRun:
    # Owner: slots. The commands that other nodes run.
    Slot* first
    Slot* last
    int commands_max            # of one run; 0: none were forwarded yet
    size_t reply_bytes          # of the replies to the newest run so far
    size_t bytes                # memory of the replies that wait in slots
    size_t paced_bytes          # memory of its commands that wait in `Pacing`


cdef struct ConnectionCounts:
    # Owner: counts.
    uint64_t commands
    int last_command            # index into the command table, -1: none yet
    size_t mark                 # where the replies of this round begin in `output`; a failed commit replaces them
    uint64_t calls[4]           # by family: its commands whose latency is not recorded yet
    int64_t calls_ns            # monotonic time at which their round began


cdef struct OutputScan:
    # Owner: reply_counts.
    size_t counted              # bytes behind `socket.sent` that have been counted
    size_t nested               # elements that the last counted reply still lacks


cdef struct BufferShare:
    # Owner: buffer_budget.
    size_t bytes
    size_t subscription_bytes   # the part that Python holds for the client


cdef struct ListMembership:
    # Owner: connections.
    bint touched                # in the round's list of connections to send to
    bint ready                  # in the list of connections to go on with unasked
    bint served                 # in the list of connections whose replies are to be handed out
    Connection* previous
    Connection* next


cdef struct Connection:
    Socket socket               # first, because the poller's events point to its source
    uint64_t id
    Parser parser
    Buffer input
    size_t executed             # bytes at the front of `input` that are done with
    Buffer request              # a command that runs before those in `input`
    Buffer captured             # a reply that `pending.awaits`
    Buffer output
    Buffer pushes               # out-of-band messages that wait for the replies in front of them
    PendingCommand pending
    ClientSession session
    ListMembership lists
    ConnectionCounts counts
    OutputScan scan
    BufferShare share
    HeldOutput held
    SlotRun run
    QuorumRead read
    DiskWait disk
    BlockedCommand blocking
    Transaction transaction
    ServedBatch batch


cdef struct ConnectionList:
    # Grown when connections are made, so that adding one that isn't in it can't fail.
    Connection** items
    size_t size
    size_t capacity


cdef inline bint is_open(const Connection* c) noexcept nogil:
    return c.socket.state == CONNECTION_OPEN


cdef inline bint is_dead(const Connection* c) noexcept nogil:
    return c.socket.state == CONNECTION_DEAD


cdef inline bint has_socket(const Connection* c) noexcept nogil:
    return c.socket.source.descriptor >= 0


cdef inline bint is_bound(const Connection* c) noexcept nogil:
    """Whether it runs a batch that this node has to execute itself, or else return to its sender."""
    return c.batch.token and not c.batch.roams


cdef inline bint is_deferred(const Connection* c) noexcept nogil:
    """Whether Python owes it a reply."""
    return c.pending.state == PENDING_HANDED or c.pending.state == PENDING_DEFERRED


cdef inline bint is_parked(const Connection* c) noexcept nogil:
    """Whether its command waits to be dispatched again."""
    return c.pending.state == PENDING_QUORUM or c.pending.state == PENDING_DISK


cdef inline bint is_blocked(const Connection* c) noexcept nogil:
    return c.pending.state == PENDING_BLOCKED


cdef inline bint must_wait(const Connection* c) noexcept nogil:
    """Whether the commands that it sends wait their turn."""
    return c.pending.state != PENDING_NONE or c.held.active


cdef inline bint has_sequel(const Connection* c) noexcept nogil:
    """Whether its last command has further steps, which come before its input."""
    return c.request.size or c.captured.size or c.transaction.results.size


cdef inline bint is_skipped(const Connection* c) noexcept nogil:
    """Whether the command after CLIENT REPLY SKIP has no step left to begin."""
    return c.session.muted == Muting.MUTE_CURRENT and not (has_sequel(c) or c.pending.readmitted)


cdef inline Slice input_waiting(const Connection* c) noexcept nogil:
    """The bytes that it has sent and that are not executed yet."""
    return slice_of(c.input.data + c.executed, c.input.size - c.executed)


cdef inline Buffer* reply_buffer(Connection* c) noexcept nogil:
    """Where a reply goes that comes from another node or from Python."""
    return &c.captured if c.pending.awaits != AWAITS_NOTHING else &c.output


cdef inline void buffer_reset(Buffer* buffer) noexcept nogil:
    """Empty a buffer, and give back the memory of a large one."""
    buffer.size = 0
    if buffer.capacity > KEPT_BUFFER_BYTES:
        buffer_free(buffer)


cdef inline int64_t capped_wait(const Connection* c, int64_t nanoseconds) noexcept nogil:
    """A timeout, shortened to the deadline of the connection's batch."""
    return min(nanoseconds, max(c.batch.expires_ns - monotonic_ns(), 1)) if c.batch.expires_ns else nanoseconds


cdef inline size_t output_waiting(const Connection* c) noexcept nogil:
    return c.output.size - c.socket.sent


cdef inline void output_retract(Connection* c, size_t start) noexcept nogil:
    """Take back the replies from the offset `start` on, none of which has been sent. It never lengthens the output."""
    c.output.size = min(c.output.size, start)


cdef inline void output_drop(Connection* c, size_t count) noexcept nogil:
    """Drop bytes at the front that have been delivered, and the memory of a large output that is empty."""
    if count < c.output.size:
        memmove(c.output.data, c.output.data + count, c.output.size - count)
        c.output.size -= count
    else:
        buffer_reset(&c.output)


cdef inline Buffer output_detach(Connection* c) noexcept nogil:
    """Start a new output, in order to rewrite held replies. The caller frees the old one."""
    cdef Buffer before = c.output
    buffer_init(&c.output)
    return before


cdef Connection* connection_new(int descriptor, uint64_t id) noexcept nogil        # NULL: out of memory
cdef void connection_free(Connection* c) noexcept nogil
# Drop `used` bytes at the front of the waiting input, and the memory of a large one that is empty.
cdef void input_drop(Connection* c, size_t used) noexcept nogil
cdef void input_clear(Connection* c) noexcept nogil
# Put authorized commands in front of the input, between two turns. -1: out of memory.
cdef int input_prepend(Connection* c, Slice commands) noexcept nogil

cdef int64_t monotonic_ns() noexcept nogil
cdef int64_t unix_ns() noexcept nogil
cdef int64_t unix_ms() noexcept nogil

cdef int list_reserve(ConnectionList* list_, size_t capacity) noexcept nogil       # -1: out of memory
cdef void list_free(ConnectionList* list_) noexcept nogil
cdef inline void list_push(ConnectionList* list_, Connection* c) noexcept nogil:
    list_.items[list_.size] = c
    list_.size += 1
