"""One data request from its parsing to its response. Sans-I/O.

`Execution` adds to an operation's handler what all data routes share: the consistency level, the session token,
Idempotency-Key, errors, and the headers for caches.
"""

import hashlib
from collections.abc import Callable, Mapping, Sequence
from functools import partial
from typing import TYPE_CHECKING, Any, Final

from everwrite import errors
from everwrite.server.commands.handlers.command_table import keys_of, row_of, with_stored_keys
from everwrite.server.commands.resp.decoding import ReplyError, decode
from everwrite.server.commands.types.folders import type_modules
from everwrite.server.common.settings.consistency import Level
from everwrite.server.common.settings.token_keys import tokens_of
from everwrite.server.requests.deferred.intake import Result
from everwrite.server.requests.rpc.remote import request_of
from everwrite.server.services.web.data import batch_operation, value_operations
from everwrite.server.services.web.data.operations import Call, Command, Operation, reply_of
from everwrite.server.services.web.data.value_operations import CONTEXT_HEADER
from everwrite.server.services.web.error_responses import bad_request, error_of, response_to
from everwrite.server.services.web.specs import UNPARSED, decode_json, parse_key, parse_query, parse_segment
from everwrite.server.services.web.transport.responses import etag_of
from everwrite.server.services.web.transport.text import Reply

if TYPE_CHECKING:
    from everwrite.server.services.web.node import HttpNode

__all__ = [
    "OPERATIONS",
    "REVALIDATE",
    "TAGGED_BYTES_MAX",
    "TOKEN_HEADER",
    "Execution",
    "decoded",
]

_MODULES: Final = value_operations, *type_modules("routes.py"), batch_operation
OPERATIONS: Final[tuple[Operation, ...]] = tuple(operation for module in _MODULES for operation in module.OPERATIONS)
TOKEN_HEADER: Final = b"x-everwrite-token"
IDEMPOTENCY_KEY_BYTES_MAX: Final = 255
# Hashing more would hold up other requests. At SERIAL, where preconditions need the tag, there is no limit.
TAGGED_BYTES_MAX: Final = 1 << 20

# The error codes that `everwrite_http_refusals_total` counts.
_REPLICA_ERRORS: Final[Mapping[type, str]] = {
    errors.Recovering: "recovering",
    errors.Unavailable: "too_few_replicas",
    errors.ReadTimeout: "read_timeout",
    errors.WriteTimeout: "write_timeout",
}
_NO_QUERY: Final[Mapping[str, Any]] = {}
REVALIDATE: Final = b"cache-control", b"no-cache"
_NO_STORE: Final = b"cache-control", b"no-store"
_VARY: Final = b"vary", b"Authorization, X-Everwrite-Token"
_SERIAL: Final = Level.SERIAL


def decoded(reply: bytes) -> Any:
    """The value of a RESP3 reply. Raises the exception for an error reply."""
    value = decode(reply)
    if isinstance(value, ReplyError):
        raise error_of(str(value))
    return value


class Execution:
    """Steps through one request: `begin`, then `resume` with the reply to each command, until one gives a `Reply`.

    Attributes:
        level, positions, within_ms, cached: How to run the next command; see `Intake.execute`.
    """

    __slots__ = (
        "_ages", "_call", "_fresh_ms", "_home", "_node", "_once", "_operation", "_steps", "cached", "level",
        "positions", "within_ms",
    )  # fmt: skip

    def __init__(self, node: HttpNode, operation: Operation) -> None:
        self._node, self._operation = node, operation
        self.level = _SERIAL
        self.positions: dict[int, int] | None = None
        self.within_ms = 0
        self.cached = False
        self._ages: Mapping[str, float] = {}
        self._fresh_ms = 0  # how long an edge cache may keep the response
        self._home: str | None = None
        self._once = b""

    def begin(
        self,
        segments: Sequence[bytes],
        query: bytes,
        headers: Mapping[bytes, bytes],
        body: bytes,
        user: bytes,
        authorize: Callable[[bytes, Command], None],
    ) -> Command | Reply:
        """Parse the request, and return its first command. `authorize(user, command)` raises `ApiError`."""
        try:
            self._call = call = self._parse(segments, query, headers, body, partial(authorize, user))
            if self._operation.method == "GET":
                self._plan_caching(call)
            elif b"idempotency-key" in headers:
                self._once = _request_id(user, headers[b"idempotency-key"])
            if TOKEN_HEADER in headers:
                self.positions = tokens_of(self._node.store).decode(headers[TOKEN_HEADER])
            if CONTEXT_HEADER in headers and self._operation is value_operations.put_value:
                tokens_of(self._node.store).decode(headers[CONTEXT_HEADER])
        except Exception as error:
            return self._with_home(response_to(error))
        self._steps = self._operation.handler(call)
        return self._step(None)

    def resume(self, reply: bytes) -> Command | Reply:
        """Go on with the reply to the last command."""
        self.cached = False
        return self._step(reply)

    def resume_session(self, result: Result) -> Command | Reply:
        """As `resume`, with what `Intake.execute` returns."""
        self.positions, self._ages = result.positions, result.ages
        return self.resume(result.reply)

    def _parse(
        self,
        segments: Sequence[bytes],
        query: bytes,
        headers: Mapping[bytes, bytes],
        body: bytes,
        authorize: Callable[[Command], None],
    ) -> Call:
        operation, node = self._operation, self._node
        keyed = len(segments) > 3
        key = parse_key(segments[3]) if keyed else b""
        if keyed and operation.method != "GET":
            self._home = node.homes.home_of(node.frontend.key_map.stored(0, key))
        parameters = parse_query(query, operation.spec.query) if query else _NO_QUERY
        self.within_ms = parameters.get("max_staleness", 0)
        kind = operation.spec.body
        return Call(
            key,
            parse_segment(segments[5]) if len(segments) > 5 else b"",
            parameters,
            headers,
            body if kind is None or kind in UNPARSED else decode_json(body, kind),
            parameters.get("consistency") or (node.coordination.level_of((key,)) if keyed else None),
            authorize,
        )

    def _plan_caching(self, call: Call) -> None:
        """Only a read that asks for nothing in particular may be answered from a cache, or be kept in one."""
        max_age_ms = self._node.coordination.max_age_ms(call.key)
        if not max_age_ms or self.within_ms or "consistency" in call.query or TOKEN_HEADER in call.headers:
            return
        if call.level is not None and not call.level.of_regions:
            self._fresh_ms = max_age_ms
            wish = call.headers.get(b"cache-control", b"").lower()
            self.cached = not any(each in wish for each in (b"no-cache", b"no-store", b"max-age"))

    def _step(self, reply: bytes | None) -> Command | Reply:
        try:
            try:
                value = None if reply is None else decoded(reply)
            except errors.WrongTypeError as error:
                command = self._steps.throw(error)
            else:
                command = self._steps.send(value)
        except StopIteration as end:
            return self._finish(reply_of(end.value))
        except Exception as error:
            return self._fail(error)
        call, coordination, key_map = self._call, self._node.coordination, self._node.frontend.key_map
        if key_map.is_mixed(0):
            command = with_stored_keys(command, key_map, 0)
        self.level = call.level or coordination.level_of(keys_of(command))
        if self.cached:
            # The age in this node's cache and the age in an edge cache add up.
            self._fresh_ms -= coordination.cached_age_ms(key_map.stored(0, call.key), request_of(command), self.level)
        if self._once and (row := row_of(command)) is not None and row.writes:
            return (b"EW.ONCE_BATCH" if row.name == "ew.batch" else b"EW.ONCE", self._once, *command)
        return command

    def _fail(self, error: Exception) -> Reply:
        coordination = self._node.coordination
        if isinstance(error, errors.Recovering):
            error.required, error.alive = coordination.replica_counts(self._call.key, self.level)
        if (code := _REPLICA_ERRORS.get(type(error))) is not None:
            coordination.refusals[code] += 1
        return self._finish(response_to(error))

    def _finish(self, reply: Reply) -> Reply:
        status, headers, _ = reply
        if self.positions is not None and status < 500:
            headers.append((TOKEN_HEADER, tokens_of(self._node.store).encode(self.positions)))
        if self._operation.method != "GET":
            return self._with_home(reply)
        if self.within_ms and status == 200:
            ages = ", ".join(f"{region}={age * 1000:.0f}" for region, age in sorted(self._ages.items()))
            headers.append((b"x-everwrite-age", ages.encode()))
        return self._for_caches(reply)

    def _with_home(self, reply: Reply) -> Reply:
        if self._home is not None:
            reply.headers.append((b"x-everwrite-home", self._home.encode()))
        return reply

    def _for_caches(self, reply: Reply) -> Reply:
        status, headers, body = reply
        if self._fresh_ms >= 1000 and status in (200, 204, 404):
            headers += (b"cache-control", b"max-age=%d, must-revalidate" % (self._fresh_ms // 1000)), _VARY
        else:
            headers.append(REVALIDATE if self.positions is None else _NO_STORE)
        if status != 200 or (len(body) > TAGGED_BYTES_MAX and self.level is not _SERIAL):
            return reply
        tag = etag_of(body)
        headers.append((b"etag", tag))
        wanted = self._call.headers.get(b"if-none-match")
        if wanted is not None and (wanted == b"*" or tag in wanted):
            return Reply(304, [each for each in headers if each[0] != b"content-type"])
        return reply


def _request_id(user: bytes, idempotency_key: bytes) -> bytes:
    """The id for EW.ONCE: a slot that is this user's alone, and the number 1."""
    if not 1 <= len(idempotency_key) <= IDEMPOTENCY_KEY_BYTES_MAX:
        raise bad_request(f"Idempotency-Key must have 1 to {IDEMPOTENCY_KEY_BYTES_MAX} bytes")
    slot = hashlib.blake2b(b"%d %s%s" % (len(user), user, idempotency_key), digest_size=10).digest()
    return slot + (1).to_bytes(6)
