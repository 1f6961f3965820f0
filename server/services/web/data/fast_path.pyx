"""Serves data requests without Starlette and without a task: their commands go to the reactor a round at a time.

It takes a request only if nothing stands in its way. All others, and so every refusal but that for overload, are left
to the ASGI application. Both run the same `Execution`, with one shortcut: for a GET or PUT of a value without options,
the command and the successful response are built here.
"""

cimport cython
from libc.string cimport memchr, strlen

from everwrite.server.services.web.transport.parser cimport ParsedRequest
from everwrite.util.arguments cimport slice_bytes
from everwrite.util.coding cimport Buffer, buffer_free, buffer_init, buffer_slice, put_bytes
from everwrite.util.decimals cimport write_decimal

from functools import partial

from everwrite.server.common.settings.consistency import Level
from everwrite.server.common.util.callers import CALLER, http_caller
from everwrite.server.requests.overload.admission_queue import BUSY
from everwrite.server.requests.rpc.error_replies import error_reply as command_error
from everwrite.server.requests.rpc.rpc import no_answer
from everwrite.server.services.web.error_responses import ApiError
from everwrite.server.services.web.data.execution import OPERATIONS, REVALIDATE, TAGGED_BYTES_MAX, Execution
from everwrite.server.services.web.guard import ISOLATION
from everwrite.server.services.web.data.operations import KEY, RAW_TYPE
from everwrite.server.services.web.transport.responses import etag_of
from everwrite.server.services.web.specs import KEY_BYTES_MAX, parse_key
from everwrite.server.services.web.transport.text import Reply, error_reply
from everwrite.server.services.web.data.value_operations import get_value, put_value

cdef int OF_REGIONS = Level.GLOBAL_QUORUM
cdef object OVERLOADED = error_reply(503, "overloaded", BUSY, retry=True, outcome="not applied")
OVERLOADED.headers.extend(ISOLATION)
cdef object WRITTEN = (204, ISOLATION, b"")
# The headers that operations read.
cdef frozenset OPTIONS = frozenset(
    [b"cache-control", *[header.name.lower().encode() for each in OPERATIONS for header in each.spec.headers]]
)
# Operations on one key, by their method and the segments of their path behind the key; None stands for a name.
cdef dict BY_SHAPE = {
    (each.method, *[None if part.startswith("{") else part.encode() for part in each.path.split("/")[4:]]): each
    for each in OPERATIONS
    if each.path.startswith("/v1/keys/")
}


cdef object _find(str method, list segments):
    if method == "HEAD":
        method = "GET"
    if len(segments) == 4:
        return BY_SHAPE.get((method,))
    found = BY_SHAPE.get((method, *segments[4:]))
    return BY_SHAPE.get((method, segments[4], None)) if found is None and len(segments) == 6 else found


cdef int _put_bulk(Buffer* out, bytes word) noexcept:
    """Append a bulk string. Nonzero: out of memory."""
    cdef unsigned char digits[24]
    return (
        put_bytes(out, b"$", 1)
        or put_bytes(out, digits, write_decimal(digits, len(word)))
        or put_bytes(out, b"\r\n", 2)
        or put_bytes(out, <const char*>word, len(word))
        or put_bytes(out, b"\r\n", 2)
    )


cdef bytes _get_or_set(bytes key, bytes value):
    """The command SET, or GET if `value` is None."""
    cdef const char* head = b"*2\r\n$3\r\nGET\r\n"
    cdef Buffer out
    if value is not None:
        head = b"*3\r\n$3\r\nSET\r\n"
    buffer_init(&out)
    try:
        if put_bytes(&out, head, strlen(head)) or _put_bulk(&out, key) or value is not None and _put_bulk(&out, value):
            raise MemoryError("out of memory")
        return slice_bytes(buffer_slice(&out))
    finally:
        buffer_free(&out)


@cython.final
cdef class _Request:
    """A request under way. The reactor calls it with the reply to each command."""

    cdef DataFastPath path
    cdef ParsedRequest request
    cdef list segments
    cdef object operation, user, respond, execution
    cdef bytes caller

    def __call__(self, bytes reply not None):
        try:
            response = self._shortcut(reply) if self.execution is None else None
            if response is None:
                response = self._resume(reply)
        except Exception as error:
            response = error
        if response is not None:
            self.respond(response)

    cdef object _shortcut(self, bytes reply):
        if self.operation is put_value:
            return WRITTEN if reply == b"+OK\r\n" else None
        if not reply.startswith(b"$") or len(reply) > TAGGED_BYTES_MAX:
            return None
        cdef const char* text = reply
        value = reply[<const char*>memchr(text, c'\n', len(reply)) - text + 1 : len(reply) - 2]
        return 200, [RAW_TYPE, REVALIDATE, (b"etag", etag_of(value)), *ISOLATION], value

    cdef object _resume(self, bytes reply):
        """The response, or None if another command is under way."""
        if self.execution is None:
            self.begin()
        step = self.execution.resume(reply or command_error(no_answer(writes=self.operation.method != "GET")))
        if isinstance(step, Reply):
            step.headers.extend(ISOLATION)
            return step
        if not self.submit(step):
            raise AssertionError("a further command of a request needs a task")
        return None

    cdef object begin(self):
        cdef ParsedRequest request = self.request
        self.execution = Execution(self.path.node, self.operation)
        body = b"".join(request.body)
        return self.execution.begin(self.segments, request.query, request.fields, body, self.user, self.path.authorize)

    cdef bint submit(self, command) except -1:
        self.path.submitted = True
        previous = CALLER.set(self.caller)
        try:
            return self.path.node.intake.submit(command, self.execution.level, self, cached=self.execution.cached)
        finally:
            CALLER.reset(previous)


@cython.final
cdef class DataFastPath:
    """An `adapter.FastPath` for the operations on one key."""

    cdef object node, frontend, guard, gate, authorize, timeout_seconds
    # Bound methods, so that a request looks none up.
    cdef object check, is_low, level_of_keys, max_age_ms, home_of, submit
    cdef bint submitted
    # What holds for the rest of a round, in which nothing else runs.
    cdef int crowded                    # -1: not known yet
    cdef dict users                     # by method, certificate and headers

    def __cinit__(self, node, guard):
        self.node, self.frontend, self.guard, self.gate = node, node.frontend, guard, node.coordination.gate
        self.check, self.is_low = node.access.policy.check, node.frontend.shedding.is_low
        self.level_of_keys, self.max_age_ms = node.frontend.level_of_keys, node.coordination.max_age_ms
        self.home_of, self.submit = node.homes.home_of, node.remote.submit
        self.timeout_seconds = node.config.request_timeout_ms / 1000
        # A denial makes `start` decline. The application then refuses the request, and audits that.
        self.authorize = partial(guard.authorize, client=None)
        self.crowded, self.users = -1, {}

    def flush(self):
        """End a round, and run its commands."""
        self.crowded = -1
        self.users.clear()
        if self.submitted:
            self.submitted = False
            self.node.intake.flush()

    def start(self, ParsedRequest request not None, bint certified, str address, respond):
        """Begin a complete request, unless it needs the application; see `adapter.FastPath`."""
        cdef _Request begun
        cdef bytes key
        if not request.path.startswith(b"/v1/keys/"):
            return False
        cdef list segments = request.path.split(b"/")
        operation = _find(request.method, segments)
        if operation is None:
            return False
        key = segments[3]
        if memchr(<const char*>key, c'%', len(key)) != NULL or len(key) > KEY_BYTES_MAX:
            try:
                key = parse_key(key)
            except ApiError:
                return False
        if self.crowded < 0:
            self.crowded = self.gate.crowded
        if self.crowded:
            return self._refuse_if_overloaded(key, address.rpartition(":")[0], respond)
        if self.is_low(key):
            return False
        user = self._user_of(request, certified)
        if user is None or self.check(user, [key if each is KEY else each for each in operation.right]):
            return False
        begun = _Request.__new__(_Request)
        begun.path, begun.request, begun.segments = self, request, segments
        begun.operation, begun.user, begun.respond = operation, user, respond
        begun.caller = http_caller(address, user)
        if self._take_shortcut(begun, key):
            return True
        first = begun.begin()
        if isinstance(first, Reply) or begun.execution.positions is not None or begun.execution.within_ms:
            return False
        return begun.submit(first)

    cdef bint _refuse_if_overloaded(self, bytes key, host, respond) except -1:
        """While requests wait for admission none may overtake them, and a refusal has to be cheap."""
        if self.gate.turns_away([key], host):
            respond(OVERLOADED)
            return True
        self.gate.expect()
        return False

    cdef object _user_of(self, ParsedRequest request, bint certified):
        asked = (request.method, certified, *[each for each in request.headers if each[0] != b"content-length"])
        user = self.users.get(asked)
        if user is None:
            user = self.users[asked] = self.guard.user_of(request.method, request.fields, certified=certified)
        return user

    cdef bint _take_shortcut(self, _Request begun, bytes key) except -1:
        cdef ParsedRequest request = begun.request
        if request.query or not OPTIONS.isdisjoint(request.fields):
            return False
        key = self.frontend.key_map.stored(0, key)
        if begun.operation is get_value and not self.max_age_ms(key):
            text = _get_or_set(key, None)
        elif begun.operation is put_value and self.home_of(key) is None:
            text = _get_or_set(key, b"".join(request.body))
        else:
            return False
        level = self.level_of_keys((key,))
        if level >= OF_REGIONS:
            return False
        self.submitted = True
        self.submit(text, level, self.timeout_seconds, begun, False, begun.caller)
        return True
