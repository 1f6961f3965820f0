"""The sockets of a node's clients: accepted, watched, written to, accounted for, closed. Knows bytes, not commands.

Thread safety: none; everything is called from the thread of the trio loop.
"""

cimport cython
from libc.errno cimport EMFILE, ENFILE, errno
from libc.stdlib cimport free
from libc.string cimport strlen
from posix.fcntl cimport O_CLOEXEC, O_RDONLY, open as open_file
from posix.unistd cimport close, write

from cpython.bytes cimport PyBytes_AS_STRING, PyBytes_GET_SIZE

from everwrite.crdt.clock cimport vector_free
from everwrite.server.commands.resp.resp cimport Reply
from everwrite.server.common.util.poller cimport Interest, poller_add, poller_open, poller_remove
from everwrite.server.requests.connections.buffer_budget cimport (
    budget_add_subscriptions, budget_exceeded, budget_init, budget_reply_room,
)
from everwrite.server.requests.connections.client cimport Client, session_end_skip
from everwrite.server.requests.connections.client_eviction cimport evict_largest
from everwrite.server.requests.connections.connection cimport (
    KEPT_BUFFER_BYTES, OUTPUT_SOFT_BYTES_MAX, PENDING_HANDED, PENDING_NONE, Connection, ConnectionState, Slot, Source,
    SourceKind, connection_free, connection_new, has_sequel, has_socket, is_blocked, is_dead, is_deferred, is_open,
    is_parked, list_free, list_push, list_reserve, monotonic_ns, must_wait, output_retract, output_waiting,
    reply_buffer,
)
from everwrite.server.requests.connections.key_samples cimport KeySamples
from everwrite.server.requests.connections.pending cimport pending_enter
from everwrite.server.requests.connections.reply_counts cimport ReplyCounts
from everwrite.server.requests.connections.slots cimport slots_leave
from everwrite.server.requests.connections.sockets cimport (
    close_after_output, connection_send, listener_accept, note_activity, socket_close, socket_dismiss, socket_linger,
    socket_pause, socket_refuse, socket_start, socket_watch,
)
from everwrite.server.requests.connections.subscriptions cimport is_subscription, may_chain
from everwrite.server.requests.connections.tls cimport tls_end, tls_send, tls_start, uses_tls
from everwrite.server.requests.connections.virtual_connections cimport abandon_batch
from everwrite.util.coding cimport buffer_free, put_bytes

import os
from collections import deque

from everwrite.server.commands.handlers.command_table import TABLE as _TABLE

cdef enum:
    ACCEPTS_MAX = 64
    LINGERING_MAX = 64
    EVICTIONS_KEPT = 1024


cdef struct ListenerSource:
    Source source
    void* tls                           # the callable that returns its SSLContext; NULL: plaintext
    bint clustered
    bint sentinel


cdef int WAIT_INDEX = [row.name for row in _TABLE].index("wait")


cdef bint _takes_pushes(const Connection* c) noexcept nogil:
    """Whether pushes may go out now. They follow the replies under way, but do not wait for a blocked command."""
    if not is_open(c) or c.held.active or c.held.spans.size or has_sequel(c):
        return False
    return not must_wait(c) or is_blocked(c) or (is_deferred(c) and c.counts.last_command == WAIT_INDEX)


cdef inline int _send(Connection* c) noexcept nogil:
    return tls_send(c) if uses_tls(c) else connection_send(c)


cdef void _close_socket(Connection* c) noexcept nogil:
    if uses_tls(c):
        tls_end(c)
    socket_close(c)


cdef bint _announce_close(Connection* c) noexcept nogil:
    """Tell the client that a request which crosses the close was not run, so it may go to another node.

    Only clients that have sent EW.DEADLINE EACH get the push: others might take it for a reply. Returns whether it
    was added to the output.
    """
    cdef const char* push = b">1\r\n$7\r\nclosing\r\n"
    if is_open(c) and has_socket(c) and c.session.protocol == 3 and c.session.each_ns:
        return put_bytes(&c.output, push, strlen(push)) == 0
    return False


@cython.final
cdef class Connections:
    """The clients' sockets and listeners of a `Frontend`, which says what the bytes mean.

    `clients_max` bounds the connections; `buffer_bytes_max` the memory of all their buffers together.
    """

    def __cinit__(self, size_t clients_max, size_t buffer_bytes_max):
        self.clients_by_id = {}
        self.reply_counts, self.key_samples = ReplyCounts(), KeySamples()
        self.listeners_by_fd = {}
        self.departed = []
        self.evicted = deque(maxlen=EVICTIONS_KEPT)
        self.clients_max = clients_max
        budget_init(&self.budget, buffer_bytes_max)
        self.wake.kind = SourceKind.SOURCE_WAKE
        self.wake.descriptor = self.wake_write = self.poller = self.spare = -1
        self.poller = poller_open()
        if self.poller < 0:
            raise OSError(errno, f"can't make a poller: {os.strerror(errno)}")
        self.wake.descriptor, self.wake_write = os.pipe()
        os.set_blocking(self.wake.descriptor, False)
        os.set_blocking(self.wake_write, False)
        self.spare = open_file(b"/dev/null", O_RDONLY | O_CLOEXEC)
        if poller_add(self.poller, self.wake.descriptor, &self.wake, Interest.WATCH_READ) < 0:
            raise OSError(errno, f"can't watch a pipe: {os.strerror(errno)}")

    def __dealloc__(self):
        cdef Connection* c = self.first
        cdef Connection* after
        cdef Slot* slot
        vector_free(&self.retired)
        while self.spare_slots != NULL:
            slot, self.spare_slots = self.spare_slots, self.spare_slots.next
            free(slot)
        while c != NULL:
            after = c.lists.next
            if not is_dead(c):
                _close_socket(c)
            connection_free(c)
            c = after
        for descriptor in (self.poller, self.wake.descriptor, self.wake_write, self.spare):
            if descriptor >= 0:
                close(descriptor)
        list_free(&self.touched)
        list_free(&self.ready)
        list_free(&self.dead)
        list_free(&self.handed)
        list_free(&self.asking)
        list_free(&self.held)
        list_free(&self.served)

    # -- for the frontend

    def add_listener(self, sock, tls=None, bint clustered=False, bint sentinel=False):
        """Accept clients from a listening socket; see `Frontend.add_listener`."""
        cdef _Listener listener
        if self.closed or self.draining:
            raise ValueError("the frontend no longer accepts clients")
        sock.setblocking(False)
        listener = _Listener()
        listener.sock = sock
        listener.tls = tls
        listener.watched.tls = NULL if tls is None else <void*>tls
        listener.watched.clustered = clustered
        listener.watched.sentinel = sentinel
        listener.watched.source.kind = SourceKind.SOURCE_LISTENER
        listener.watched.source.descriptor = sock.fileno()
        if poller_add(self.poller, sock.fileno(), &listener.watched, Interest.WATCH_READ) < 0:
            raise OSError(errno, f"can't watch the listening socket: {os.strerror(errno)}")
        self.listeners_by_fd[sock.fileno()] = listener

    def reply(self, uint64_t client_id, bytes data not None):
        """Give the answer that the handler owed to a client. False when the client is gone or is owed none."""
        cdef Client client = self.clients_by_id.get(client_id)
        if client is None or client.closed or not is_deferred(client.connection):
            return False
        if client.connection.pending.state == PENDING_HANDED and is_subscription(client.connection.counts.last_command):
            return False    # a chained command has taken over the deferral
        pending_enter(client.connection, PENDING_NONE)
        self.append(client.connection, data)
        self.flush(client.connection)
        self.make_ready(client.connection)
        return True

    def push(self, Client client not None, bytes data not None):
        """Send an out-of-band message; see `Frontend.push`."""
        cdef Connection* c = client.connection
        cdef size_t unsent
        if c == NULL or not is_open(c):
            return 0
        if put_bytes(&c.pushes, PyBytes_AS_STRING(data), PyBytes_GET_SIZE(data)) < 0:
            return -1
        self.account(c)
        # A round flushes the connections that it has touched.
        if not c.lists.touched and _takes_pushes(c):
            self.flush(c)
        unsent = 0 if is_dead(c) else output_waiting(c) + c.pushes.size
        return -1 if unsent > KEPT_BUFFER_BYTES and not self.has_room(c) else <int64_t>unsent

    def charge_subscriptions(self, Client client not None, int64_t size):
        """See `Frontend.charge_subscriptions`."""
        cdef Connection* c = client.connection
        if c == NULL:
            return True
        budget_add_subscriptions(&self.budget, c, size)
        if size <= 0 or self.has_room(c) or c.share.subscription_bytes <= KEPT_BUFFER_BYTES:
            return True
        budget_add_subscriptions(&self.budget, c, -size)
        return False

    def wake_up(self):
        """Make `fileno` readable, so that there is a tick."""
        if not self.closed and write(self.wake_write, b"w", 1) < 0:
            # The pipe is full: the poller is readable as it is.
            pass

    def close_client(self, uint64_t client_id):
        """Close a connection at once. False when there is none with this id."""
        cdef Connection* c = self.first
        while c != NULL:
            if c.id == client_id and not is_dead(c):
                self.drop(c)
                if not self.ticking:
                    self.reap()
                return True
            c = c.lists.next
        return False

    def dismiss(self, Client client not None):
        """Close a connection between two commands; see `ClientControl.dismiss`."""
        if not client.closed and is_open(client.connection):
            socket_dismiss(client.connection)
            if not client.connection.lists.touched:
                self.flush(client.connection)

    def drain(self):
        """Stop accepting. The following ticks answer what was received and close each connection that is quiet."""
        if self.draining or self.closed:
            return
        self.draining = True
        self._close_listeners()
        write(self.wake_write, b"w", 1)

    def close_all(self):
        """Close every connection and listener at once. Idempotent; the descriptor of `fileno` goes with it."""
        cdef Connection* c = self.first
        if self.closed:
            return
        self.draining = True
        self._close_listeners()
        while c != NULL:
            self.drop(c)
            c = c.lists.next
        self.reap()
        self.closed = True
        close(self.poller)
        self.poller = -1

    def clients(self):
        """The connected clients, a list."""
        cdef Connection* c = self.first
        found = []
        while c != NULL:
            if is_open(c) and has_socket(c):
                found.append(self.client_of(c))
            c = c.lists.next
        return found

    # -- connections

    cdef Reply* begin_reply(self, Connection* c) noexcept nogil:
        cdef Reply* reply = &self.reply_writer
        reply.out = &c.output
        reply.protocol = c.session.protocol
        reply.failed = 0
        reply.limit = c.output.size + budget_reply_room(&self.budget)
        return reply

    cdef void accept(self, Source* listener) noexcept nogil:
        cdef int descriptor, _i
        if self.spare < 0:
            # Another thread took the descriptor that was given up below.
            self.spare = open_file(b"/dev/null", O_RDONLY | O_CLOEXEC)
        for _i in range(ACCEPTS_MAX):
            descriptor = listener_accept(listener.descriptor)
            if descriptor < 0:
                if (errno == EMFILE or errno == ENFILE) and self.spare >= 0:
                    # Out of descriptors: give one up to tell the client, or the listener would stay
                    # readable and keep the loop busy.
                    close(self.spare)
                    descriptor = listener_accept(listener.descriptor)
                    if descriptor >= 0:
                        self.traffic.connections_rejected += 1
                        socket_refuse(descriptor, b"-ERR max number of clients reached\r\n")
                    self.spare = open_file(b"/dev/null", O_RDONLY | O_CLOEXEC)
                return
            if self.refuses_sentinel and (<ListenerSource*>listener).sentinel:
                close(descriptor)
                continue
            self._admit(descriptor, listener)

    cdef bint make_room(self) noexcept nogil:
        """Let all lists have room for one connection more. False: out of memory."""
        cdef size_t needed = self.connected + self.without_socket + self.dead.size + 1
        # A connection becomes ready at most once while the ready ones are being run, hence twice.
        return (
            list_reserve(&self.touched, needed) == 0
            and list_reserve(&self.ready, 2 * needed) == 0
            and list_reserve(&self.dead, needed) == 0
            and list_reserve(&self.handed, needed) == 0
            and list_reserve(&self.asking, needed) == 0
            and list_reserve(&self.held, needed) == 0
            and list_reserve(&self.served, needed) == 0
        )

    cdef void enlist(self, Connection* c) noexcept nogil:
        """Make a connection one of this frontend's."""
        self.newest_id += 1
        self.without_socket += not has_socket(c)
        note_activity(c, self.now_ns)
        c.lists.next = self.first
        if self.first != NULL:
            self.first.lists.previous = c
        self.first = c

    cdef void _admit(self, int descriptor, Source* listener) noexcept nogil:
        cdef const ListenerSource* port = <ListenerSource*>listener
        cdef Connection* c = NULL
        if self.connected >= self.clients_max:
            self.traffic.connections_rejected += 1
            socket_refuse(descriptor, b"-ERR max number of clients reached\r\n")
            return
        if self.make_room():
            c = connection_new(descriptor, self.newest_id + 1)
        if c == NULL or socket_start(c, self.poller, port.clustered, port.sentinel) < 0:
            self.traffic.connections_rejected += 1
            socket_refuse(descriptor, b"-ERR out of memory\r\n")
            if c != NULL:
                connection_free(c)
            return
        self.traffic.connections_received += 1
        self.enlist(c)
        self.connected += 1
        if port.tls != NULL:
            with gil:
                try:
                    if tls_start(c, port.tls, self.client_of(c)) < 0:
                        self.drop(c)
                except MemoryError:     # unhandled, it would leave the connection in plaintext
                    self.drop(c)

    cdef void make_ready(self, Connection* c) noexcept nogil:
        """Go on with what a connection has buffered, without waiting for its socket."""
        if not is_open(c) or (must_wait(c) and not may_chain(c)) or c.socket.paused:
            return
        self.watch(c, c.socket.interest | Interest.WATCH_READ)
        if (c.input.size or has_sequel(c)) and not c.lists.ready:
            c.lists.ready = True
            list_push(&self.ready, c)

    cdef void watch(self, Connection* c, int interest) noexcept nogil:
        if c.socket.interest != interest and has_socket(c) and socket_watch(c, self.poller, interest) < 0:
            self.drop(c)

    cdef bint _reclaim(self, const Connection* c) noexcept nogil:
        evict_largest(self, c)
        return not budget_exceeded(&self.budget)

    cdef void drop(self, Connection* c) noexcept nogil:
        if is_dead(c):
            return
        if c.socket.state == ConnectionState.CONNECTION_LINGERING:
            self.lingering -= 1
        _close_socket(c)
        self.account(c)
        slots_leave(c)
        if has_socket(c):
            self.connected -= 1
        else:
            abandon_batch(c)
            self.without_socket -= 1
            self.collect(c)
        list_push(&self.dead, c)

    cdef void drop_idle(self) noexcept nogil:
        """While draining: close the connections that are blocked or have nothing in flight, not even partly."""
        cdef Connection* c = self.first
        while c != NULL:
            if output_waiting(c) == 0 and (is_blocked(c) or not (must_wait(c) or c.lists.ready or c.input.size)):
                if _announce_close(c):
                    _send(c)
                self.drop(c)
            elif c.session.subscribed and not must_wait(c) and not c.lists.ready:
                # It may never catch up with its messages.
                self.drop(c)
            c = c.lists.next

    cdef void recheck_full(self) noexcept nogil:
        cdef Connection* c = self.first
        self.recheck_ns = 0
        while c != NULL:
            if c.socket.full_ns and is_open(c):
                self.watch(c, c.socket.interest | Interest.WATCH_READ)
            c = c.lists.next

    cdef void flush(self, Connection* c) noexcept nogil:
        """Send what waits, and watch for what the connection's state makes of the rest."""
        cdef size_t before
        cdef int sent
        if c.held.active:
            self.watch(c, c.socket.interest & ~Interest.WATCH_WRITE)
            return
        if not has_socket(c):
            self.collect(c)
            return
        if c.session.muted:
            # What an earlier flush has counted is from before CLIENT REPLY, or a push.
            output_retract(c, c.socket.sent + c.scan.counted)
            session_end_skip(c)
        if c.pushes.size and _takes_pushes(c):
            self.append_pushes(c)
            if is_dead(c):
                return
        if c.socket.dismissed and is_open(c) and not (
            must_wait(c) or c.held.spans.size or has_sequel(c)
        ):
            _announce_close(c)
            close_after_output(c)
        before = output_waiting(c)
        self.reply_counts.count(c)
        sent = _send(c)
        self.reply_counts.note_sent(c)
        if sent < 0 or (sent and c.socket.dismissed and is_blocked(c)):
            self.drop(c)
            return
        self.traffic.bytes_sent += before - output_waiting(c)
        if output_waiting(c) < before:
            note_activity(c, monotonic_ns())
        self.account(c)
        if c.socket.paused and output_waiting(c) <= OUTPUT_SOFT_BYTES_MAX // 2:
            socket_pause(c, False)
            self.unpaused |= c.run.first != NULL
            self.make_ready(c)
        if sent == 0 and (c.socket.paused or c.socket.state == ConnectionState.CONNECTION_CLOSING):
            # The client may not read before it has sent its whole pipeline.
            self.watch(c, Interest.WATCH_READ | Interest.WATCH_WRITE)
        elif sent == 0:
            self.watch(c, c.socket.interest | Interest.WATCH_WRITE)
        elif c.socket.state == ConnectionState.CONNECTION_CLOSING:
            # Closing a socket with unread input resets it, and the peer may lose the reply: shut our
            # half, and throw away what comes until the peer closes too.
            if self.lingering >= LINGERING_MAX:
                self.drop(c)
                return
            self.lingering += 1
            if uses_tls(c):
                tls_end(c)
            socket_linger(c)
            self.watch(c, Interest.WATCH_READ)
        elif c.socket.interest & Interest.WATCH_WRITE:
            self.watch(c, c.socket.interest & ~Interest.WATCH_WRITE)

    cdef void append_pushes(self, Connection* c) noexcept nogil:
        if put_bytes(&c.output, c.pushes.data, c.pushes.size) < 0:
            self.drop(c)
        c.pushes.size = 0
        if c.pushes.capacity > KEPT_BUFFER_BYTES:
            buffer_free(&c.pushes)

    cdef void collect(self, Connection* c) noexcept nogil:
        """Look whether replies of a connection without a socket can be handed out."""
        if not c.lists.served:
            c.lists.served = True
            list_push(&self.served, c)

    # -- Python's part

    cdef Client client_of(self, Connection* c):
        cdef Client client = self.clients_by_id.get(c.id)
        if client is None:
            client = Client.__new__(Client)
            client.connection = c
            client.id = c.id
            client.address = (<bytes>c.socket.peer).decode()
            client.local_address = (<bytes>c.socket.local).decode()
            client.created = c.socket.created_ms / 1000
            client.name = client.lib_name = client.lib_version = ""
            self.clients_by_id[c.id] = client
        return client

    cdef void append(self, Connection* c, bytes data):
        if put_bytes(reply_buffer(c), PyBytes_AS_STRING(data), PyBytes_GET_SIZE(data)) < 0:
            self.drop(c)
        else:
            self.account(c)

    cdef object reap(self):
        """Free the connections that died, when no list holds them any more."""
        cdef size_t i, kept = 0, waiting = 0
        cdef Connection* c
        cdef Client client
        if self.dead.size == 0:
            return
        for i in range(self.ready.size):
            if not is_dead(self.ready.items[i]):
                self.ready.items[kept] = self.ready.items[i]
                kept += 1
        self.ready.size = kept
        for i in range(self.dead.size):
            c = self.dead.items[i]
            if is_parked(c) or c.held.active or c.lists.served or is_blocked(c):
                # A list holds it until its answer comes or is given up.
                self.dead.items[waiting] = c
                waiting += 1
                continue
            client = self.clients_by_id.pop(c.id, None)
            if client is not None:
                client.connection = NULL
                if c.session.subscribed or c.session.tracking:
                    self.departed.append(client)
            if c.lists.previous != NULL:
                c.lists.previous.lists.next = c.lists.next
            else:
                self.first = c.lists.next
            if c.lists.next != NULL:
                c.lists.next.lists.previous = c.lists.previous
            connection_free(c)
        self.dead.size = waiting

    def _close_listeners(self):
        cdef _Listener listener
        for listener in self.listeners_by_fd.values():
            poller_remove(self.poller, listener.watched.source.descriptor)
            listener.sock.close()
        self.listeners_by_fd.clear()


cdef class _Listener:
    # The poller holds the address of `watched`: the object lives as long as it is watched.
    cdef ListenerSource watched
    cdef object tls
    cdef object sock
