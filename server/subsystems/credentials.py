"""The secrets that a node reloads while it runs: peer certificates and the keys of session tokens."""

from __future__ import annotations

from everwrite.server.conf.cert_rotation import Rotation
from everwrite.server.conf.token_keys import SessionTokens
from everwrite.server.subsystems.core import Core
from everwrite.server.subsystems.messaging import Messaging
from everwrite.server.subsystems.redis_server import RedisServer

__all__ = ["Credentials"]


class Credentials:
    """Supplies the transport with current certificates, and the frontend with signed session tokens."""

    def __init__(self, core: Core, redis: RedisServer, messaging: Messaging) -> None:
        self.certificates = Rotation(core.config, messaging.transport.use_certificates)
        self.tokens = SessionTokens(core.config, core.store.store_id)
        redis.frontend.set_token_encoder(self.tokens.encode)
