"""Certificates that are replaced while the node runs.

The files are looked at every LOOK_SECONDS. Whatever connection begins once they have changed uses the new ones, if they
are what a node could start with; else the node goes on with those that it has, and says why. Connections that are there
already stay.
"""

import datetime
import logging
import ssl
from collections.abc import Callable
from functools import partial
from typing import Final

import trio

from everwrite.server.common.settings.certs import check_certs, client_context, server_context
from everwrite.server.common.settings.file_changes import LOOK_SECONDS, Reloader
from everwrite.server.common.settings.node_config import NodeConfig

__all__ = ["LOOK_SECONDS", "Rotation"]

WARN_DAYS: Final = 30
WARN_SECONDS: Final = 86_400.0

logger = logging.getLogger("everwrite.server")


class Rotation:
    """Reloads changed certificates. `use(server, client)` gets the new TLS contexts for accepting and dialling."""

    def __init__(self, config: NodeConfig, use: Callable[[ssl.SSLContext, ssl.SSLContext], None]) -> None:
        self._config = config
        self._use = use
        self._rotations = 0
        self._expires = check_certs(config)
        self._files = Reloader(
            (config.certs.ca, config.certs.cert, config.certs.key) if config.certs else (),
            partial(logger.error, "certificates: the old ones stay in use: %s [event=certificates_refused]"),
            patient=True,
        )
        self._warned_at = float("-inf")

    def statistics(self) -> dict[str, int]:
        """Flat figures; none without certificates. `certificate_expires` is in Unix seconds."""
        if self._expires is None:
            return {}
        return {"certificate_expires": int(self._expires.timestamp()), "certificate_rotations": self._rotations}

    async def run(self) -> None:
        """Look at the files until cancelled."""
        while self._expires is not None:
            self._warn(self._expires)
            await trio.sleep(LOOK_SECONDS)
            await self.look()

    async def look(self) -> None:
        """Use the files if they have changed and are good."""
        if loaded := await self._files.reload_in_thread(self._load):
            server, client, self._expires = loaded
            self._rotations += 1
            self._use(server, client)
            logger.info("certificates: new ones are in use, valid until %s [event=certificates_rotated]", self._expires)

    def _load(self) -> tuple[ssl.SSLContext, ssl.SSLContext, datetime.datetime]:
        certs, expires = self._config.certs, check_certs(self._config)
        assert certs is not None, "a node without certificates has none to rotate"
        assert expires is not None
        return server_context(certs), client_context(certs), expires

    def _warn(self, expires: datetime.datetime) -> None:
        left = expires - datetime.datetime.now(datetime.UTC)
        now = trio.current_time()
        if left < datetime.timedelta(days=WARN_DAYS) and self._warned_at + WARN_SECONDS <= now:
            self._warned_at = now
            logger.warning(
                "certificates: expire at %s: issue new ones with `everwrite certs node` and replace the "
                "files; the node reloads them without a restart [event=certificates_expire]",
                expires,
            )
