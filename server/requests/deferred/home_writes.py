"""Sending writes to their home region, and showing the results in the client's region before it gets the replies.

A pipeline's commands stay in the client's input until they are answered, so whatever a batch cannot do is left to the
path of single commands.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Callable, Mapping, Sequence
from itertools import takewhile
from typing import TYPE_CHECKING, Final

import msgspec
import trio
from msgspec.structs import replace

from everwrite.crdt.clock import merge
from everwrite.crdt.database_keys import database_prefix
from everwrite.crdt.tokens import positions_in
from everwrite.errors import EverwriteError, Unavailable
from everwrite.server.commands.handlers.command_table import has_flag, is_write, key_positions, keys_of
from everwrite.server.commands.scripting.catalog import Catalog
from everwrite.server.common.settings.consistency import Level
from everwrite.server.replication.protocol.request_kinds import HOME_PIPELINE, SESSION
from everwrite.server.requests.deferred.home_runs import BYTES_MAX, STARTING_PART, HomeRuns, keys_in, undeclaring
from everwrite.server.requests.deferred.messages import Answer, Batch, Command, Done, Show
from everwrite.server.requests.homes.homes import THERE_PART, not_shown
from everwrite.server.requests.quorum.error_replies import error_reply
from everwrite.server.requests.quorum.remote import request_of
from everwrite.server.requests.quorum.repair_waits import once_repaired
from everwrite.server.requests.quorum.rpc import not_done, seconds_until

if TYPE_CHECKING:
    from everwrite.server.requests.connections.client import Client
    from everwrite.server.requests.quorum.coordinator import Coordination

__all__ = ["HomeWrites"]

COMMANDS_MAX: Final = 1024
_SHOWN: Final = b"\1"
_REQUESTS: Final = msgspec.msgpack.Decoder(Batch | Show)


class HomeWrites:
    """Sends commands and pipelines. `regions()` gives the nodes of other regions that take batches directly."""

    def __init__(
        self, runs: HomeRuns, coordination: Coordination, regions: Callable[[], Mapping[str, Sequence[str]]]
    ) -> None:
        self._store, self._frontend, self._remote, self._homes = runs.store, runs.frontend, runs.remote, runs.homes
        self._runs, self._coordination, self._regions = runs, coordination, regions
        self._remote.servers[HOME_PIPELINE] = self._serve

    async def send(self, command: Command, keys: list[bytes], deadline: float) -> Answer:
        """Have the home run a command whose keys this node leads. Raises what `Homes.write` and `show` raise."""
        homes, words, level = self._homes, command.words, command.level
        shared = keys if homes.is_drained() else [key for key in keys if homes.home_of(key) is None]
        leaders = self._coordination.leadership.shown
        if shared and level.routed_as is not Level.ONE and (leaders.catching_up or not leaders.leased):
            # This node may lack acknowledged writes, which a read fetches.
            read = request_of([b"EXISTS", *shared])
            reply = await self._remote.run_here(read, Level.LOCAL_QUORUM, 2, seconds_until(deadline))
            if not reply or reply.startswith(b"-"):
                raise not_done("the keys without a home could not be read in this region")
        nodes = [self._coordination.node] if self._follows_log(words, command.view) else []
        after = merge(command.after, await homes.log_positions(nodes, seconds_until(deadline)))
        contexts = {key: positions_in(homes.question([key])) for key in shared}
        code = self._runs.code_of([words]) if after else {}
        sent = replace(command, question=homes.question(keys), contexts=contexts, after=after, code=code)
        payload = msgspec.msgpack.encode(replace(sent, writes_view=self._writes_view(command)))
        data = await homes.write(keys, SESSION, payload, level, seconds_until(deadline))
        answer = msgspec.msgpack.decode(data, type=Answer)
        # The call may have overtaken the replication of a script that was just loaded here.
        overtook = answer.reply.startswith(b"-NOSCRIPT") and has_flag(words, "script_sha")
        if overtook and (body := Catalog(self._store).script(words[1].lower())) is not None:
            return await self.send(replace(command, words=[b"eval", body, *words[2:]]), keys, deadline)
        level = Level.ONE if answer.reply.startswith(b"-") else level  # an error promises nothing
        led = {key for key in answer.undeclared if self._frontend.executes(key, level.routed_as)}
        await self._show_here(Show([*keys, *led], answer.states, level, answer.transactions), deadline)
        others = Done([], {key: [] for key in answer.undeclared if key not in led}, answer.transactions)
        if others.states and await self._show(others, level.routed_as, deadline):
            raise not_shown(0, 1)
        return answer

    async def send_pipeline(self, client: Client, first: Command, deadline: float) -> bytes:
        """The replies to a client's write and to the commands behind it that went along. Empty: nothing was run."""
        frontend, homes, level, key = self._frontend, self._homes, first.level, keys_of(first.words)[0]
        if (
            (home := homes.home_of(key)) is None
            or level.of_regions
            or not frontend.pipelined.peek(client, 1, BYTES_MAX)
        ):
            return b""

        def joins(words: list[bytes]) -> bool:
            keys = [words[at] for at in key_positions(words)]
            return (
                {*map(homes.home_of, keys)} == {home}
                and not has_flag(words, "resolves")
                and (client.level or frontend.level_of_keys(keys)) == level
                and min(frontend.targets(keys, level)) >= 0  # or this region could not show the result
            )

        if not ((nodes := self._regions().get(home)) and is_write(first.words) and joins(first.words)):
            return b""
        began, peeked = trio.current_time(), frontend.pipelined.peek(client, COMMANDS_MAX - 1, BYTES_MAX)
        commands = [first.words, *takewhile(joins, (words for words, _ in peeked))]
        if len(commands) == 1 or (after := await self._log_positions(commands, first, deadline)) is None:
            return b""
        homes.round_trips[home] += 1
        code = self._runs.code_of(commands) if after else {}
        batch = Batch(
            commands, level, first.protocol, first.user, False, after, first.view, self._writes_view(first), code
        )
        done = await self._runs.send(batch, self._remote.choice.in_order(began, nodes, key), deadline)
        writes = {at: words for at, words in enumerate(commands[: len(done.replies)]) if is_write(words)}
        homes.writes[home] += len(writes)
        homes.seconds[home] += len(writes) * (trio.current_time() - began)
        unshown = await self._show(done, level, deadline)
        for at, words in writes.items() if unshown else ():
            if done.replies[at][:1] != b"-" and (undeclaring(words) or unshown.intersection(keys_of(words))):
                done.replies[at] = error_reply(not_shown(0, 1))
        for written in keys_in(writes.values()):
            self._coordination.wrote(written)
        if len(done.replies) > 1:
            frontend.pipelined.consume(client, len(done.replies) - 1, peeked[len(done.replies) - 2][1])
        return b"".join(done.replies)

    def _writes_view(self, command: Command) -> bool:
        keys, homes = keys_of(command.words), self._homes
        if command.writes_view or any(map(self._frontend.key_map.instance_of, keys)):
            return True
        return homes.home_of(database_prefix(command.view)) == homes.home_of_all(keys)

    def _follows_log(self, words: list[bytes], view: int) -> bool:
        """Whether a command may use this region's writes to keys that it does not declare."""
        if not undeclaring(words):
            return False
        return (
            bool(view) or self._homes.is_drained() or not all(map(self._homes.table.has_database_home, keys_of(words)))
        )

    async def _log_positions(
        self, commands: list[list[bytes]], first: Command, deadline: float
    ) -> dict[int, int] | None:
        following = commands if self._homes.is_drained() else [c for c in commands if self._follows_log(c, first.view)]
        leaders = map(self._coordination.name_of, {*self._frontend.targets(keys_in(following), first.level)})
        try:
            return await self._homes.log_positions([*leaders], seconds_until(deadline) * STARTING_PART)
        except Unavailable:
            return None

    async def _show(self, done: Done, level: Level, deadline: float) -> set[bytes]:
        """Show the states at their leaders in this region. Returns the keys for which that has failed."""
        by_leader: defaultdict[int, list[bytes]] = defaultdict(list)
        for key, leader in zip(done.states, self._frontend.targets(list(done.states), level), strict=True):
            by_leader[leader].append(key)
        unshown: set[bytes] = set()

        async def show(keys: list[bytes], seconds: float) -> None:
            states = [state for key in keys for state in done.states[key]]
            payload = msgspec.msgpack.encode(Show(keys, states, level, done.transactions))
            try:
                await self._remote.route(keys[0], HOME_PIPELINE, payload, writes=False, seconds=seconds, level=level)
            except EverwriteError:
                unshown.update(() if level is Level.ONE else keys)

        async with trio.open_nursery() as nursery:
            for keys in by_leader.values():
                nursery.start_soon(show, keys, seconds_until(deadline))
        return unshown

    async def _show_here(self, asked: Show, deadline: float) -> None:
        async def show() -> None:
            await self._homes.show(asked.keys, asked.states, asked.level, seconds_until(deadline), asked.transactions)

        await once_repaired(show, deadline, wrote=True)

    async def _serve(self, payload: bytes, seconds: float) -> bytes:
        asked = _REQUESTS.decode(payload)
        if isinstance(asked, Batch):
            return msgspec.msgpack.encode(await self._runs.run(asked, trio.current_time() + seconds * THERE_PART))
        if not all(map(self._coordination.serves, asked.keys)):
            raise Unavailable("this node does not serve the key", required=1, alive=0)
        await self._show_here(asked, trio.current_time() + seconds * THERE_PART)
        return _SHOWN
