"""Homed writes as release 0.6 forwards them, until the upgrade is finalized. The next release deletes this module.

The key's leader sends one command at a time, with a `Command.question`, and shows the states of the answer.
"""

from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from typing import TYPE_CHECKING, Final

import msgspec
import trio
from msgspec.structs import replace

from everwrite.server.common.settings.consistency import Level
from everwrite.server.replication.protocol.wire.request_kinds import HOME, SESSION
from everwrite.server.requests.deferred.messages import Answer, Command
from everwrite.server.requests.rpc.rpc import Request, Server, call_one, not_done, seconds_until

if TYPE_CHECKING:
    from everwrite.api.database import Database
    from everwrite.server.requests.quorum.shown_states import ShownStates
    from everwrite.server.requests.rpc.remote import Remote

__all__ = ["PreviousRelease"]

# The fraction of the sender's timeout that this node may use, so that an error still reaches it in time.
THERE_PART: Final = 0.9


class _Show(msgspec.Struct, array_like=True, frozen=True, tag_field="kind", tag=2):
    """To the leader of `keys` in the client's region: the arguments of `ShownStates.show`."""

    keys: list[bytes]
    states: list[bytes]
    level: Level
    transactions: dict[int, int]
    omitted: dict[bytes, dict[int, int]] = {}


@dataclass(slots=True, eq=False)
class PreviousRelease:
    """Forwards and serves such writes. `regions()` gives the nodes of the regions with direct links."""

    store: Database
    shown: ShownStates
    remote: Remote
    regions: Callable[[], Mapping[str, Sequence[str]]]

    async def send(self, home: str, command: Command, keys: list[bytes], deadline: float) -> Answer:
        """Raises `Unavailable` (nothing was done) or `WriteTimeout`."""
        origin = replace(command.origin, after={self.store.origin: self.store.last_timestamp})
        sent = msgspec.msgpack.encode(replace(command, question=self.store.question(keys), origin=origin))
        data = await call_one(
            Request(self.remote.ask, HOME, msgspec.msgpack.encode((home, keys, SESSION, sent)), bytes),
            lambda: self.remote.choice.in_order(trio.current_time(), self.regions().get(home, ()), keys[0]),
            writes=True, seconds=seconds_until(deadline), lacking="",
        )  # fmt: skip
        answer = msgspec.msgpack.decode(data, type=Answer)
        level = Level.ONE if answer.reply.startswith(b"-") else command.level  # an error promises nothing
        await self.shown.show(keys, answer.states, level, seconds_until(deadline), answer.transactions, answer.omitted)
        return answer

    async def serve(self, run: Server, payload: bytes, seconds: float) -> bytes:
        """Have `run` execute a request of the kind `HOME`."""
        command = msgspec.msgpack.decode(payload, type=tuple[str, list[bytes], int, bytes])[3]
        if not (answer := await run(command, seconds * THERE_PART)):
            raise not_done("this region is not the home of the key, or not yet")
        return answer

    async def serve_pipeline(self, payload: bytes, seconds: float) -> bytes:
        """Show a pipeline's result for a neighbour. A pipeline itself is refused, and then sent command by command."""
        try:
            asked = msgspec.msgpack.decode(payload, type=_Show)
        except msgspec.ValidationError:
            raise not_done("this node takes no pipelines of release 0.6") from None
        await self.shown.show(
            asked.keys, asked.states, asked.level, seconds * THERE_PART, asked.transactions, asked.omitted
        )
        return b"\1"
