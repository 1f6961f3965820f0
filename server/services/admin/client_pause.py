"""CLIENT PAUSE and CLIENT UNPAUSE, for the Redis clients of this node."""

from typing import TYPE_CHECKING

import trio

from everwrite.server.commands.resp.arguments import OK, SYNTAX, integer, word
from everwrite.server.commands.resp.resp import Error

if TYPE_CHECKING:
    from everwrite.server.requests.connections.client import Client
    from everwrite.server.services.admin.host import Handlers, Host

__all__ = ["ClientPause"]


class ClientPause:
    """As in Redis, overlapping pauses last until the later end, in the stricter mode.

    `paused_by` is the address of the client that has paused last, and empty without a pause.
    """

    def __init__(self, host: Host) -> None:
        self._host = host
        self._timer: trio.CancelScope | None = None
        self._reads = False
        self.paused_by = ""

    def handlers(self) -> Handlers:
        """The handlers by row name."""
        return {"client|pause": self._pause, "client|unpause": self._unpause}

    def _pause(self, client: Client, args: list[bytes]) -> object:
        if len(args) > 4:
            return SYNTAX
        mode = word(args[3]) if len(args) == 4 else "all"
        if mode not in ("all", "write"):
            return Error("ERR CLIENT PAUSE mode must be WRITE or ALL")
        if (milliseconds := integer(args[2], "ERR timeout is not an integer or out of range")) < 0:
            return Error("ERR timeout is negative")
        end = trio.current_time() + milliseconds / 1000
        if self._timer is not None and self._timer.cancel_called:
            self._end()  # its time is over, and it cannot be prolonged
        if self._timer is None:
            self._timer = trio.CancelScope(deadline=end)
            trio.lowlevel.spawn_system_task(self._wait, self._timer)
        self._timer.deadline = max(self._timer.deadline, end)
        self._reads |= mode == "all"
        self.paused_by = client.address or "another node"
        self._host.frontend.client_control.pause_clients(True, self._reads)
        return OK

    def _unpause(self, client: Client, args: list[bytes]) -> object:
        self._end()
        return OK

    def _end(self) -> None:
        if self._timer is not None:
            self._timer.cancel()
            self._timer, self._reads, self.paused_by = None, False, ""
            self._host.frontend.client_control.pause_clients(False, False)

    async def _wait(self, timer: trio.CancelScope) -> None:
        with timer:
            await trio.sleep_forever()
        if self._timer is timer:
            self._end()
