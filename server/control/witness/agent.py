"""Connects a data node to the witness that its settings name, and polls it."""

import logging
from collections.abc import Callable, Collection
from typing import TYPE_CHECKING, Final

import msgspec
import trio

from everwrite.errors import PeerError
from everwrite.server.common.placement.link_graph import Place
from everwrite.server.common.settings.global_config import WITNESS_NODE
from everwrite.server.common.settings.witness_settings import WitnessAddress, witness_in
from everwrite.server.common.util.cadence import next_beat
from everwrite.server.control.region_health.health import LOOK_SECONDS, Finding, HealthReport
from everwrite.server.control.witness.messages import Poll, PollReply, WitnessView, digest_of
from everwrite.server.replication.protocol.wire.request_kinds import HEALTH

if TYPE_CHECKING:
    from everwrite.server.common.settings.node_config import NodeConfig
    from everwrite.server.control.config_sync.config_agent import ConfigAgent
    from everwrite.server.control.region_health.health_agent import HealthAgent
    from everwrite.server.replication.protocol.wire.messages import Hello
    from everwrite.server.replication.replicator.replication import Replicator
    from everwrite.server.requests.homes.home_table import HomeTable
    from everwrite.server.requests.homes.moves import Move
    from everwrite.server.requests.rpc.witness_link import WitnessLink

__all__ = ["WitnessAgent"]

logger = logging.getLogger("everwrite.witness")

POLL_SECONDS: Final = 1.0
ANSWER_SECONDS: Final = 2.0
REDIAL_SECONDS: Final = 1.0
CONNECTING: Final = "connecting"

_decode_reply: Final = msgspec.msgpack.Decoder(PollReply).decode


class WitnessAgent:
    """Keeps `link` current. `regions()` gives the other data regions. `on_change()`: the link is up or down."""

    def __init__(
        self,
        config: NodeConfig,
        link: WitnessLink,
        replicator: Replicator,
        configuration: ConfigAgent,
        homes: HomeTable,
        health: HealthAgent,
        regions: Callable[[], Collection[str]],
        on_change: Callable[[], object],
    ) -> None:
        self._config, self._link, self._configuration, self._homes = config, link, configuration, homes
        self._membership = replicator.membership
        self._health, self._regions, self._monitor, self._on_change = health, regions, replicator.monitor, on_change
        self._named: WitnessAddress | None = None
        self._used: WitnessAddress | None = None  # `_named`, unless there is an `_obstacle`
        self._changed = trio.CancelScope()
        self._error = CONNECTING
        self._reply: PollReply | None = None
        configuration.followers.append(lambda _settings: self._follow())
        replicator.ring_watchers.append(self._follow)
        replicator.hello_checks.append(self._check_hello)
        self._follow()

    def view(self) -> WitnessView | None:
        """What this node knows of the witness; None if there is none, or if the node has no data and so no link."""
        if self._named is None or not self._membership.stores:
            return None
        reply = self._reply
        return WitnessView(
            region=self._named.region,
            address=self._named.address,
            error=self._obstacle() or self._error,
            votes=self._link.voter in self._configuration.document.voters,
            software=reply.software if reply else "",
            certificate_expires=reply.certificate_expires if reply else None,
        )

    async def run(self) -> None:
        """Stay connected, until cancelled."""
        while True:
            with trio.CancelScope() as self._changed:
                if (witness := self._used) is None:
                    await trio.sleep_forever()
                elif self._membership.stores:
                    self._note(witness, await self._link.connect(self._config, witness, self._poll))
                await trio.sleep(REDIAL_SECONDS)

    def _obstacle(self) -> str:
        if self._named is not None and self._named.region in self._membership.rings():
            return "a data region has its name: give the witness another one"
        return "" if self._config.certs else "this node has no certificates"

    def _follow(self) -> None:
        link, document = self._link, self._configuration.document
        self._named = witness_in(document.settings, self._config.witness)
        if (used := None if self._obstacle() else self._named) != self._used:
            self._used, self._reply, self._error = used, None, CONNECTING
            link.region, link.store_id, link.is_up = used.region if used else "", None, False
            self._monitor.note_witness(None)
            self._changed.cancel()
        self._health.health.set_witness(link.region)

    def _check_hello(self, hello: Hello) -> None:
        if hello.region == self._link.region:
            raise PeerError(
                f"{hello.region}/{hello.node} runs as a data node, but {hello.region} is the cluster's witness: give "
                'it roles = ["witness"], or another region',
                cause="region_mismatch",
            )

    def _note(self, witness: WitnessAddress, error: str) -> None:
        if error and error != self._error:
            logger.warning("the witness %s is unreachable: %s [event=witness_unreachable]", witness, error)
        elif self._error and not error:
            logger.info("the witness %s is connected [event=witness_connected]", witness)
        self._error = error
        self._monitor.note_witness((Place(witness.region, WITNESS_NODE), not error))
        self._on_change()

    async def _poll(self) -> str:
        """Poll on a new connection. Returns why that has failed."""
        link, health = self._link, self._health
        held: tuple[tuple[int, int], int] | None = None  # the witness's document
        told: list[Move] = []
        while True:
            document, moves = self._configuration.document, [m for m in self._homes.known() if not m.drained]
            poll = Poll(
                health.found[0], [self._config.region, *self._regions()], document.founded, document.epoch,
                self._reply.votes if self._reply else None,
                None if held == (document.founded, document.epoch) else document, [] if moves == told else moves,
                digest_of(moves),
            )  # fmt: skip
            outcome = await link.ask(HEALTH, msgspec.msgpack.encode(poll), ANSWER_SECONDS)
            if outcome.data is None:
                return outcome.refused or "it does not answer in time"
            try:
                reply = _decode_reply(outcome.data)
            except msgspec.MsgspecError as error:
                return f"its reply is malformed: {error}"
            if document.epoch and reply.founded != document.founded:
                return "its directory is from another cluster: start it with an empty one"
            held, told = (reply.founded, reply.epoch), moves
            self._take(reply)
            await next_beat(LOOK_SECONDS if health.health.is_undecided(trio.current_time()) else POLL_SECONDS)

    def _take(self, reply: PollReply) -> None:
        link, self._reply = self._link, reply
        if not link.is_up and self._used is not None:
            link.store_id, link.is_up = reply.votes.store_id, True
            self._note(self._used, "")
        link.stale = reply.stale
        self._homes.learn(reply.moves)
        self._health.heard_witness(
            HealthReport(link.region, WITNESS_NODE, True, Finding.WELL, (), 0.0, reply.regions, {})
        )
        if reply.document is not None:
            self._configuration.learn(reply.document)
