"""Takes one node through the phases of a residency plan. No node leads: each reads the others' progress in the log."""

import json
import logging
import math
from collections.abc import Awaitable, Callable, Iterator
from itertools import pairwise
from typing import TYPE_CHECKING, Any, Final

import trio
from msgspec.structs import replace

from everwrite.crdt.clock import covers
from everwrite.crdt.horizons import Horizon
from everwrite.errors import ConfigError
from everwrite.replica.space.shredding import purge_keys
from everwrite.server.common.placement.barrier import awaited_nodes, participants
from everwrite.server.common.placement.residency import NO_PLAN, Phase, excluded, stored_nowhere
from everwrite.server.common.settings.global_config import IMPOSED_EPOCHS
from everwrite.server.common.settings.global_settings import Settings
from everwrite.server.common.settings.residency_settings import is_residency, rules_in
from everwrite.server.control.config_sync.config_agent import ConfigAgent, Wish
from everwrite.server.control.operations.runner import UNTIL_WOKEN, LongOperation, Runner
from everwrite.util.quantities import plural

if TYPE_CHECKING:
    from everwrite.server.common.settings.global_config import Document
    from everwrite.server.control.healing.shredding import Shredding
    from everwrite.server.replication.protocol.residency import Progress
    from everwrite.server.replication.replicator.replication import Replicator
    from everwrite.server.requests.homes.residency_gate import ResidencyGate

__all__ = ["ResidencyAgent"]

logger = logging.getLogger("everwrite.residency")
audit = logging.getLogger("everwrite.audit")

BUSY_SECONDS: Final = 0.1
IDLE_SECONDS: Final = 1.0
NOTE_SECONDS: Final = 2.0
SILENT: Final = "not reporting"


class ResidencyAgent(Runner):
    """Runs this node's part of a plan. `flush()` has the replicator act on what the agent has changed.

    `release_rights` is `Rights.release`.
    """

    kind = "residency"

    def __init__(
        self,
        replicator: Replicator,
        gate: ResidencyGate,
        shredding: Shredding,
        configuration: ConfigAgent,
        flush: Callable[[], object],
        release_rights: Callable[[], Awaitable[bool]],
    ) -> None:
        self.shredding, self._store = shredding, shredding.store
        self._replicator, self._membership, self._filling = replicator, replicator.membership, replicator.filling
        self._residency, self._gate = self._membership.residency, gate
        self._configuration, self._flush, self._peers = configuration, flush, replicator.peers
        self._release_rights = release_rights
        self._surveyed_epoch = self._released_epoch = 0
        self._noted_at = -math.inf
        # The plan whose phase has begun here, and the reconciliations and quorum rounds from before it.
        self._begun: tuple[object, set[int], float] = None, set(), 0.0
        self._audited = NO_PLAN
        self._audit()  # a crash may have come between storing the plan and logging it
        self._residency.followers += [self.wake, self._audit]

    def _audit(self) -> None:
        plan, before = self._residency.plan, self._audited
        if plan != before and (plan.epoch != before.epoch or plan.phase is Phase.DONE):
            stage, rules = "ended" if plan.phase is Phase.DONE else "begun", json.dumps([*map(str, plan.new)])
            audit.info("residency change %d has %s: %s [event=residency_%s]", plan.epoch, stage, rules, stage)
        self._audited = plan

    async def step(self, _nursery: trio.Nursery) -> float:
        """Follow the plan and the configuration. Without rules it never polls."""
        await self._step()
        residency, own = self._residency, self._residency.own
        if residency.plan.phase is not Phase.DONE:
            return BUSY_SECONDS
        return IDLE_SECONDS if residency.active or residency.missing or own.surveys or own.dirty else UNTIL_WOKEN

    async def _step(self) -> None:
        residency, document = self._residency, self._configuration.document
        plan, source = residency.plan, tuple(map(int, document.order))
        rules = rules_in(document.settings) if plan.phase is Phase.DONE and source > plan.source else plan.new
        if rules != plan.new and not self._is_unintended(document):
            residency.adopt(plan.followed_by(rules, source))
            self._flush()
        if not residency.plan.epoch or self._membership.ring is None:
            return
        if residency.missing:
            self._gate.update()  # the node may have joined its ring
        if not self._membership.stores:
            if residency.plan.phase is Phase.DONE:
                residency.backfilled()  # its neighbours are complete, should it get data later
            return
        if residency.own.done < residency.plan.phase == Phase.SWITCH:
            await self._release()
        purges = residency.own.dirty and residency.plan.phase >= Phase.PURGE and not residency.missing
        if purges and self._has_drained():
            await self._purge()
        before = residency.own
        self._backfill()
        self._advance()
        if residency.own is not before:
            self._flush()

    def _is_unintended(self, document: Document) -> bool:
        """Whether an imposed configuration, or that of another cluster, has other rules without anybody's choice."""
        plan, (*founded, epoch) = self._residency.plan, document.order
        if not plan.new or (tuple(founded) == plan.source[:-1] and epoch - plan.source[-1] < IMPOSED_EPOCHS // 2):
            return False
        return not any(
            after.at_ms > self._residency.own.at_ms and rules_in(before.settings) == plan.new
            for before, after in pairwise(document.history)
        )

    # -- withdrawal

    def can_withdraw(self) -> bool:
        """Whether a return to the old rules would cancel the running change."""
        residency = self._residency
        if not residency.plan.is_changing:
            return False
        # A new store does not know which phases its predecessor has finished.
        done = Phase.PREPARE if residency.own.surveys and self._membership.stores else residency.own.done
        return residency.plan.can_withdraw(done, self._membership.rings())

    async def withdraw(self, _before: Settings, after: Settings) -> None:
        """At the node that has changed the settings: cancel the running change, if they return to its old rules.

        Should that be too late by now, the change finishes, and the next one reverses it.
        """
        if self.can_withdraw() and rules_in(after) == self._residency.plan.old:
            self._residency.adopt(self._residency.plan.withdrawn(tuple(map(int, self._configuration.document.order))))
            self._flush()

    async def cancel(self, _name: str) -> None:
        """Set the old rules again. Raises as `ConfigAgent.change`."""
        document, plan = self._configuration.document, self._residency.plan
        versions = [*(each.settings for each in reversed(document.history)), {}]
        former = next((each for each in versions if rules_in(each) == plan.old), None)
        if former is None or plan.phase is Phase.DONE:
            raise ConfigError("the change has ended, or its old rules are not retained: use `everwrite config set`")
        changes = {path: former.get(path) for path in (*document.settings, *former) if is_residency(path)}
        await self._configuration.change(Wish(changes, expected=document.version))

    def stranded(self) -> set[str]:
        """The regions that keep last copies of keys which they may not store."""
        members = self._members() if self._residency.active else {}
        return {name.partition("/")[0] for name, each in members.items() if each and each.strays}

    # -- phases

    def _advance(self) -> None:
        residency = self._residency
        plan, conversations = residency.plan, self._filling.reconciliations.running()
        if plan.phase is Phase.DONE:
            aside = self.shredding.set_aside() if residency.own.set_aside else []
            residency.record(set_aside=[name for name in residency.own.set_aside if name in aside])
            return
        if self._begun[0] is not plan:
            self._begun = plan, conversations, self._gate.quorums_end_at
            self._flush()
        if residency.own.done < plan.phase:
            if obstacle := self._obstacle(plan.phase):
                self._note(obstacle)
                return
            if plan.phase is Phase.BACKFILL:
                self._adopt_scopes()
            keeps = plan.phase not in (Phase.SWITCH, Phase.NARROW)
            applied = residency.own.applied if keeps else self._store.applied_dict()
            residency.record(done=int(plan.phase), applied=applied, note="")
        known, rings = residency.progress(), self._membership.rings()
        if self._membership.quiet() and not awaited_nodes(rings, lambda node: self._has_finished(known.get(node))):
            residency.adopt(replace(plan, phase=Phase(plan.phase + 1)))

    def _adopt_scopes(self) -> None:
        """Copies lack the deletes behind their source's horizon, which would defeat this node's writes elsewhere."""
        unsent = self._residency.plan.unsent(self._residency.region)
        for progress in filter(None, self._members().values()):
            for keys, vector in Horizon(None, progress.scopes).without(unsent).scope_items():
                self._store.raise_horizon(vector, keys=keys, wait=False)

    def _has_finished(self, progress: Progress | None) -> bool:
        plan = self._residency.plan
        return progress is not None and progress.plan.is_same_change(plan) and progress.done >= plan.phase

    def _obstacle(self, phase: Phase) -> str:
        """What keeps this node from finishing a phase; empty if nothing does."""
        residency, (_, conversations, quorums_end_at) = self._residency, self._begun
        if not self._membership.quiet():
            return "waiting for all rings to be stable"
        if phase >= Phase.BACKFILL and (residency.missing or not self._membership.vouches):
            left, ring = self._filling.survey_left(), self._filling.status()
            if ring["leaving"] or ring["purging"]:
                return "waiting to hand off and purge rebalanced partitions"
            return f"backfilling, {plural(left, 'partition')} to compare" if left else "waiting for links to all nodes"
        if self._is_resyncing() or conversations & self._filling.reconciliations.running():
            return "waiting for a resync or repair to end"
        if phase is Phase.SWITCH and trio.current_time() < quorums_end_at:
            return "waiting for requests at GLOBAL_QUORUM and SERIAL to end"
        if phase is Phase.SWITCH and self._released_epoch != residency.plan.epoch:
            return "waiting for all nodes to switch, to hand over the rights of bounded counters"
        # A store that is newer than PREPARE has yet to pass the scopes that it adopts.
        adopts = phase is Phase.BACKFILL and bool(residency.plan.old)
        if (adopts or phase in (Phase.PREPARE, Phase.DRAIN, Phase.PURGE)) and not self._has_drained():
            return "waiting for earlier writes to replicate"
        return "purging" if phase is Phase.PURGE and residency.own.dirty else ""

    def _is_resyncing(self) -> bool:
        links = self._replicator.path.links.values()
        return any(link.resyncing for link in links)

    def _has_drained(self) -> bool:
        """Whether this node has applied what every node had at the end of the previous phase."""
        plan, applied = self._residency.plan, self._store.applied
        if plan.phase is Phase.DONE:
            return True
        # An entry of an earlier phase may lack that vector.
        return not self._is_resyncing() and all(
            each is not None and each.plan.order[:2] >= plan.order[:2] and covers(applied, each.applied)
            for each in self._members().values()
        )

    def _members(self) -> dict[str, Progress | None]:
        known = self._residency.progress()
        return {name: known.get(name) for name in participants(self._membership.rings())}

    async def _release(self) -> None:
        """Hand over the rights of the bounded counters that this region loses, ahead of its vector for DRAIN."""
        plan, region = self._residency.plan, self._residency.region
        if self._released_epoch == plan.epoch:
            return
        if excluded(plan.new, region) - excluded(plan.old, region):
            # Until a node has switched, it may still give rights to this one.
            switched = all(each and each.plan.order[:2] >= plan.order[:2] for each in self._members().values())
            if not switched or self._is_resyncing() or not await self._release_rights():
                return
        self._released_epoch = plan.epoch

    def _backfill(self) -> None:
        residency = self._residency
        if not (residency.missing or residency.own.surveys) or residency.plan.phase < Phase.BACKFILL:
            return
        if self._surveyed_epoch != residency.plan.epoch:
            self._surveyed_epoch = residency.plan.epoch
            self._filling.restart_survey()
            self._flush()
        elif self._filling.survey_left() is None:
            residency.backfilled()
            residency.record(surveys=False)
            self._flush()

    async def _purge(self) -> None:
        residency, plan = self._residency, self._residency.plan
        unheld, dropped, strays = plan.unsent(residency.region), 0, 0
        spared = unheld if residency.own.undrained else stored_nowhere(plan.new, self._membership.rings())
        start = b"" if unheld else None
        while start is not None:
            start, more, kept = await self.shredding.offload(purge_keys, self._store, unheld, spared, start)
            dropped, strays = dropped + more, strays + kept
            self._note(f"purging, {plural(dropped, 'key')} so far")
        await self.shredding.run(unheld.__contains__ if unheld else None, self._note)
        aside = self.shredding.set_aside() if unheld else []
        dirty = not residency.plan.is_same_change(plan)
        residency.record(dirty=dirty, undrained=strays > 0, strays=strays, set_aside=aside, note="")
        self._flush()
        logger.info("purged %s that this region may not store [event=residency_purged]", plural(dropped, "key"))

    def _note(self, text: str) -> None:
        if text != self._residency.own.note and trio.current_time() >= self._noted_at + NOTE_SECONDS:
            self._noted_at = trio.current_time()
            self._residency.record(note=text)
            self._flush()

    # -- status

    def status(self) -> dict[str, Any] | None:
        """The `rules`, whether they `hold`, the `phase`, and what is `pending` by node. None without any rule."""
        plan, document = self._residency.plan, self._configuration.document
        rules = rules_in(document.settings) if document.order > plan.source else plan.new
        if not (plan.active or rules):
            return None
        pending = {name: text for name, each in self._members().items() if (text := self._pending(each))}
        is_withdrawn = plan.phase is not Phase.DONE and rules == plan.new == plan.old
        if is_withdrawn:  # the old rules have applied throughout
            unclean = {
                name
                for name, each in self._members().items()
                if not each or each.dirty or each.strays or each.set_aside
            }
            pending = {name: pending.get(name, "working") for name in sorted(unclean)}
        if plan.phase is Phase.PREPARE:  # the other nodes only wait for these
            pending = {name: text for name, text in pending.items() if text == SILENT} or pending
        pending |= {peer.region: "unreachable" for peer in self._peers if peer.region not in self._membership.rings()}
        if rules != plan.new and self._is_unintended(document):
            pending["the configuration"] = f"from elsewhere: set these rules again: {'; '.join(map(str, plan.new))}"
        phase = plan.phase if rules == plan.new else plan.followed_by(rules).phase
        return {
            "rules": [str(rule) for rule in rules],
            "hold": (phase is Phase.DONE or is_withdrawn) and not pending,
            "phase": phase.name.lower(),
            "pending": pending,
        }

    def operations(self) -> Iterator[LongOperation]:
        """The running change, unless it was withdrawn."""
        plan = self._residency.plan
        if (
            plan.phase is not Phase.DONE
            and self._membership.stores
            and (status := self.status())
            and not status["hold"]
        ):
            is_final = plan.is_changing and not self.can_withdraw()
            yield LongOperation(
                self.kind, "; ".join(status["rules"]) or "no rules", plan.phase.name.lower(), plan.phase - 1,
                Phase.DONE - 1, status["pending"],
                "keys may be moving: set the old rules again once it has ended" if is_final else None,
            )  # fmt: skip

    def _pending(self, progress: Progress | None) -> str:
        plan = self._residency.plan
        if progress is None or not progress.plan.is_same_change(plan):
            return SILENT
        if progress.dirty if plan.phase is Phase.DONE else progress.done < plan.phase:
            return progress.note or "working"
        if progress.strays and plan.phase is Phase.DONE:
            return f"keeping {plural(progress.strays, 'key')} that no allowed region may have: allow this region first"
        return f"keeping old files: delete {', '.join(progress.set_aside)}" if progress.set_aside else ""
