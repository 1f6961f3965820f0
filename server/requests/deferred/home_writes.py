"""Sending writes to their home region, and showing the results in the client's region before it gets the replies.

A pipeline's commands stay in the client's input until they are answered, so the home may run only the first of them.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Callable
from contextlib import suppress
from itertools import takewhile
from typing import TYPE_CHECKING, Final

import msgspec
import trio
from msgspec.structs import replace

from everwrite.crdt.clock import merge
from everwrite.crdt.database_keys import database_prefix, is_regional_id
from everwrite.crdt.parts import states_by_key
from everwrite.crdt.tokens import positions_in
from everwrite.errors import EverwriteError, Unavailable, WriteTimeout
from everwrite.server.commands.handlers.command_table import has_flag, is_write, key_positions, keys_of
from everwrite.server.commands.scripting.catalog import Catalog
from everwrite.server.common.settings.consistency import Level
from everwrite.server.replication.protocol.wire.request_kinds import HOME_PIPELINE
from everwrite.server.requests.deferred.batch_limits import BYTES_MAX, BatchLimits
from everwrite.server.requests.deferred.home_runs import HomeRuns, keys_in, question_for, undeclaring
from everwrite.server.requests.deferred.messages import Answer, Batch, Command, Done, Origin, Show, failed
from everwrite.server.requests.homes.forwarding import THERE_PART, HomeForwarder, not_shown
from everwrite.server.requests.quorum.repair_waits import once_repaired
from everwrite.server.requests.reactor.pipelined import split_replies
from everwrite.server.requests.rpc.error_replies import error_reply
from everwrite.server.requests.rpc.remote import Remote, request_of
from everwrite.server.requests.rpc.rpc import InTurn, Request, Server, call_peers, no_answer, not_done, seconds_until

if TYPE_CHECKING:
    from everwrite.server.requests.connections.client import Client
    from everwrite.server.requests.quorum.coordinator import Coordination

__all__ = ["HomeWrites"]

COMMANDS_MAX: Final = 1024
# Runs grow from this length, so that large replies end a batch early.
FIRST_RUN_COMMANDS: Final = 16
# Of a batch's time, the part in which the home starts runs.
STARTING_PART: Final = 0.25
_DONE: Final = msgspec.msgpack.Decoder(Done)
_SHOWN: Final = b"\1"
_REQUESTS: Final = msgspec.msgpack.Decoder(Batch | Show)


class HomeWrites:
    """Sends commands and pipelines. `regions()` gives the nodes of other regions that take batches directly."""

    def __init__(
        self,
        runs: HomeRuns,
        forwarder: HomeForwarder,
        coordination: Coordination,
        remote: Remote,
        regions: Callable[[], dict[str, list[str]]],
    ) -> None:
        self._store, self._frontend, self._remote, self._homes = runs.store, runs.frontend, remote, runs.homes
        self._runs, self._coordination, self._regions = runs, coordination, regions
        self._forwarder = forwarder
        self._limits = BatchLimits(trio.current_time)

    async def send(self, command: Command, deadline: float, here: Server) -> Answer:
        """Have the home run a pipeline, or a command whose keys this node leads. See `HomeForwarder.write`."""
        forwarder, words, level, keys = self._forwarder, command.words, command.level, keys_of(command.words)
        sent = replace(command, origin=await self._origin_of(command, deadline))
        if command.following:
            answer = await self._send_batch(sent, deadline)
        else:
            payload = msgspec.msgpack.encode(replace(sent, question=forwarder.question(keys)))
            data = await forwarder.write(keys, payload, level, seconds_until(deadline), here)
            answer = msgspec.msgpack.decode(data, type=Answer)
            if _lacks_script(words, answer) and (body := Catalog(self._store).script(words[1].lower())) is not None:
                return await self.send(replace(command, words=[b"eval", body, *words[2:]]), deadline, here)
        replies = split_replies(answer.reply)
        ran = [words, *command.following][: len(replies)]
        level = Level.ONE if all(reply[:1] == b"-" for reply in replies) else level  # an error promises nothing
        if unshown := await self._show(keys_in(ran), answer, level, deadline):
            for at, each in enumerate(ran):
                if is_write(each) and replies[at][:1] != b"-" and (undeclaring(each) or unshown.keys() & keys_of(each)):
                    replies[at] = error_reply(next(iter(unshown.values())))
        return replace(answer, reply=b"".join(replies))

    async def send_pipeline(self, client: Client, first: Command, deadline: float, here: Server) -> bytes:
        """The replies to a client's write and to the commands behind it that went along. Empty: nothing was run."""
        frontend, level, home = self._frontend, first.level, self._homes.home_of(keys_of(first.words)[0])

        def joins(words: list[bytes]) -> bool:
            keys = [words[at] for at in key_positions(words)]
            return (
                {*map(self._homes.home_of, keys)} == {home}
                and not has_flag(words, "resolves")
                and (client.level or frontend.level_of_keys(keys)) == level
                and min(frontend.targets(keys, level)) >= 0  # or this region could not show the result
            )

        piped = home and not level.of_regions and frontend.pipelined.peek(client, 1, BYTES_MAX)
        if not (piped and self._regions().get(str(home)) and first.writes and joins(first.words)):
            return b""
        peeked = frontend.pipelined.peek(client, COMMANDS_MAX - 1, self._limits[str(home)])
        if not peeked:
            self._limits.exceeded(str(home))
        following, replies = [*takewhile(joins, (words for words, _ in peeked))], b""
        with suppress(Unavailable):
            if following:
                replies = (await self.send(replace(first, following=following), deadline, here)).reply
        if (count := len(split_replies(replies)) - 1) > 0:
            frontend.pipelined.consume(client, count, peeked[count - 1][1])
        for key in keys_in(filter(is_write, [first.words, *following][: count + 1])):
            self._coordination.wrote(key)
        return replies

    async def _origin_of(self, command: Command, deadline: float) -> Origin:
        homes, key_map, keys, level = self._homes, self._frontend.key_map, keys_of(command.words), command.level
        commands, drained = [command.words, *command.following], homes.is_drained()
        views, home = command.origin.selectable or [*map(key_map.view, key_map.ids)], homes.home_of_all(keys)
        writable = [each for each in views if is_regional_id(each) and homes.home_of(database_prefix(each)) == home]
        # A pipeline's keys may be on other nodes, so log positions stand for their contexts.
        shared = [] if command.following else [key for key in keys if drained or homes.home_of(key) is None]
        leaders = self._coordination.leadership.shown
        if shared and level.routed_as is not Level.ONE and (leaders.catching_up or not leaders.leased):
            # This node may lack acknowledged writes, which a read fetches.
            read = request_of([b"EXISTS", *shared])
            reply = await self._remote.run_here(read, Level.LOCAL_QUORUM, 2, seconds_until(deadline))
            if not reply or reply.startswith(b"-"):
                raise not_done("the keys without a home could not be read in this region")
        # By the keys of the commands that may use this region's writes without a context.
        logged = keys_in(commands if drained and command.following else filter(undeclaring, commands))
        nodes = {self._coordination.name_of(max(to, 0)) for to in self._frontend.targets(logged, level.routed_as)}
        logs = await self._forwarder.log_positions(nodes, seconds_until(deadline) * STARTING_PART)
        after = merge(command.origin.after, logs)
        contexts = {key: positions_in(self._forwarder.question([key])) for key in shared}
        code = self._runs.code_of(commands) if after else {}
        regions = [*command.origin.regions, homes.table.residency.region] if homes.table.residency.active else []
        return Origin(contexts, after, code, views, [*{*writable, *command.origin.writable}], regions)

    async def _send_batch(self, command: Command, deadline: float) -> Answer:
        forwarder, commands, key = self._forwarder, [command.words, *command.following], keys_of(command.words)[0]
        home, began = self._homes.home_of(key) or "", trio.current_time()
        if not (nodes := self._remote.choice.in_order(began, self._regions().get(home, ()), key)):
            raise not_done("the home has moved, or cannot be reached")
        forwarder.check_residency(home, keys_in(commands))
        batch = Batch(commands, command.level, command.protocol, command.user, False, command.view, command.origin)
        payload = msgspec.msgpack.encode(batch)
        request = Request(self._remote.ask, HOME_PIPELINE, payload, _DONE.decode)
        with forwarder.forwarding(home):
            replies = await call_peers(request, InTurn(lambda: nodes, idempotent=False), deadline)
        if deadline > began:
            self._limits.observe(home, len(payload), (trio.current_time() - began) / (deadline - began))
        if (done := replies.first) is None:
            return failed(command, no_answer(writes=True)) if replies.maybe_executed else Answer(b"", {})
        forwarder.writes[home] += (writes := sum(map(is_write, commands[: len(done.replies)])))
        forwarder.seconds[home] += writes * (trio.current_time() - began)
        states = [state for each in done.states.values() for state in each]
        return Answer(
            b"".join(done.replies), {}, "", states,
            transactions=done.transactions, undeclared=[*done.states], omitted=done.omitted,
        )  # fmt: skip

    async def _serve_batch(self, batch: Batch, deadline: float, here: Server) -> Done:
        """Hand the first unanswered command to the router. Its leader also runs those that follow, as far as it can."""
        done, length, size = Done(), FIRST_RUN_COMMANDS, 0
        start_by = trio.current_time() + seconds_until(deadline) * STARTING_PART
        while (run := batch.commands[len(done.replies) :][:length]) and size < BYTES_MAX:
            if trio.current_time() > start_by or self._homes.home_of_all(keys_of(run[0])) is not None:
                break
            command = Command(
                run[0], batch.level, batch.protocol, None, question=question_for(run[:1]),
                user=batch.user, view=batch.view, origin=batch.origin, following=run[1:],
            )  # fmt: skip
            data = await here(msgspec.msgpack.encode(command), seconds_until(deadline))
            answer = msgspec.msgpack.decode(data, type=Answer)
            count, size = len(replies := split_replies(answer.reply)), size + len(data)
            if count == 1 and _lacks_script(run[0], answer):
                break
            done.replies += replies
            done.states = {key: [] for key in keys_in(run[:count]) + answer.undeclared} | done.states
            done.states |= states_by_key(answer.states)
            done.transactions = merge(done.transactions, answer.transactions)
            done.omitted |= answer.omitted
            length = max(1, min(4 * count + FIRST_RUN_COMMANDS, BYTES_MAX * count // len(data)))
        return done

    async def _show(
        self, keys: list[bytes], answer: Answer, level: Level, deadline: float
    ) -> dict[bytes, WriteTimeout]:
        """Show what was written at the keys' leaders in this region. Returns the errors by key."""
        states = {key: list[bytes]() for key in keys + answer.undeclared} | states_by_key(answer.states)
        groups, unshown = defaultdict[tuple[int, bool], list[bytes]](list), dict[bytes, WriteTimeout]()
        for key, leader in zip(states, self._frontend.targets([*states], level.routed_as), strict=True):
            groups[leader, key in answer.omitted].append(key)  # a late log must not fail the other keys

        async def show(leader: int, keys: list[bytes]) -> None:
            omitted = {key: answer.omitted[key] for key in keys if key in answer.omitted}
            asked = Show(keys, [state for key in keys for state in states[key]], level, answer.transactions, omitted)
            try:
                if leader == 0:
                    await self._show_here(asked, deadline)
                else:
                    request = keys[0], HOME_PIPELINE, msgspec.msgpack.encode(asked)
                    await self._remote.route(
                        *request, writes=False, seconds=seconds_until(deadline), level=level.routed_as
                    )
            except EverwriteError as error:
                failure = error if isinstance(error, WriteTimeout) else not_shown(0, 1)
                unshown.update({} if level is Level.ONE else dict.fromkeys(keys, failure))

        async with trio.open_nursery() as nursery:
            for (leader, _), group in groups.items():
                nursery.start_soon(show, leader, group)
        return unshown

    async def _show_here(self, asked: Show, deadline: float) -> None:
        async def show() -> None:
            seconds = seconds_until(deadline)
            await self._forwarder.show(
                asked.keys, asked.states, asked.level, seconds, asked.transactions, asked.omitted
            )

        await once_repaired(show, deadline, wrote=True)

    async def serve(self, here: Server, payload: bytes, seconds: float) -> bytes:
        """Have `here` run a forwarded batch, or show the result of one."""
        asked, deadline = _REQUESTS.decode(payload), trio.current_time() + seconds * THERE_PART
        if isinstance(asked, Batch):
            return msgspec.msgpack.encode(await self._serve_batch(asked, deadline, here))
        if not all(map(self._coordination.serves, asked.keys)):
            raise Unavailable("this node does not serve the key", required=1, alive=0)
        await self._show_here(asked, deadline)
        return _SHOWN


def _lacks_script(words: list[bytes], answer: Answer) -> bool:
    """Whether a call may have overtaken the replication of a script that was just loaded."""
    return answer.reply.startswith(b"-NOSCRIPT") and has_flag(words, "script_sha")
