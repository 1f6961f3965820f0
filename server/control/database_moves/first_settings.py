"""Holds the clients of a new node until it knows the cluster's scopes, which say where their keys are stored."""

import logging
from collections.abc import Callable, Sequence
from typing import TYPE_CHECKING, Final

import msgspec
import trio

from everwrite.server.common.settings.global_settings import Settings, regional_in, regional_prefixes
from everwrite.server.control.database_moves.messages import Current, News
from everwrite.server.replication.protocol.peer import PeerTable, called
from everwrite.server.replication.protocol.reports import origin_names
from everwrite.server.replication.protocol.wire.request_kinds import INSTANCES
from everwrite.server.requests.rpc.rpc import Call, InTurn, Request, call_peers

if TYPE_CHECKING:
    from everwrite.api.database import Database
    from everwrite.server.control.config_sync.config_agent import ConfigAgent
    from everwrite.server.replication.protocol.wire.messages import Hello

__all__ = ["FirstSettings"]

logger = logging.getLogger("everwrite.standby")

# After that, the loading gate keeps the clients of an unreached node out.
CONTACT_SECONDS_MAX: Final = 5.0
ASK_SECONDS: Final = 2.0
RETRY_SECONDS: Final = 0.1
REASON: Final = "the node is waiting for the cluster's settings from a peer"

_NEWS: Final = msgspec.msgpack.Decoder(News)


class FirstSettings:
    """Fetches the settings ahead of the log, once a peer's hello says that some keys are regional.

    A new node also waits until the first dial of each peer has ended. If its region `joins` a cluster, it waits without
    a limit for a peer that knows the settings. `pause(on)` holds Redis clients.
    """

    def __init__(
        self,
        store: Database,
        configuration: ConfigAgent,
        peers: PeerTable,
        call: Call,
        pause: Callable[[bool], object],
        *,
        region: str,
        joins: bool,
    ) -> None:
        self._configuration, self._peers, self._call, self._pause = configuration, peers, call, pause
        self._store, self._region = store, region
        is_empty = not (store.key_count() or configuration.document.version)
        is_new = is_empty and len({*origin_names(store).values()}) <= 1
        # The reasons to hold clients.
        self._dials = is_new and len(peers) > 0
        # Whether the node is empty, belongs to an added region and is still waiting for its cluster.
        self.joins = joins and is_empty and self._is_alone()
        self._scoped = False
        self._sources: set[tuple[str, str]] = set()
        self._changed = trio.Event()
        self.holds = False
        peers.connection_watchers.append(self._review)
        configuration.followers.append(self._follow)
        self._follow(configuration.document.settings)

    def peer_greeted(self, hello: Hello) -> None:
        """Take a hello."""
        if self._configuration.document.version:
            return
        if hello.scoped and not self.holds and self._store.key_count() and self._is_alone():
            logger.error(
                "this region took writes before it reached its cluster: those to regional prefixes or databases are "
                "hidden now, or merge into the keeper's keys [event=scopes_missed]"
            )
        self._scoped |= hello.scoped
        if hello.scoped or self.joins:
            self._sources.add((hello.region, hello.node))
        self._review()

    def ready_reasons(self) -> list[str]:
        """Why the node is not ready."""
        return [REASON] if self.joins or self._scoped else []

    async def refusal(self) -> str:
        """Wait a bounded time for the end of the pause. Returns its reason if it goes on, else an empty string."""
        with trio.move_on_after(CONTACT_SECONDS_MAX + ASK_SECONDS):
            await self._until(lambda: not self.holds)
        return REASON if self.holds else ""

    async def run(self) -> None:
        """End the pause when the settings are here, or when no peer has any that matter."""
        if self.joins:
            logger.info("%s, and holds its clients, because join_cluster is set [event=awaiting_settings]", REASON)
        with trio.move_on_after(CONTACT_SECONDS_MAX):
            await self._until(lambda: self._sources or not (self._dials and self._awaits_contact()))
        self._dials = False
        self._review()
        while True:
            await self._until(lambda: self.holds and self._sources)
            for peer in [peer for peer in self._peers if (peer.region, peer.node) in self._sources]:
                if self.holds:
                    await self.fetch([called(self._region, peer)])
            with trio.move_on_after(RETRY_SECONDS):
                await self._changed.wait()

    async def fetch(self, nodes: Sequence[str], seconds: float = ASK_SECONDS) -> None:
        """Learn the configuration of the first of these nodes that answers, each within `seconds`."""
        asked = msgspec.msgpack.encode(Current(self._configuration.document.version))
        request = Request(self._call, INSTANCES, asked, _NEWS.decode, seconds)
        if (news := (await call_peers(request, InTurn(lambda: nodes))).first) is None:
            return
        if news.document is not None:
            self._configuration.learn(news.document)
        elif news.settled:
            self.joins = False
            self._review()

    def _follow(self, settings: Settings) -> None:
        self._peers.own_scoped = bool(regional_in(settings) or regional_prefixes(settings))
        if self._configuration.document.version:
            self._dials = self.joins = self._scoped = False
        self._review()

    def _is_alone(self) -> bool:
        return all(region == self._region for region, _ in origin_names(self._store).values())

    def _awaits_contact(self) -> bool:
        dialled = (peer for peer in self._peers if not peer.idle or peer.redial_at is not None)
        return any(peer.origin is None and not peer.errors for peer in dialled)

    def _review(self) -> None:
        if (holds := self._dials or self.joins or self._scoped) != self.holds:
            self.holds = holds
            self._pause(holds)
        self._changed.set()
        self._changed = trio.Event()

    async def _until(self, condition: Callable[[], object]) -> None:
        while not condition():
            await self._changed.wait()
