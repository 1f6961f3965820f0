"""Pins databases and buckets while the cluster runs: the shell of `protocol/ring/online_pins.py`."""

from collections.abc import Collection, Iterator
from typing import TYPE_CHECKING, Any, Final, Protocol

import trio

from everwrite.crdt.database_keys import ALL_REGIONS, SCOPE_PINS, database_pin
from everwrite.errors import ConfigError, Unavailable, translating
from everwrite.server.common.placement.barrier import participants
from everwrite.server.common.settings.global_settings import Settings, regional_in, regional_prefixes
from everwrite.server.common.settings.instance_settings import instance_in
from everwrite.server.control.operations.runner import LongOperation, Runner
from everwrite.server.replication.protocol.ring.online_pins import with_pins

if TYPE_CHECKING:
    from everwrite.server.control.config_sync.config_agent import ConfigAgent
    from everwrite.server.replication.replicator.network.transport import Transport
    from everwrite.server.replication.replicator.replication import Replicator

__all__ = ["Pinning", "scope_pins"]

STEP_SECONDS: Final = 1.0
CONFIRM_SECONDS: Final = 5.0
_TOPIC: Final = "prepare_pins"
_IDLE_TOPIC: Final = "idle_scope_pins"


class Surveyor(Protocol):
    """Asks all nodes a question, as `inspection.inspector.Inspector` does."""

    topics: dict[str, Any]

    async def gather(self, topic: str, kind: Any) -> tuple[dict[str, Any], list[str]]: ...


class Pinning(Runner):
    """Orders pins, and has this node follow the orders of all nodes."""

    kind = "pins"
    start_seconds = STEP_SECONDS

    def __init__(
        self, replicator: Replicator, transport: Transport, surveyor: Surveyor, configuration: ConfigAgent
    ) -> None:
        assert replicator.pins is not None, "a node has a database"
        self._replicator, self._pins, self._transport, self._surveyor = replicator, replicator.pins, transport, surveyor
        self._progress = trio.Event()
        self.watches_log = False
        self._configuration = configuration
        surveyor.topics |= {_TOPIC: self._prepare, _IDLE_TOPIC: self._pins.idle_scope_pins}
        # After the check of a change of scope, and before the last hook, which cannot be undone.
        configuration.before_change.insert(-1, lambda proposal: self._pin_scopes(proposal.before, proposal.after))
        transport.watch_log(self)

    async def step(self, _nursery: trio.Nursery) -> float | None:
        """Follow the orders."""
        if effects := self._replicator.follow_pins(trio.current_time()):
            self._transport.perform(effects)
        self.log_grew()  # a ring change can also end a wait
        ring = self._replicator.membership.ring
        return None if ring is None or ring.target is None else STEP_SECONDS

    def operations(self) -> Iterator[LongOperation]:
        """The unconfirmed orders, as one operation whose steps are the nodes."""
        if awaited := self._pins.awaited():
            nodes = len(participants(self._replicator.membership.rings()))
            yield LongOperation(
                self.kind, "the placement rule", "switch", nodes - len(awaited), nodes,
                dict.fromkeys(awaited, "yet to confirm"), "only `everwrite ring migrate` removes a pin",
            )  # fmt: skip

    def log_grew(self) -> None:
        """Wake the callers of `pin`: confirmations arrive in the logs."""
        self._progress.set()
        self._progress, self.watches_log = trio.Event(), False

    async def pin(self, pins: Collection[bytes]) -> list[str]:
        """Add `pins` to the rule of every node. Returns the nodes that have not confirmed within `CONFIRM_SECONDS`.

        It may be repeated. Raises `ValueError` if the cluster cannot take these pins, and `Unavailable` if a node does
        not answer; nothing has changed then.
        """
        if not self._replicator.membership.stores:
            raise ValueError("this node stores no keys, so no other node follows its log: ask a data node")
        rule = self._replicator.membership.placement
        pins = {*pins, *scope_pins(pins, self._configuration.document.settings)}
        if new := set(pins) - set(rule.pins) - self._pins.ordered():
            if not rule.bits:
                raise ValueError("the whole-key rule has no pins: stop the cluster and run `everwrite ring migrate`")
            with_pins(rule, {*rule.pins, *self._pins.ordered(), *new})
            await self._survey()
            self._pins.order(new)
            self._transport.local_write()
        return await self._unconfirmed()

    async def _pin_scopes(self, before: Settings, after: Settings) -> None:
        """Keep each pinned database in one partition, before it gets regional keys beside its global ones."""
        rule = self._replicator.membership.placement
        present = {*rule.pins, *self._pins.ordered()}
        if not (needed := scope_pins(present, after) - scope_pins(present, before)):
            return
        missing: list[str] = []
        if new := needed - present:
            idle, missing = await self._surveyor.gather(_IDLE_TOPIC, set[bytes])
            if used := new - new.intersection(*idle.values()):
                raise ConfigError(
                    f"no scope was changed: the pinned database {SCOPE_PINS[min(used)]} has sealed keys; discard them"
                )
            with translating(
                ValueError, ConfigError, "no scope was changed: a pinned database needs a second pin, but "
            ):
                with_pins(rule, present | new)
            if not missing:
                self._pins.order(new)
                self._transport.local_write()
        if missing := missing or await self._unconfirmed():
            raise Unavailable.counted(
                f"no scope was changed: {', '.join(missing)} did not confirm the pins of regional keys: try again"
            )

    async def _unconfirmed(self) -> list[str]:
        with trio.move_on_after(CONFIRM_SECONDS):
            while self._pins.awaited():
                self.watches_log = True
                await self._progress.wait()
        return self._pins.awaited()

    async def _survey(self) -> None:
        if obstacle := self._prepare():
            raise ValueError(obstacle)
        answers, missing = await self._surveyor.gather(_TOPIC, str)
        if obstacle := next((each for each in answers.values() if each), ""):
            raise ValueError(obstacle)
        if missing:
            raise Unavailable.counted(
                f"nothing was pinned: every node must take part, but {', '.join(missing)} did not answer",
                len(answers) + len(missing),
                len(answers),
            )

    def _prepare(self) -> str:
        """Why this node cannot take an order; empty if it can."""
        obstacle, tenures = self._pins.prepare(trio.current_time()), self._replicator.tenures
        if obstacle is None and tenures is not None and (seconds := tenures.seconds_until_undivided()):
            region = self._replicator.identity.region
            return f"region {region} has had several leaders at once in the last ten minutes: try again in {seconds} s"
        return obstacle or ""


def scope_pins(pins: Collection[bytes], settings: Settings) -> set[bytes]:
    """The scope pins that these pins need. A later generation of a database already shares its instances' partition."""
    mixed = {*SCOPE_PINS.values()} - {*regional_in(settings)} if regional_prefixes(settings) else set()
    return {
        pin
        for pin, number in SCOPE_PINS.items()
        if number in mixed and database_pin(number) in pins
        if not instance_in(settings, number, ALL_REGIONS).generation
    }
