"""Holds the clients of a new node until it knows the cluster's scopes, which say where their keys are stored."""

from __future__ import annotations

from collections.abc import Callable
from contextlib import suppress
from typing import TYPE_CHECKING, Final

import msgspec
import trio

from everwrite.server.common.settings.global_settings import Settings, regional_in, regional_prefixes
from everwrite.server.control.database_moves.messages import Current, News
from everwrite.server.replication.protocol.peer import PeerTable, called
from everwrite.server.replication.protocol.request_kinds import INSTANCES

if TYPE_CHECKING:
    from everwrite.server.control.config_sync.config_agent import ConfigAgent
    from everwrite.server.replication.protocol.messages import Hello
    from everwrite.server.requests.quorum.rpc import Call

__all__ = ["FirstSettings"]

# The first region of a cluster has to serve before its peers exist.
CONTACT_SECONDS_MAX: Final = 5.0
ASK_SECONDS: Final = 2.0
POLL_SECONDS: Final = 0.02
REASON: Final = "the node is waiting for the cluster's settings"


class FirstSettings:
    """Fetches the settings ahead of the log, once a peer's hello says that some keys are regional.

    A node whose store `is_new` also waits until the first dial of each peer has ended. `pause(on)` holds Redis clients.
    """

    def __init__(
        self,
        configuration: ConfigAgent,
        peers: PeerTable,
        call: Call,
        pause: Callable[[bool], object],
        *,
        region: str,
        is_new: bool,
    ) -> None:
        self._configuration, self._peers, self._call, self._pause = configuration, peers, call, pause
        self._region = region
        self._sources: set[tuple[str, str]] = set()
        self._needed = trio.Event()
        self.holds = False
        self._hold(is_new and len(peers) > 0 and not configuration.document.version)
        configuration.followers.append(self._announce)
        self._announce(configuration.document.settings)

    def peer_greeted(self, hello: Hello) -> None:
        """Take a hello."""
        if hello.scoped and not self._configuration.document.version:
            self._sources.add((hello.region, hello.node))
            self._hold(True)
            self._needed.set()

    def ready_reasons(self) -> list[str]:
        """Why the node is not ready."""
        return [REASON] if self.holds and self._sources else []

    async def refusal(self) -> str:
        """Wait a bounded time for the end of the pause. Returns its reason if it goes on, else an empty string."""
        with trio.move_on_after(CONTACT_SECONDS_MAX + ASK_SECONDS):
            while self.holds:  # noqa: ASYNC110
                await trio.sleep(POLL_SECONDS)
        return REASON if self.holds else ""

    async def run(self) -> None:
        """End the pause when the settings are here, or when no peer has any that matter."""
        with trio.move_on_after(CONTACT_SECONDS_MAX):
            while self.holds and not self._sources and self._awaits_contact():  # noqa: ASYNC110
                await trio.sleep(POLL_SECONDS)
        self._hold(bool(self._sources))
        await self._needed.wait()
        while not self._configuration.document.version:
            await trio.sleep(POLL_SECONDS)
            await self._fetch()
        self._hold(False)

    def _announce(self, settings: Settings) -> None:
        self._peers.own_scoped = bool(regional_in(settings) or regional_prefixes(settings))

    def _awaits_contact(self) -> bool:
        dialled = (peer for peer in self._peers if not peer.idle or peer.redial_at is not None)
        return any(peer.origin is None and not peer.errors for peer in dialled)

    def _hold(self, on: bool) -> None:
        if on != self.holds:
            self.holds = on
            self._pause(on)

    async def _fetch(self) -> None:
        for node in [called(self._region, peer) for peer in self._peers if (peer.region, peer.node) in self._sources]:
            outcome = await self._call(node, INSTANCES, msgspec.msgpack.encode(Current(0)), ASK_SECONDS)
            with suppress(msgspec.DecodeError):
                if (document := msgspec.msgpack.decode(outcome.data or b"", type=News).document) is not None:
                    self._configuration.learn(document)
                    return
