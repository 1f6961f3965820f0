"""systemd's notification protocol, sd_notify(3). Without `NOTIFY_SOCKET` it does nothing."""

import logging
import os
import socket
from collections.abc import Callable, Sequence
from typing import Final

import trio

from everwrite.util.terminal import escape

__all__ = ["notify", "report_status"]

logger = logging.getLogger("everwrite.node")

STATUS_SECONDS: Final = 1.0
STATUS_CHARACTERS_MAX: Final = 500


def notify(state: str) -> None:
    """Send one assignment, such as "READY=1", to the service manager. Never blocks; a failure is logged."""
    address = os.environ.get("NOTIFY_SOCKET")
    if not address:
        return
    try:
        with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM | socket.SOCK_NONBLOCK) as sock:
            sock.sendto(state.encode(), "\0" + address[1:] if address.startswith("@") else address)
    except OSError as error:
        logger.warning("systemd was not notified at %s: %s [event=notify_failed]", address, error)


async def report_status(reasons: Callable[[], Sequence[str]]) -> None:
    """Show in `systemctl status` why the node is not ready, until cancelled."""
    reported = None
    while os.environ.get("NOTIFY_SOCKET"):
        found = reasons()
        status = escape(f"not ready: {'; '.join(found)}")[:STATUS_CHARACTERS_MAX] if found else "ready"
        if status != reported:
            notify(f"STATUS={status}")
            reported = status
        await trio.sleep(STATUS_SECONDS)
