"""SCRIPT KILL and FUNCTION KILL at a node that runs no script. One that does answers in reactor/busy_replies.pyx."""

from collections.abc import Callable
from functools import partial
from typing import TYPE_CHECKING, Final

from everwrite.server.commands.resp.arguments import LATER
from everwrite.server.commands.resp.resp import Error, encode

if TYPE_CHECKING:
    from everwrite.server.requests.connections.client import Client
    from everwrite.server.requests.reactor.frontend import Frontend
    from everwrite.server.services.admin.host import Handlers

__all__ = ["ScriptKills"]

NOT_BUSY: Final = Error("NOTBUSY No scripts in execution right now.")


class ScriptKills:
    """Passes the commands on to the busy nodes of the region, through `request_kill` (see `Monitors.request_kill`)."""

    def __init__(self, frontend: Frontend, request_kill: Callable[[bool, Callable[[bytes], object]], bool]) -> None:
        self._frontend, self._request_kill = frontend, request_kill

    def handlers(self) -> Handlers:
        """The handlers by row name."""
        return {"script|kill": partial(self._kill, False), "function|kill": partial(self._kill, True)}

    def _kill(self, is_function: bool, client: Client, args: list[bytes]) -> object:
        number = client.id

        def done(line: bytes) -> None:
            self._frontend.reply(number, line + b"\r\n" if line[:1] in (b"+", b"-") else encode(NOT_BUSY))

        return LATER if self._request_kill(is_function, done) else NOT_BUSY
