"""The secrets that a node reloads while it runs: peer certificates and the keys of session tokens."""

from __future__ import annotations

from everwrite.server.common.settings.cert_rotation import Rotation
from everwrite.server.common.settings.token_keys import SessionTokens
from everwrite.server.runtime.subsystems.core import Core
from everwrite.server.runtime.subsystems.messaging import Messaging
from everwrite.server.runtime.subsystems.redis_server import RedisServer

__all__ = ["Credentials"]


class Credentials:
    """Supplies the transport with current certificates, and the frontend with signed session tokens."""

    def __init__(self, core: Core, redis: RedisServer, messaging: Messaging) -> None:
        self.certificates = Rotation(core.config, messaging.transport.use_certificates)
        self.tokens = SessionTokens(core.config, core.store.store_id)
        redis.frontend.set_token_encoder(self.tokens.encode)
