"""What SIGHUP does: reload the credentials, and apply the settings that can change while a node runs."""

import logging
from collections.abc import Callable
from typing import Final

import trio

from everwrite.errors import ConfigError
from everwrite.server.common.settings.cert_rotation import Rotation
from everwrite.server.common.settings.node_config import NodeConfig
from everwrite.server.common.settings.token_keys import SessionTokens
from everwrite.server.runtime.subsystems.core import Core
from everwrite.server.runtime.subsystems.failover import Failover
from everwrite.server.runtime.subsystems.redis_server import RedisServer
from everwrite.server.runtime.subsystems.web import Web

__all__ = ["RELOADABLE", "Reloader"]

logger = logging.getLogger("everwrite.node")

RELOADABLE: Final = (
    "peers", "alert_command", "alert_webhook", "backup_max_age_seconds", "script_time_limit_ms", "script_memory_bytes",
    "busy_reply_threshold_ms",
)  # fmt: skip


class Reloader:
    """Handles SIGHUP. `load` reads the node's settings again, or raises `ConfigError`."""

    def __init__(
        self,
        load: Callable[[], NodeConfig],
        core: Core,
        redis: RedisServer,
        certificates: Rotation,
        tokens: SessionTokens,
        failover: Failover,
        web: Web,
    ) -> None:
        self._load, self._core, self._redis = load, core, redis
        self._certificates, self._tokens = certificates, tokens
        self._alerts, self._monitor = failover.health.alerts, web.monitor
        self._applied = core.config
        self._lock = trio.Lock()

    async def reload(self) -> None:
        """Reload, and log the outcome. Invalid or unreadable settings change nothing."""
        async with self._lock:
            try:
                await self._certificates.look()
                self._tokens.look()
                self._redis.access.review()
                if self._redis.tls is not None:
                    await self._redis.tls.reload()
                config = await trio.to_thread.run_sync(self._load, abandon_on_cancel=True)
            except (ConfigError, OSError) as error:
                problems = "; ".join(str(error).splitlines())
                logger.error("the old settings stay in use: %s [event=reload_refused]", problems)
                return
            changed = [name for name in _differences(self._applied, config) if name in RELOADABLE]
            self._apply(config, changed)
            if pending := self._need_restart(config):
                logger.warning("these settings change at the next start: %s [event=restart_needed]", ", ".join(pending))
            logger.info("reloaded; changed settings: %s [event=reloaded]", ", ".join(changed) or "none")

    def _apply(self, config: NodeConfig, changed: list[str]) -> None:
        self._applied = config
        self._core.replicator.peers.readdress({(peer.region, peer.node): peer.address for peer in config.peers})
        self._alerts.configure(config.alert_command, config.alert_webhook)
        self._monitor.backup_max_age_seconds = config.backup_max_age_seconds
        # Only if changed, so that a reload does not undo CONFIG SET.
        if "script_time_limit_ms" in changed:
            self._redis.frontend.scripts.time_limit_ms = config.script_time_limit_ms
        if "busy_reply_threshold_ms" in changed:
            self._redis.frontend.scripts.busy_threshold_ms = config.busy_reply_threshold_ms
        if "script_memory_bytes" in changed:
            self._redis.frontend.scripts.memory_limit_bytes = config.script_memory_bytes

    def _need_restart(self, config: NodeConfig) -> list[str]:
        started = self._core.config
        pending = [name for name in _differences(started, config) if name not in RELOADABLE]
        before, after = (
            {(peer.region, peer.node or peer.address) for peer in each.peers} for each in (started, config)
        )
        return pending if before == after else [*pending, "the list of peers"]


def _differences(one: NodeConfig, other: NodeConfig) -> list[str]:
    return [name for name in NodeConfig.__struct_fields__ if getattr(one, name) != getattr(other, name)]
