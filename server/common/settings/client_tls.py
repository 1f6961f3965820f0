"""TLS contexts of the client ports, reloaded when their files change."""

import logging
import ssl
from collections.abc import Callable, Mapping
from functools import partial
from typing import Any, Final

import trio

from everwrite.errors import ConfigError
from everwrite.server.common.settings.certs import expiry_of, load_context
from everwrite.server.common.settings.file_changes import Reloader
from everwrite.server.common.settings.node_config import Tls

__all__ = ["ClientTls"]

logger = logging.getLogger("everwrite.server")

HANDSHAKE_SECONDS: Final = 10.0
REVIEW_SECONDS: Final = 1.0


class ClientTls:
    """The current contexts of the Redis and HTTP ports, and the Unix time at which their certificate `expires`.

    Args:
        settings: The files.
        close_handshakes: Closes the Redis connections whose handshake has taken more than so many seconds.

    Raises:
        ConfigError: A file is missing or invalid.
    """

    def __init__(self, settings: Tls, close_handshakes: Callable[[float], object]) -> None:
        self._settings, self._close_handshakes = settings, close_handshakes
        self.requires_certificate = settings.ca is not None and settings.client_certificates != "optional"
        self.names_users = settings.client_user is not None
        self._files = Reloader(
            (settings.cert, settings.key, settings.ca),
            partial(logger.error, "tls: the old files stay in use: %s [event=tls_refused]"),
            patient=True,
        )
        # Each gets a Redis client whose handshake is complete, and the `user_names` of its certificate.
        self.certificate_watchers: list[Callable[[Any, list[bytes]], object]] = []
        self._redis, self._http, self.expires = self._load()

    def redis_context(self) -> ssl.SSLContext:
        """The context for a new Redis connection."""
        return self._redis

    def http_context(self) -> ssl.SSLContext:
        """The context for a new HTTP connection. It admits probes without a certificate: `Guard` refuses the rest."""
        return self._http

    def user_names(self, certificate: Mapping[str, Any] | None) -> list[bytes]:
        """The users that a verified certificate may stand for under `tls.client_user`."""
        if not (certificate and self._settings.client_user):
            return []
        if self._settings.client_user == "uri":
            return [name.encode() for kind, name in certificate.get("subjectAltName", ()) if kind == "URI"]
        return [name.encode() for part in certificate["subject"] for kind, name in part if kind == "commonName"][:1]

    async def run(self) -> None:
        """Reload changed files and close overdue handshakes, until cancelled."""
        while True:
            await trio.sleep(REVIEW_SECONDS)
            self._close_handshakes(HANDSHAKE_SECONDS)
            await self.reload()

    async def reload(self) -> None:
        """Use the files if they have changed and are valid. Open connections are not affected."""
        if loaded := await self._files.reload_in_thread(self._load):
            self._redis, self._http, self.expires = loaded
            logger.info("tls: %s was reloaded [event=tls_reloaded]", self._settings.cert)

    def _announce(self, client: object, certificate: Mapping[str, Any] | None) -> None:
        for watcher in self.certificate_watchers:
            watcher(client, self.user_names(certificate))

    def _load(self) -> tuple[ssl.SSLContext, ssl.SSLContext, int | None]:
        redis, http = self._context(), self._context()
        if self._settings.client_user:  # tls.pxd calls it
            vars(redis)["on_certificate"] = self._announce
        if self.requires_certificate:
            redis.verify_mode = ssl.CERT_REQUIRED
        try:
            return redis, http, expiry_of(self._settings.cert)
        except ConfigError:
            return redis, http, None  # OpenSSL accepts more forms

    def _context(self) -> ssl.SSLContext:
        settings = self._settings
        context = load_context(ssl.PROTOCOL_TLS_SERVER, settings.cert, settings.key, settings.ca, table="tls")
        context.verify_mode = ssl.CERT_NONE if settings.ca is None else ssl.CERT_OPTIONAL
        context.options |= ssl.OP_NO_RENEGOTIATION
        # A client that writes and closes with a ticket unread resets the connection, which can discard its commands.
        context.num_tickets = 0
        return context
