"""Requests to other nodes, of any region: the glue between the reactor's tick, HTTP and the peer links.

The tick's batches take command_links.pyx. What Python asks another node for by itself (a part of a scan,
an HTTP request) is a *call*. Numbers of calls lie above those of the tick's batches.
"""

import logging
from collections.abc import Awaitable, Callable, Mapping, Sequence
from functools import partial
from typing import TYPE_CHECKING, Any, Final

import msgspec
import trio
from msgspec.structs import replace

from everwrite.errors import EverwriteError, Unavailable, WriteTimeout
from everwrite.server.commands.resp.decoding import error_text
from everwrite.server.commands.resp.resp import encode
from everwrite.server.common.settings.consistency import Level
from everwrite.server.common.util.callers import CALLER, call_for
from everwrite.server.common.util.spawning import spawn
from everwrite.server.replication.protocol.effects import ForwardAnswered, ForwardLost, ForwardReceived
from everwrite.server.replication.protocol.wire.messages import Forward
from everwrite.server.replication.protocol.wire.request_flags import BLOCKING, CALL, CALL_WRITES, CONTEXT
from everwrite.server.replication.protocol.wire.request_kinds import (
    ACCEPTOR,
    COMMANDS,
    HOLD,
    REGION,
    RELAY,
    SERIAL,
    WITH_STATES,
)
from everwrite.server.replication.replicator.commit_waits import CommitWaits
from everwrite.server.replication.replicator.network.watchdog import Watchdog
from everwrite.server.requests.reactor.callers import CallerRuns, sole_caller
from everwrite.server.requests.rpc.command_links import CommandLinks
from everwrite.server.requests.rpc.error_replies import exception_of
from everwrite.server.requests.rpc.node_choice import NodeChoice
from everwrite.server.requests.rpc.outbound import Outbound
from everwrite.server.requests.rpc.pending_calls import FIRST_CALL, PendingCalls
from everwrite.server.requests.rpc.rpc import Outcome, Server, no_answer, not_done, seconds_until

if TYPE_CHECKING:
    from everwrite.server.replication.leadership.commit_gate import Awaited
    from everwrite.server.requests.reactor.frontend import Frontend

__all__ = ["Remote", "request_in", "request_of"]

logger = logging.getLogger("everwrite.forward")

# Of what a call may take the part that the target gets: it can say more than that it hasn't answered.
TARGETS_PART: Final = 0.9
# Requests with key states.
_PUSHES: Final = frozenset((REGION, HOLD, SERIAL, ACCEPTOR))
_ENDED: Final = b"+OK\r\n"


class _Reply:
    """A context that answers a call when it ends: with `data`, or as the error that ended it demands."""

    def __init__(self, answer: Callable[[bytes, bool, str], object]) -> None:
        self.data = b""
        self._answer = answer

    def __enter__(self) -> _Reply:
        return self

    def __exit__(self, _kind: object, error: BaseException | None, _traceback: object) -> bool:
        refused = ""
        if isinstance(error, WriteTimeout):
            # It may have been done. No answer says so; what is refused is done by another node.
            logger.debug("a request of another node has an unknown outcome")
        elif isinstance(error, EverwriteError):
            refused = str(error)[:1000]
        elif isinstance(error, Exception):
            # A defect, reached by what another node has sent: it must not be a way to end this one.
            logger.error("a request of another node failed [event=internal]", exc_info=error)
        elif error is not None:
            return False
        self._answer(self.data, False, refused)
        return True


class Remote:
    """Sends and serves requests between nodes. `outbound` is that of `frontend`.

    `servers` carries out calls of other nodes, by kind: a payload, and how many seconds it may take, to an answer. An
    `EverwriteError` of theirs says that nothing was done, but for `WriteTimeout`. `choice` is told how long nodes of
    other regions take. `watchdog` says when a stall defers timeouts. `detours()` gives the neighbour that relays calls
    to each node without a usable link.
    """

    def __init__(
        self,
        frontend: Frontend,
        outbound: Outbound,
        *,
        node: str,
        choice: NodeChoice,
        watchdog: Watchdog | None = None,
        commits: CommitWaits | None = None,
        state_seconds: float = 0.0,
        detours: Callable[[], Mapping[str, str]] = dict,
    ) -> None:
        self.choice, self.watchdog = choice, watchdog or Watchdog()
        # Key states leave only once committed. Those of a request were read at most `state_seconds` before it is sent.
        self.commits, self.state_seconds = CommitWaits() if commits is None else commits, state_seconds
        self.servers: dict[int, Server] = {RELAY: self._relay}
        # Frequent calls that never wait, by kind: a payload to its answer. They need no task.
        self.instant_servers: dict[int, Callable[[bytes], bytes]] = {}
        self._batches = batches = outbound.batches
        self._commands = CommandLinks(frontend, batches, self._handle_call, node.encode())
        self.handle, self.submit, self.forwarded = self._commands.handle, self._commands.submit, batches.forwarded
        self.request_base = batches.request_base
        self._frontend = frontend
        self._carrier = outbound.transport
        self.node, self._detours = node, detours
        self._pending = PendingCalls(choice, self.watchdog)
        self._blocked: dict[tuple[int, int], int] = {}  # tokens by connection and number
        self._nursery: trio.Nursery | None = None

    async def run(self) -> None:
        """Serve the calls of other nodes and time out this node's, until cancelled."""
        async with trio.open_nursery() as nursery:
            self._nursery = nursery
            await self._pending.run()

    # -- this node asks ---------------------------------------------------------------------------

    def call(
        self, node: str, kind: int, payload: bytes, seconds: float, done: Callable[[Outcome], object], **how: int
    ) -> None:
        """Have a node (this one, too) carry out a request; `done` is called once, later.

        `how`: `level`, `protocol` and `flags` of commands.
        """
        caller = CALLER.get()
        number = self._pending.add(
            node, kind, len(payload), seconds, partial(call_for, caller, done) if caller else done
        )
        timeout_ms = max(1, min(86_400_000, int(seconds * 1000 * TARGETS_PART)))
        level, protocol, flags = how.get("level", 0), how.get("protocol", 2), how.get("flags", 0)
        callers = sole_caller(caller, b"" if node == self.node else self.node.encode())
        forward = Forward(number, kind, level, protocol, timeout_ms, 1, payload, flags, callers=callers)
        awaited = self.commits.exported(trio.current_time() - self.state_seconds) if kind in _PUSHES else None
        if awaited is not None and self._nursery is not None:
            spawn(self._nursery, self._send_committed, node, forward, awaited, trio.current_time())
        else:
            self._send(node, forward)

    def _send(self, node: str, forward: Forward) -> None:
        if node == self.node:
            self._serve(forward, partial(self._pending.answered, forward.number))
        elif via := self._detours().get(node):
            request = msgspec.msgpack.encode((node, forward))
            self._carrier.forward(via, replace(forward, kind=RELAY, requests=request, flags=0))
        else:
            self._carrier.forward(node, forward)

    async def _relay(self, payload: bytes, seconds: float) -> bytes:
        """Make a neighbour's call, on a direct link only."""
        node, forward = msgspec.msgpack.decode(payload, type=tuple[str, Forward])
        done, outcome = _awaitable()
        number = self._pending.add(node, forward.kind, len(forward.requests), seconds, done)
        timeout_ms = max(1, int(seconds * 1000 * TARGETS_PART))
        self._carrier.forward(node, replace(forward, number=number, timeout_ms=timeout_ms))
        if (found := await outcome()).data is not None:
            return found.data
        if found.sent:
            raise no_answer(writes=True)
        raise Unavailable(found.refused or f"{self.node} has no link to {node}", required=1, alive=0)

    async def _send_committed(self, node: str, forward: Forward, awaited: Awaited, began: float) -> None:
        committed = await self.commits.committed(awaited, forward.timeout_ms / 1000)
        left_ms = forward.timeout_ms - int((trio.current_time() - began) * 1000)
        if committed and left_ms > 0:
            self._send(node, replace(forward, timeout_ms=left_ms))
        else:
            self._pending.end(forward.number, Outcome(None, sent=False))

    async def ask(self, node: str, kind: int, payload: bytes, seconds: float, **how: int) -> Outcome:
        """`call`, and wait for the outcome."""
        done, outcome = _awaitable()
        self.call(node, kind, payload, seconds, done, **how)
        return await outcome()

    async def route(
        self, key: bytes, kind: int, payload: bytes, *, writes: bool, seconds: float, level: Level = Level.ONE
    ) -> bytes:
        """Call the node that runs commands on a key at a level. The reactor routes, parks and retries it like these.

        Raises `Unavailable` (nothing was done), `ReadTimeout`, or `WriteTimeout` if a write may have been executed.
        """
        deadline, token = trio.current_time() + seconds, self._batches.next_token()
        outcomes: list[Outcome] = []

        def ended(batch: int, outcome: Outcome) -> None:
            outcomes.append(outcome)
            if outcome.data is not None or (outcome.sent and (writes or trio.current_time() >= deadline)):
                self._frontend.batches.forwarded(batch, _ENDED)
            else:
                self._frontend.batches.forward_lost(batch, sent=False)

        def send(batch: int, node: str) -> None:
            self.call(node, kind, payload, seconds_until(deadline), partial(ended, batch))

        self._batches.calls[token] = partial(call_for, CALLER.get(), send)
        try:
            text, flags = request_of([b"EXISTS", key]), CALL | writes * CALL_WRITES
            reply, _ = await self.run_pipeline(text, level, 2, seconds, token=token, flags=flags, roams=True)
        finally:
            del self._batches.calls[token]
        if data := next((each.data for each in outcomes if each.data), None):
            return data
        if outcomes and outcomes[-1].refused and reply.startswith(b"-UNAVAILABLE"):
            raise not_done(outcomes[-1].refused)
        raise exception_of(error_text(reply)) if reply[:1] == b"-" else no_answer(writes=writes)

    def run_commands(
        self,
        text: bytes,
        level: int,
        protocol: int,
        seconds: float,
        done: Callable[[bytes, int], object],
        *,
        flags: int = 0,
    ) -> None:
        """Run commands as a client of this node does that has turned the cache off, wherever their keys are.

        `done` gets the replies, later, and a mask of the other members that have run writes among them.
        """

        def finish(replies: bytes, _refused: bool, wrote_at: int) -> None:
            call_for(caller, done, replies, wrote_at)

        caller = CALLER.get()
        # The caller waits for the replies however long they take, so no write can come too late.
        self._commands.run(text, level, protocol, seconds, finish, flags=flags, roams=True, bypass=True)

    async def run_anywhere(self, text: bytes, level: int, protocol: int, seconds: float, *, flags: int = 0) -> bytes:
        """As `run_commands`, but returns the replies."""
        return await self.run_here(text, level, protocol, seconds, flags=flags, roams=True) or b""

    async def run_here(self, text: bytes, level: int, protocol: int, seconds: float, **options: Any) -> bytes | None:
        """As `run_pipeline`, but returns the replies, or None if another node has to run the commands."""
        replies, refused = await self.run_pipeline(text, level, protocol, seconds, **options)
        return None if refused else replies

    async def run_pipeline(
        self, text: bytes, level: int, protocol: int, seconds: float, *, roams: bool = False, **options: Any
    ) -> tuple[bytes, bool]:
        """Run commands as a client of this node does, by default only here. `options`: see `serve_forward`.

        Returns the replies, and whether the commands without one were refused.
        """
        over = trio.Event()
        found: list[tuple[bytes, bool]] = []

        def done(replies: bytes, refused: bool, _wrote_at: int) -> None:
            found.append((replies, refused))
            over.set()

        self._commands.run(text, level, protocol, seconds, done, roams=roams, bypass=roams, expires=True, **options)
        self._frontend.serve()
        await over.wait()
        return found[0]

    # -- what comes from links --------------------------------------------------------------------

    def _handle_call(self, effect: ForwardReceived | ForwardAnswered | ForwardLost) -> None:
        match effect:
            case ForwardReceived(connection, forward) if forward.flags & BLOCKING:
                self._serve_blocking(connection, forward)
            case ForwardReceived(connection, forward):
                self._serve(forward, partial(self._carrier.answer, connection, forward.number))
            case ForwardLost(number, sent) if number >= FIRST_CALL:
                self._pending.end(number, Outcome(None, sent=sent))
            case ForwardLost(number, sent):
                self._frontend.batches.forward_lost(number, sent=sent)
            case ForwardAnswered(_, answer):
                self._pending.answered(answer.number, answer.replies, answer.more, answer.refused)

    # -- other nodes ask --------------------------------------------------------------------------

    def serve_batch(
        self, forward: Forward, answer: Callable[[bytes, bool, str, int], object], options: dict[str, Any]
    ) -> int:
        """As `CommandLinks.serve`. Returns the batch's token."""
        self._commands.serve(token := self._batches.next_token(), forward, answer, options)
        return token

    def _serve(self, forward: Forward, answer: Callable[[bytes, bool, str], object]) -> None:
        if forward.kind == COMMANDS:
            self._serve_commands(self._batches.next_token(), forward, answer)
        elif self._nursery is not None and forward.kind in self.instant_servers:
            with _Reply(answer) as reply:
                reply.data = self.instant_servers[forward.kind](forward.requests)
        elif self._nursery is not None and forward.kind in self.servers:
            spawn(self._nursery, self._serve_call, forward, answer, trio.current_time())
        else:
            answer(b"", False, "this node is starting")

    def _serve_blocking(self, connection: int, forward: Forward) -> None:
        at = connection, forward.number

        def answer(replies: bytes, more: bool, refused: str) -> None:
            if not more:
                self._blocked.pop(at, None)
            self._carrier.answer(connection, forward.number, replies, more, refused)

        if forward.count:
            self._blocked[at] = token = self._batches.next_token()
            self._serve_commands(token, forward, answer)
        elif at in self._blocked:
            self._frontend.batches.cancel(self._blocked[at])

    def _serve_commands(self, token: int, forward: Forward, answer: Callable[[bytes, bool, str], object]) -> None:
        self._commands.serve(token, forward, lambda replies, more, refused, _wrote_at: answer(replies, more, refused))

    async def _serve_call(
        self, forward: Forward, answer: Callable[[bytes, bool, str], object], arrived_at: float
    ) -> None:
        CALLER.set(CallerRuns(forward.callers).at())
        seconds = max(0.0, forward.timeout_ms / 1000 - (trio.current_time() - arrived_at))
        with _Reply(answer) as reply, trio.move_on_after(seconds):
            data = await self.servers[forward.kind](forward.requests, seconds)
            awaited = self.commits.exported(arrived_at) if forward.kind in WITH_STATES else None
            if await self.commits.committed(awaited, seconds):
                reply.data = data


def _awaitable() -> tuple[Callable[[Outcome], None], Callable[[], Awaitable[Outcome]]]:
    """A callback for the outcome of a call, and a function that waits for it."""
    over, found = trio.Event(), list[Outcome]()

    def done(outcome: Outcome) -> None:
        found.append(outcome)
        over.set()

    async def wait() -> Outcome:
        await over.wait()
        return found[0]

    return done, wait


def request_of(words: Sequence[bytes]) -> bytes:
    """A command as an array of bulk strings."""
    return encode(list(words))


def request_in(database: int, words: Sequence[bytes], user: bytes = b"") -> tuple[bytes, int]:
    """A command of a database, given by its id, with its keys as clients name them, and the flags to run it with.

    Above database 0 it has a context (connections/context.pxd), which also replaces the user of its connection.
    """
    if database == 0:
        return request_of(words), 0
    return request_of([_varint(database) + _varint(len(user)) + user, *words]), CONTEXT


def _varint(number: int) -> bytes:
    encoded = bytearray()
    while number > 127:
        encoded.append(number & 127 | 128)
        number >>= 7
    return bytes([*encoded, number])
