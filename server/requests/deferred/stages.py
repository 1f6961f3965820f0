"""What a deferred command waits for at the node that runs it: its home, its session, a staleness bound, its level."""

from collections.abc import Callable, Sequence
from contextlib import suppress
from dataclasses import dataclass
from functools import partial
from typing import TYPE_CHECKING, Final

import trio
from msgspec.structs import replace

from everwrite.crdt.clock import merge
from everwrite.crdt.tokens import lack_of
from everwrite.errors import Behind, EverwriteError, TokenError, Unavailable
from everwrite.server.commands.handlers.command_table import has_flag, is_write, key_positions, keys_of, row_of
from everwrite.server.common.settings.consistency import Level
from everwrite.server.common.settings.token_keys import tokens_of
from everwrite.server.requests.deferred.messages import Answer, Command, failed
from everwrite.server.requests.deferred.used_keys import UNSETTLED, UsedKeys, may_use_undeclared
from everwrite.server.requests.homes.forwarding.traces import Trace, trace_for
from everwrite.server.requests.quorum.global_quorum import TIMEOUT_REPLIES, GlobalQuorum
from everwrite.server.requests.quorum.repair_waits import once_repaired, read_repaired
from everwrite.server.requests.quorum.serial import TIMESTAMP_MAX
from everwrite.server.requests.reactor.events import MessageGate
from everwrite.server.requests.rpc.remote import request_in
from everwrite.server.requests.rpc.rpc import no_answer, not_done, seconds_until

if TYPE_CHECKING:
    from everwrite.api.database import Database
    from everwrite.server.requests.deferred.home_calls import HomeCalls
    from everwrite.server.requests.homes.fence_guard import FenceGuard
    from everwrite.server.requests.homes.homes import Homes
    from everwrite.server.requests.quorum.coordinator import Coordination
    from everwrite.server.requests.quorum.serial import Serial
    from everwrite.server.requests.reactor.frontend import Frontend
    from everwrite.server.requests.rpc.remote import Remote
    from everwrite.server.requests.sessions.causal_sessions import Sessions
    from everwrite.server.requests.sessions.watermarks import Watermarks

__all__ = ["Stages"]

USER_POLL_SECONDS: Final = 0.02


@dataclass(slots=True, eq=False)
class Stages:
    """Runs a command on this node's reactor after its waits. It chooses no node of this region."""

    store: Database
    frontend: Frontend
    coordination: Coordination
    remote: Remote
    serial: Serial
    homes: Homes
    guard: FenceGuard
    sessions: Sessions
    watermarks: Watermarks
    home_calls: HomeCalls
    across: GlobalQuorum | None = None  # without it, GLOBAL_QUORUM is LOCAL_QUORUM
    is_damaged: Callable[[], bool] = bool  # whether this node has a damaged table
    admit_quorum: Callable[[Sequence[bytes], float], None] = lambda _keys, _deadline: None  # see `ResidencyGate`

    def home_of(self, command: Command) -> str | None:
        """The region that a command has to wait for, or go to."""
        return self.home_calls.forwarder.home_for(command.words, command.level, command.database)

    def bounded(self, command: Command, deadline: float) -> Command:
        """A command for another node, which at SERIAL must not run it after this one has given up."""
        if command.level is not Level.SERIAL:
            return command
        until = self.serial.until(seconds_until(deadline))
        return replace(command, until=min(until, command.until or TIMESTAMP_MAX))

    def routed_as(self, command: Command) -> Level:
        """The level that decides which node runs a command. A node with a damaged table prefers the leader's copy."""
        level, led = command.level.routed_as, Level.LOCAL_QUORUM
        if level is Level.ONE and self.is_damaged():
            return led if all(to > 0 for to in self.frontend.cluster.targets(keys_of(command.words), led)) else level
        return level

    async def run(self, command: Command, deadline: float) -> Answer | None:
        """Run a command by a deadline in trio time. None: it was not run, because the reactor routes it elsewhere."""
        keys = keys_of(command.words)
        try:
            if command.user and not self.frontend.policy.knows(command.user):
                await self._await_user(command, deadline)
            if not await read_repaired(partial(self._runs_here, command, keys), deadline):
                return None
            return await self._run(command, keys, deadline)
        except EverwriteError as error:
            return failed(command, error)

    async def _await_user(self, command: Command, deadline: float) -> None:
        """A request can overtake its new user, whose rules the commands of a script or transaction need."""
        if not any(has_flag(command.words, flag) for flag in ("routed", "wraps")):
            return
        # The error must reach the client before its own timeout.
        until = deadline - seconds_until(deadline) / 4
        while not self.frontend.policy.knows(command.user):
            if trio.current_time() >= until:
                raise Unavailable.counted(
                    f"the user has not replicated to {self.coordination.node} yet, or was deleted; nothing was done: "
                    "try again"
                )
            await trio.sleep(USER_POLL_SECONDS)

    def _runs_here(self, command: Command, keys: list[bytes]) -> bool:
        level = self.routed_as(command)
        if here := all(self.frontend.cluster.executes(key, level) for key in keys):
            # Every stage reads the keys' heads. Damage must show now, while another node can take the command.
            self.store.question(keys)
        return here

    async def _run(self, command: Command, keys: list[bytes], deadline: float) -> Answer | None:
        writes, origin = is_write(command.words), command.origin
        if self.home_of(command) is not None:
            return await self.home_calls.send(self.bounded(command, deadline), deadline)
        try:
            await self.sessions.reach(merge(origin.after, *origin.contexts.values()), (), deadline)
        except Behind:
            raise not_done("earlier writes of the client's region have not reached the home region") from None
        trace = trace_for(origin, self.frontend.key_map, self.homes.table.residency)
        script = self._used_keys(command, keys, trace)
        ages = await once_repaired(partial(self._await_session, command, keys, deadline), deadline)
        while (reply := await self._run_at_level(command, keys, trace, script, deadline)) is None:
            if trace is not None and trace.error:
                return Answer(trace.error, {})
            if script is None or not script.end_trial():
                return None
            if script.is_unsettled:
                return Answer(UNSETTLED, {})
            keys = sorted(script.awaited)
            ages = await once_repaired(partial(self._await_session, command, keys, deadline), deadline)
        if not reply:
            raise no_answer(writes=writes)
        used = keys if script is None else script.used
        # The session must not wait for what may never come of a failed command.
        seen = {} if command.positions is None or reply[:1] == b"-" else self.sessions.seen(command.positions, used)
        needed = {self.store.origin: self.store.last_timestamp} if command.question else {}
        return Answer(reply, seen, self.coordination.node, ages=ages, transactions=needed)

    def _used_keys(self, command: Command, keys: list[bytes], trace: Trace | None) -> UsedKeys | None:
        """None unless the command waits for its keys, and may not declare them all."""
        words, positions = command.words, command.positions
        waits = positions is not None or command.within_ms or command.level is Level.GLOBAL_QUORUM
        if not (waits and may_use_undeclared(words)):
            return None
        # A home that may write has every acknowledged write of its keys. A residency rule can change their voters.
        trusts_home = positions is None and is_write(words) and not self.homes.table.residency.active
        return UsedKeys(
            keys, trace, self.sessions.fetches.bars, lambda key: trusts_home and self.homes.is_home(key),
            is_strict=command.level is Level.GLOBAL_QUORUM,
        )  # fmt: skip

    async def _await_session(self, command: Command, keys: list[bytes], deadline: float) -> dict[str, float]:
        """Wait for its token, context and staleness bound. Returns the regions' ages."""
        words, writes, ages = command.words, is_write(command.words), {}
        if command.positions:
            await self.sessions.reach(command.positions, () if writes else keys, deadline)
            # The reactor does this for a transaction, whose WATCH must not take it for a change.
            if writes and (row := row_of(words)) is not None and row.sent_as != "exec":
                self.sessions.write_after(command.positions, keys_of(words), creates=row.may_create)
        if has_flag(words, "resolves"):
            with suppress(TokenError):  # the command reports it
                await self.sessions.reach(tokens_of(self.store).decode(words[2]), keys, deadline)
        if command.within_ms:
            ages = await self.watermarks.reach(command.within_ms / 1000, seconds_until(deadline))
        if (command.positions is not None or command.within_ms) and not writes:
            await self.guard.check_owned(keys, seconds_until(deadline))
        return ages

    async def _run_at_level(
        self, command: Command, keys: list[bytes], trace: Trace | None, script: UsedKeys | None, deadline: float
    ) -> bytes | None:
        words, protocol, user, seconds = command.words, command.protocol, command.user, seconds_until(deadline)
        across = self.across
        if command.level.of_regions:
            self.admit_quorum(keys, deadline)
        if command.level is Level.SERIAL:
            return await self.serial.operate(words, seconds, protocol, until=command.until or TIMESTAMP_MAX)
        text, flags = request_in(command.database, words, user)
        view = command.view if key_positions(words) else 0

        async def run(level: Level, seconds: float, gate: MessageGate | None = None) -> bytes | None:
            if script is not None:
                script.begin_run(behind=lack_of(self.store.applied, command.positions or {}) is not None)
            replies, refused = await self.remote.run_pipeline(
                text, level, protocol, seconds, trace=script or trace, after=command.positions,
                flags=flags, user=user, view=view, selectable=command.origin.selectable, gate=gate,
            )  # fmt: skip
            return (replies or None) if refused else replies

        if not command.level.of_regions or across is None:
            return await run(command.level.within_region, seconds)
        gates: list[MessageGate] = []

        async def attempt(level: Level, seconds: float) -> bytes | None:
            gates.append(MessageGate(self.frontend.events))
            return await run(level, seconds, gates[-1])

        reply = None
        try:
            reply = await across.run(
                keys, seconds, attempt, writes=is_write(words), overwrites=_overwrites(words),
                used=None if script is None else lambda: sorted(script.used),
            )  # fmt: skip
        finally:
            answered = reply is not None and reply != b"" and not reply.startswith(TIMEOUT_REPLIES)
            # A command may run several times, and only the last run is answered.
            for gate in gates:
                gate.decide(acknowledged=answered and gate is gates[-1])
        return reply


def _overwrites(words: Sequence[bytes]) -> dict[bytes, bytes] | None:
    """The values of a write whose effect and reply do not depend on its keys' state; None for any other command."""
    if not has_flag(words, "overwrites"):
        return None
    positions = key_positions(words)
    options = {word.lower() for word in words[positions[-1] + 2 :]}
    reads = options & {b"nx", b"xx", b"ifeq", b"ifne", b"ifdeq", b"ifdne", b"get", b"keepttl"}
    return None if reads else {words[at]: words[at + 1] for at in positions if at + 1 < len(words)}
