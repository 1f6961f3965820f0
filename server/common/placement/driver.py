"""Who takes the next step of a change of the ring, and when; and how an operator's change gets into the ring.

Every node has a driver, and one of them acts: it matters little which, as long as two rarely do at once, for what they
propose goes through the register, which chooses one. Sans-I/O; times are seconds of the caller's clock.
"""

import hashlib
import math
from collections.abc import Callable, Collection, Mapping
from typing import Final

from everwrite.server.common.placement.plan import Change, advance, changed_nodes, retarget
from everwrite.server.common.placement.ring import Phase, Ring

__all__ = ["MOVES_AT_ONCE", "Driver", "Request"]

# So many partitions are filled at once: enough that the waits of one are filled by others, few enough that requests
# don't notice, and that what a failure turns back is little.
MOVES_AT_ONCE: Final = 16
# A node that is silent for a moment isn't turned back. One that leaves is given time to come back and hand off.
PATIENCE_SECONDS: Final = 5.0
LEAVING_PATIENCE_SECONDS: Final = 30.0
VOTERS_POLL_SECONDS: Final = 0.25


class Request:
    """A change that somebody waits for: `ring` is the document that has it once that is chosen, `error` says why it
    can't be made. Until one of them is set it is under way."""

    def __init__(self, change: Change, error: str | None = None) -> None:
        self.change: Final = change
        self.ring: Ring | None = None
        self.error = error
        self._proposed: Ring | None = None

    @property
    def done(self) -> bool:
        """Whether there is nothing more to wait for."""
        return self.ring is not None or self.error is not None

    def next_ring(self, ring: Ring) -> Ring | None:
        """What to propose after a ring; None: this is done."""
        proposed = self._proposed
        if proposed is not None and proposed.epoch == ring.epoch and proposed.digest() == ring.digest():
            self.ring = ring
            return None
        if proposed is not None and proposed.epoch > ring.epoch:
            return proposed
        if proposed is not None and ring.epoch > proposed.epoch and self._has_it(ring, proposed):
            self.ring = ring
            return None
        try:
            self._proposed = retarget(ring, changed_nodes(ring, self.change))
        except ValueError as error:
            self.error = str(error)
            return None
        if self._proposed is None:
            self.ring = ring
        return self._proposed

    @staticmethod
    def _has_it(ring: Ring, proposed: Ring) -> bool:
        """Whether a later ring goes to, or is, what was proposed: this node may have learned only the latest."""
        assert proposed.target is not None
        goal = tuple(sorted(ring.nodes)) if ring.target is None else ring.target
        return goal == proposed.target and all(ring.nodes[name] == proposed.nodes[name] for name in goal)


class Driver:
    """One node's driver. `propose(now, ring)` gives a next document to the register, which keeps on trying."""

    def __init__(self, node: str, propose: Callable[[float, Ring], object], moves_max: int = MOVES_AT_ONCE) -> None:
        self._node: Final = node
        self._propose = propose
        self._moves_max = moves_max
        self._requests: list[Request] = []
        self._silent: dict[str, float] = {}  # since when
        self._voting: dict[str, float] = {}  # since when each vacated node has been seen with a configuration vote
        self._look_again: float | None = None
        self._proposed = 0  # the epoch of the last proposal
        self._step: Ring | None = None  # the last that this driver has proposed, until a later ring is seen
        self._yields_until = -math.inf

    def request(self, change: Change) -> Request:
        """Ask for a change; `step` sees to it."""
        request = Request(change)
        self._requests.append(request)
        return request

    def forget(self, request: Request) -> None:
        """Nobody waits for it any more. What was proposed may be chosen all the same."""
        if request in self._requests:
            self._requests.remove(request)

    def next_time(self) -> float | None:
        """When to call `step` although nothing has changed: when patience with a silent node may be at its end."""
        return self._look_again

    def step(
        self,
        now: float,
        ring: Ring,
        filled: Mapping[str, Collection[int]],
        adopted: Mapping[str, int],
        alive: Collection[str],
        *,
        held: bool = False,
        config_voters: Collection[str] = (),
    ) -> None:
        """Look at what has changed and propose what comes next, if that is this node's to do.

        `filled` and `adopted`: what each node has said last, this one among them; `alive`: the names of the nodes of
        the region that are heard, this one among them. `held`: changes are accepted, but no partition moves yet.
        `config_voters`: the nodes of the region that vote on the cluster configuration.
        """
        there = self._there(now, ring, adopted, alive)
        may_end = not self._awaits_voters(now, ring, {*there}.intersection(ring.leaving(), config_voters))
        if self._step is not None and ring.epoch > self._step.epoch:
            if _is_overruled(self._step, ring, alive):
                # Another driver does not hear the joining node. Without a pause the two would undo each other's steps.
                self._yields_until = now + PATIENCE_SECONDS
            self._step = None
        if now < self._yields_until:
            held, self._look_again = True, min(self._look_again or math.inf, self._yields_until)
        while self._requests:
            following = self._requests[0].next_ring(ring)
            if following is not None:
                self._proposed = following.epoch
                self._propose(now, following)
                return
            self._requests.pop(0)
        if held or self._proposed > ring.epoch or self._acting(ring, alive) != self._node:
            return
        following = advance(
            ring,
            {name: filled.get(name, ()) for name in there},
            {name: adopted[name] for name in there},
            self._moves_max,
            may_end=may_end,
        )
        if following is not None:
            self._proposed, self._step = following.epoch, following
            self._propose(now, following)

    def _there(self, now: float, ring: Ring, adopted: Mapping[str, int], alive: Collection[str]) -> list[str]:
        """The nodes that count as being there: heard, or not silent for long."""
        leaving = ring.leaving()
        self._silent = {name: self._silent.get(name, now) for name in ring.nodes if name not in alive}
        until = {
            name: since + (LEAVING_PATIENCE_SECONDS if name in leaving else PATIENCE_SECONDS)
            for name, since in self._silent.items()
        }
        self._look_again = min((at for at in until.values() if at > now), default=None)
        return [name for name in ring.nodes if name in adopted and until.get(name, now + 1) > now]

    def _awaits_voters(self, now: float, ring: Ring, leaving: set[str]) -> bool:
        """Whether these nodes must stay: the configuration may need their votes to choose voters without them.

        The wait is bounded, because a ring must be able to change while other regions are unreachable.
        """
        self._voting = {name: self._voting.get(name, now) for name in leaving & ring.vacated()}
        if waits := any(now < since + LEAVING_PATIENCE_SECONDS for since in self._voting.values()):
            self._look_again = min(self._look_again or math.inf, now + VOTERS_POLL_SECONDS)
        return waits or leaving != self._voting.keys()  # the others' wait has yet to begin

    def _acting(self, ring: Ring, alive: Collection[str]) -> str | None:
        """Who acts, of those that are alive: the same wherever the same are."""
        able = [name for name in ring.voters() if name in alive]
        return max(able, key=lambda name: hashlib.blake2b(name.encode()).digest(), default=None)


def _is_overruled(before: Ring, after: Ring, alive: Collection[str]) -> bool:
    """Whether a move was turned back although its target stands and the nodes that it adds are alive."""
    return before.target == after.target and any(
        old.phase is Phase.JOINING
        and (new.phase, new.current) == (Phase.STABLE, old.current)
        and all(name in alive for name in {*old.next} - {*old.current})
        for old, new in zip(before.assignments, after.assignments, strict=False)
    )
