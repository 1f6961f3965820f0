"""The secrets that a node reloads while it runs: peer certificates and the keys of session tokens."""

from everwrite.server.common.settings.cert_rotation import Rotation
from everwrite.server.common.settings.token_keys import SessionTokens
from everwrite.server.runtime.subsystems.core import Core
from everwrite.server.runtime.subsystems.peering import Peering

__all__ = ["Credentials"]


class Credentials:
    """Supplies the transport with current certificates, and the frontend with signed session tokens."""

    def __init__(self, core: Core, peering: Peering) -> None:
        self.certificates = Rotation(core.config, peering.transport.use_certificates)
        self.tokens = SessionTokens(core.config, core.store.store_id)
