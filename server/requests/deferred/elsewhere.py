"""Forwards commands on keys that this region may not store. Only the reply comes back, and nothing is stored here."""

from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from typing import TYPE_CHECKING, Final

import msgspec
import trio
from msgspec.structs import replace

from everwrite.errors import EverwriteError, Unavailable
from everwrite.server.commands.handlers.command_table import has_flag, is_write, key_positions, keys_of
from everwrite.server.commands.resp.resp import Error, encode
from everwrite.server.replication.protocol.wire.request_kinds import ELSEWHERE
from everwrite.server.requests.deferred.messages import Answer, Command
from everwrite.server.requests.deferred.used_keys import may_use_undeclared
from everwrite.server.requests.rpc.error_replies import error_reply
from everwrite.server.requests.rpc.rpc import Request, Server, call_one, seconds_until

if TYPE_CHECKING:
    from everwrite.server.requests.homes.residency_gate import ResidencyGate
    from everwrite.server.requests.rpc.remote import Remote

__all__ = ["Elsewhere"]

# Of the caller's time, the part to use: an error has to reach it in time.
THERE_PART: Final = 0.9
_MIXED: Final = "CROSSSLOT Keys in request are stored in different regions; nothing was done"
_ANSWER: Final = msgspec.msgpack.Decoder(Answer)


@dataclass(slots=True, eq=False)
class Elsewhere:
    """Forwards such commands. `regions()` gives the nodes with direct links only: Kafka would store the command."""

    gate: ResidencyGate
    remote: Remote
    regions: Callable[[], Mapping[str, Sequence[str]]]

    def takes(self, words: Sequence[bytes]) -> bool:
        """Whether a command names a barred key."""
        return self.gate.barred is not None and self.gate.bars([words[at] for at in key_positions(words)])

    async def send(self, command: Command, deadline: float) -> Answer:
        """Refuse a command with barred keys, or run it in the first reachable region that stores them."""
        words, gate = command.words, self.gate
        keys = keys_of(words)
        barred = [key for key in keys if gate.bars([key])]
        # Undeclared keys may belong to a rule that forbids forwarding.
        may_forward = not (may_use_undeclared(words) or has_flag(words, "blocking"))
        if error := max(gate.explain(key, may_forward) for key in barred) or _MIXED * (barred != keys):
            return Answer(encode(Error(error)), {})

        def nodes() -> list[str]:
            regions, now = sorted(gate.residency.regions_of(keys, self.regions()).items()), trio.current_time()
            return [node for _, each in regions for node in self.remote.choice.in_order(now, each, keys[0])]

        request = Request(self.remote.ask, ELSEWHERE, msgspec.msgpack.encode(command), bytes)
        try:
            answer = await call_one(
                request, nodes, writes=is_write(words), seconds=seconds_until(deadline),
                lacking="no region that stores all keys of the command can be reached over a direct link",
            )  # fmt: skip
        except EverwriteError as failure:
            return Answer(error_reply(failure), {})
        return replace(_ANSWER.decode(answer), node="", others=[])

    async def serve(self, run: Server, payload: bytes, seconds: float) -> bytes:
        """Have `run` execute another region's command. Raises `Unavailable` unless this region serves its keys."""
        if self.gate.bars(keys_of(msgspec.msgpack.decode(payload, type=Command).words)):
            raise Unavailable("this region does not serve the key", required=1, alive=0)
        answer = _ANSWER.decode(await run(payload, seconds * THERE_PART))
        return msgspec.msgpack.encode(Answer(answer.reply, answer.positions, ages=answer.ages))
