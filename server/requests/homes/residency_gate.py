"""Decides which requests this region refuses or forwards because of residency rules."""

import math
from collections.abc import Mapping, Sequence
from typing import TYPE_CHECKING, Final

from everwrite.crdt.key_filter import NO_KEYS, KeyFilter
from everwrite.errors import Unavailable
from everwrite.server.common.placement.residency import Phase, excluded
from everwrite.server.common.settings.residency_settings import forwarded_keys

if TYPE_CHECKING:
    from everwrite.server.replication.protocol.ring.membership import Membership
    from everwrite.server.requests.reactor.frontend import Frontend

__all__ = ["ResidencyGate"]

_NOT_FORWARDED: Final = ", and forwarding excludes scripts, SORT, blocking commands, WATCH, tracking and listings"


class ResidencyGate:
    """Follows the plan of `membership`, and applies it to `frontend`.

    Attributes:
        barred: The keys on which no command runs here; None if there are none.
        quorums_end_at: The latest deadline, in trio time, of the cross-region quorums that were admitted.
    """

    def __init__(self, membership: Membership, frontend: Frontend) -> None:
        self.residency, self._membership, self._frontend = membership.residency, membership, frontend
        self.barred: KeyFilter | None = None
        self.quorums_end_at = -math.inf
        self._forwarded = NO_KEYS
        self.residency.followers.append(self.update)
        self.update()

    def follow(self, settings: Mapping[str, object]) -> None:
        """Apply the cluster's settings."""
        self._forwarded = forwarded_keys(settings)

    def update(self) -> None:
        """Apply the plan, and the node's role."""
        residency = self.residency
        barred = excluded(residency.plan.serving, residency.region)
        if residency.missing and self._membership.stores:
            barred |= residency.missing
        self.barred = barred or None
        self._frontend.bar_keys(barred if barred or residency.active else None, self.explain, self._explain_record)

    def _explain_record(self, keys: list[bytes]) -> str | None:
        if all(self.residency.is_stored_with(key, keys[:1], self._membership.rings()) for key in keys):
            return None
        return (
            "CROSSSLOT the reply is recorded with the first key, so that must be the most restricted; nothing was done"
        )

    def bars(self, keys: Sequence[bytes]) -> bool:
        """Whether a command with these stored keys cannot run here."""
        return self.barred is not None and any(key in self.barred for key in keys)

    def explain(self, key: bytes, may_forward: bool) -> str:
        """The error for a barred key. Empty if the command `may_forward` and the key's rules allow that."""
        residency = self.residency
        if residency.allows(residency.region, key):
            return "LOADING this node is still copying the key's bucket or database; nothing was done"
        if may_forward and key in self._forwarded:
            return ""
        if regions := sorted(residency.regions_of([key], self._membership.rings())):
            limit = _NOT_FORWARDED if key in self._forwarded else ""
            return f"RESIDENCY this data is stored only in {', '.join(regions)}{limit}; nothing was done: connect there"
        return "RESIDENCY the rules of this key allow no known region; nothing was done: see `everwrite ownership`"

    def admit_quorum(self, keys: Sequence[bytes], deadline: float) -> None:
        """Raise `Unavailable` while the voters of a key change: old and new majorities need not intersect."""
        plan = self.residency.plan
        changing = Phase.SWITCH <= plan.phase < Phase.NARROW and any(
            (key in excluded(plan.old, region)) != (key in excluded(plan.new, region))
            for region in self._membership.rings()
            for key in keys
        )
        if changing or self.bars(keys):
            raise Unavailable.counted("the regions of the key are changing; nothing was done: try again")
        self.quorums_end_at = max(self.quorums_end_at, deadline)
