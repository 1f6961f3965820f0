"""Batches of commands between nodes: the replies to this node's, and the execution of others'."""

cimport cython
from libc.stdint cimport int64_t, uint64_t
from libc.string cimport memset

from everwrite.crdt.databases cimport DATABASES, is_database_id
from everwrite.server.requests.connections.client cimport session_adopt, session_raise
from everwrite.server.requests.connections.connection cimport (
    BYPASS_ALWAYS, BYPASS_NONE, FLAG_BLOCKING, FLAG_RELAY, Connection, ServedBatch, monotonic_ns,
)
from everwrite.server.requests.reactor.executor cimport Executor
from everwrite.server.requests.reactor.forwarding cimport Forwarder
from everwrite.server.requests.reactor.tick_schedule cimport TickSchedule
from everwrite.server.requests.routing.batch_exchange cimport BatchExchange
from everwrite.server.requests.routing.blocking cimport Blocking
from everwrite.util.arguments cimport bytes_slice


@cython.final
cdef class ForwardedBatches:
    """The entry of the peer protocol into the frontend. The frontend's `peers` is the way out."""

    cdef TickSchedule schedule
    cdef Executor executor
    cdef Forwarder forwarder
    cdef BatchExchange exchange
    cdef Blocking blocking

    def __cinit__(self, TickSchedule schedule not None):
        self.schedule, self.executor, self.exchange = schedule, schedule.executor, schedule.exchange
        self.forwarder, self.blocking = self.executor.forwarder, self.executor.blocking

    def forwarded(self, uint64_t number, bytes replies not None, *, bint more=False, str refused=""):
        """Replies to the batch `number` have come, in order; the last ones unless `more`.

        `refused`: why the target has not run those without a reply; they go elsewhere. A number that isn't under way is
        ignored. Raises `ProtocolError` when this isn't what a node answers; the batch is lost then.
        """
        try:
            if not self.blocking.answered(number, replies):
                self.exchange.answered(number, replies, more, refused)
        finally:
            self.schedule.settle()

    def forward_lost(self, uint64_t number, *, bint sent):
        """The batch `number` gets no answer (any more). `sent`: its commands may have been run."""
        if not self.blocking.answered(number, b""):
            self.exchange.lost(number, sent)
        self.schedule.settle()

    def unanswered(self):
        """The recorded batches under way: (number, the target's origin, tenure, age in seconds, orphaned, commands).

        `commands`: (index, partition mask, whether it writes) of those that wait and may have run.
        """
        return self.exchange.unanswered()

    def resolve(self, uint64_t number, dict replies not None, *, bint complete):
        """End a batch with `replies`, by index. If `complete`, its other commands had no effect, and run again."""
        self.exchange.resolve(number, replies, complete)
        self.schedule.settle()

    def serve_forward(self, uint64_t token, int level, int protocol, int64_t timeout_ns, bytes text not None, *,
                      bint roams=False, bint bypass=False, int flags=0, bytes user not None=b"", bint expires=False,
                      uint64_t request_id=0, uint64_t tenure=0, trace=None, int view=0, selectable=(), gate=None,
                      after=None, bytes clients not None=b"", int region=0):
        """Run commands as a client's, at this level, each waiting at most `timeout_ns`; 0: the default of either.

        `on_served(token, replies, more, refused, wrote_at)` is called once or several times, not before this returns;
        the last time with `more` False. `refused` isn't empty when the commands without a reply were not run.
        `wrote_at` is the mask of the members that ran forwarded writes among them.

        With `roams` commands of keys elsewhere are forwarded; else they, and those after them, are refused. With
        `bypass` nothing is answered from the cache. `flags`: see wire/request_flags.py. Returns False when nothing
        can be taken on now. A tick does the work: call it soon. The rules of `user` apply to commands inside these.
        With `expires`, `timeout_ns` limits the batch as a whole: writes that have not started by then fail. With a
        `request_id`, replies are recorded, and commands are refused in tenures that began after `tenure`.

        `trace(key, writes)` is told of each undeclared key that a command uses. For a listing or flush it gets the
        database's id instead, or -1 for all databases. If it returns False, the command is rolled back and refused.
        `view` is the `KeyMap.view` that maps such keys.
        `selectable`: for a client of another region, the id of each database there. Raises ValueError for a bad one.
        `gate`: a `MessageGate` for the commands' messages and keyspace events.
        `after`: the positions of a session, which transactions and scripts record in their keys.
        `clients`: where each client's commands end, so that the batch can be split; see routing/shared_batches.pxd.
        `region`: a positive number for the region of its clients, if that is another one.
        """
        cdef ServedBatch batch
        cdef Connection* c
        if selectable and (len(selectable) != DATABASES or not all([is_database_id(each) for each in selectable])):
            raise ValueError(f"not the ids of {DATABASES} databases: {selectable[:20]}")
        if flags & FLAG_BLOCKING:
            self.blocking.serve(token, level, flags, text, region)
            return True
        memset(&batch, 0, sizeof(batch))
        batch.token, batch.flags, batch.timeout_ns, batch.region = token, flags, timeout_ns, region
        batch.roams, batch.traced = roams or flags & FLAG_RELAY, trace is not None
        if self.executor.reply_log is not None:
            batch.request_id, batch.tenure = request_id, tenure
        if selectable:
            batch.selects, batch.selectable = True, selectable
        if expires and timeout_ns:
            batch.expires_ns = monotonic_ns() + timeout_ns
        c = self.forwarder.serve(&batch, level, protocol, BYPASS_ALWAYS if bypass else BYPASS_NONE, bytes_slice(text))
        if c == NULL:
            return False
        self.forwarder.queue.counters.served += not roams
        if trace is not None or gate is not None:
            client = self.executor.connections.client_of(c)
            client.trace, client.gate = trace, gate
        cdef bint intact = session_adopt(c, view if is_database_id(view) else 0, bytes_slice(user), False)
        for origin, timestamp in (after or {}).items():
            intact &= session_raise(c, origin, timestamp)
        if not intact:
            self.executor.connections.drop(c)
            raise MemoryError("out of memory")
        self.exchange.shared.add(c, text, clients)
        return True

    def cancel(self, uint64_t token):
        """Refuse a wait that `serve_forward` has begun with the flag BLOCKING, if it has not ended yet."""
        self.blocking.cancel(token)
        self.schedule.settle()
