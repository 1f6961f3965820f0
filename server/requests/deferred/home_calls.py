"""Sends a deferred write to its home: one of a session that has had to wait, or at a level across regions."""

from dataclasses import dataclass
from typing import TYPE_CHECKING

import msgspec
import trio
from msgspec.structs import replace

from everwrite.errors import Unavailable
from everwrite.server.commands.handlers.command_table import keys_of
from everwrite.server.common.settings.consistency import Level
from everwrite.server.requests.deferred.messages import Answer, Command
from everwrite.server.requests.rpc.rpc import RETRY_SECONDS

if TYPE_CHECKING:
    from everwrite.server.requests.deferred.previous_release import PreviousRelease
    from everwrite.server.requests.homes.forwarding.forwarder import HomeForwarder
    from everwrite.server.requests.homes.homes import Homes

__all__ = ["HomeCalls"]


@dataclass(slots=True, eq=False)
class HomeCalls:
    """Follows a command's home through moves."""

    homes: Homes
    forwarder: HomeForwarder
    previous: PreviousRelease

    async def send(self, command: Command, deadline: float) -> Answer | None:
        """The home's answer; None if this region has become the home.

        Raises `Unavailable` (nothing was done), and `WriteTimeout` when it may have been done.
        """
        forwarder, keys = self.forwarder, keys_of(command.words)
        while (home := forwarder.home_for(command.words, command.level, command.database)) is not None:
            if trio.current_time() >= deadline:
                raise forwarder.failure(keys)
            if home != self.homes.region and not forwarder.is_paused(home):
                forwarder.check_residency(home, keys)
                sent = replace(command, origin=forwarder.origin_for(home, command.origin))
                if (answer := await self._send_to(home, sent, keys, deadline)) is not None:
                    return replace(answer, node="", others=[])
            with trio.move_on_after(RETRY_SECONDS):
                await self.homes.wait_for_move()
        return None

    async def _send_to(self, home: str, command: Command, keys: list[bytes], deadline: float) -> Answer | None:
        if not self.forwarder.is_enabled:
            try:
                with self.forwarder.counting(home, 1):
                    return await self.previous.send(home, command, keys, deadline)
            except Unavailable:
                return None
        level = min(command.level, Level.LOCAL_QUORUM)
        data = await self.forwarder.send_command(home, msgspec.msgpack.encode(command), keys, level, deadline)
        return None if data is None else msgspec.msgpack.decode(data, type=Answer)
