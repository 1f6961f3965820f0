"""Decides from the peers' clocks whether a node follows a step of its wall clock, and whether it may take writes.

Sans-I/O. The nodes of a region usually share a time source and fail together, so each region has one vote: that of the
majority of its nodes that were heard recently.

Invariant: a node with peers follows a step only when more regions confirm it than contradict it.
"""

import logging
from collections import Counter
from collections.abc import Callable, Iterable
from dataclasses import dataclass
from typing import Final

from everwrite.crdt.guarded_clock import GuardedClock
from everwrite.server.replication.protocol.protocol import Identity
from everwrite.server.replication.protocol.wire.messages import Goodbye, Heartbeat, Hello, Message

__all__ = ["ClockWatch"]

logger = logging.getLogger("everwrite.clock")

# Longer than the pause between two dials, which is all that is heard of a peer whose clock differs.
EVIDENCE_MS: Final = 15_000
# How old a peer's reading may be when it arrives.
TRANSIT_MS: Final = 2000


@dataclass(slots=True)
class _Reading:
    """A peer's system clock minus this node's monotonic clock, and the monotonic time at which it arrived."""

    offset_ms: int
    at_ms: int


class ClockWatch:
    """Guards the clock of a node in `region`. `has_peers` tells whether the node replicates at all.
    `log` takes a level and a message.

    `step_ms`: the step that is being held back, negative for a backward one. `ahead_ms`: how far the newest timestamp
    is ahead of the wall clock, 0 within the drift bound. Both are as of the last `check`.
    """

    def __init__(
        self,
        clock: GuardedClock,
        region: str,
        has_peers: Callable[[], bool],
        log: Callable[[int, str], object] = logger.log,
    ) -> None:
        self._log = log
        self._clock = clock
        self._region = region
        self._has_peers = has_peers
        self._readings: dict[Identity, _Reading] = {}
        # Whether each peer last refused this node's time or accepted it, and when.
        self._verdicts: dict[Identity, tuple[bool, int]] = {}
        self._outvoted = False
        self.step_ms = 0
        self.ahead_ms = 0

    def heard(self, peer: Identity, message: Message) -> None:
        """Take what a message says about clocks. Call it before the message is checked for clock drift."""
        if isinstance(message, (Heartbeat, Hello)):
            now_ms, system_ms, monotonic_ms = self._clock.read()
            self._readings[peer] = _Reading((message.system_ms or message.now_ms) - monotonic_ms, monotonic_ms)
            if isinstance(message, Heartbeat):
                self._verdicts[peer] = False, monotonic_ms
                # A heartbeat can only end a clock fault.
                faulty = self.step_ms or self.ahead_ms or self._outvoted or self._clock.ahead_ms
                if now_ms == system_ms and not faulty:
                    return
        elif isinstance(message, Goodbye) and message.cause == "clock_drift":
            self._verdicts[peer] = True, self._clock.read()[2]
        else:
            return
        self.check()

    def unconfirmed_ms(self) -> int:
        """What peers are told: the system clock while a step is held back, else 0. Those that stepped too need it."""
        now_ms, system_ms, _ = self._clock.read()
        return max(0, system_ms) if system_ms != now_ms else 0

    def check(self) -> None:
        """Follow a confirmed step, update the state and log its changes. Call it several times a second."""
        clock = self._clock
        clock.guarded = self._has_peers()
        now_ms, system_ms, monotonic_ms = clock.read()
        step_ms = system_ms - now_ms
        if step_ms and self._confirmed(now_ms, system_ms, monotonic_ms):
            clock.follow(system_ms, monotonic_ms)
            self._verdicts.clear()
            self._log(logging.WARNING, f"peers confirm a clock step of {step_ms:+} ms [event=clock_step_followed]")
            self.step_ms = step_ms = 0
        was_held, was_ahead = bool(self.step_ms), (bool(self.ahead_ms), self._outvoted)
        self.step_ms, self.ahead_ms, self._outvoted = step_ms, clock.ahead_ms, self._is_outvoted(monotonic_ms)
        # Without peers no write can fail to replicate.
        clock.refuses_writes = clock.guarded and (self.ahead_ms > 0 or self._outvoted)
        if step_ms and not was_held:
            self._log(logging.WARNING, f"{self._step_reason()} [event=clock_step_held]")
        elif was_held and not step_ms:
            self._log(logging.INFO, "the system clock is correct again [event=clock_step_reverted]")
        if was_ahead != (bool(self.ahead_ms), self._outvoted):
            if reasons := self.ready_reasons():
                self._log(logging.ERROR, f"{reasons[0]} [event=clock_ahead]")
            else:
                self._log(logging.INFO, "the clock is no longer ahead [event=clock_caught_up]")

    def ready_reasons(self) -> list[str]:
        """Why the node is not ready; empty when its clock is not ahead."""
        if self.ahead_ms:
            remedy = "check the system clock, then stop the node and run `everwrite repair-clock` on its data directory"
            return [f"the node's timestamps are {self.ahead_ms / 1000:.1f} s ahead of its wall clock: {remedy}"]
        if self._outvoted:
            return ["the node's clock is ahead of most peers, which refuse it: correct the system clock"]
        return []

    def health_reasons(self) -> list[str]:
        """Everything that is wrong with the clock, including a step that is held back."""
        return self.ready_reasons() + ([self._step_reason()] if self.step_ms else [])

    def write_refusal(self) -> str:
        """Why client writes are refused; empty when they are accepted."""
        return self.ready_reasons()[0] if self._clock.refuses_writes else ""

    def peers_ahead_ms(self) -> dict[str, int]:
        """By REGION/NODE, the least that the clocks of recently heard peers are ahead: transit hides a part of it."""
        now_ms, _, monotonic_ms = self._clock.read()
        return {
            f"{peer.region}/{peer.node}": ahead_ms
            for peer, reading in self._readings.items()
            if monotonic_ms - reading.at_ms <= EVIDENCE_MS
            and (ahead_ms := reading.offset_ms + monotonic_ms - now_ms) > 0
        }

    def statistics(self) -> dict[str, int]:
        """Flat figures."""
        return {
            "clock_ahead_ms": self.ahead_ms,
            "clock_step_ms": self.step_ms,
            "clock_refuses_writes": int(self._clock.refuses_writes),
        }

    def _step_reason(self) -> str:
        return (
            f"the system clock has stepped by {self.step_ms / 1000:+.1f} s and peers do not confirm it: the node keeps "
            "time by the monotonic clock; correct the system clock before restarting it"
        )

    def _confirmed(self, now_ms: int, system_ms: int, monotonic_ms: int) -> bool:
        tolerance_ms = self._clock.drift_ms_max + TRANSIT_MS
        votes = []
        for peer, reading in self._readings.items():
            peer_ms = reading.offset_ms + monotonic_ms
            from_system_ms, from_held_ms = abs(peer_ms - system_ms), abs(peer_ms - now_ms)
            # A peer that agrees with neither time abstains.
            if monotonic_ms - reading.at_ms <= EVIDENCE_MS and min(from_system_ms, from_held_ms) <= tolerance_ms:
                votes.append((peer.region, from_system_ms < from_held_ms))
        return _carried(votes)

    def _is_outvoted(self, monotonic_ms: int) -> bool:
        """Whether most regions refuse this node. That is the only sign of a clock that was wrong from the start."""
        votes = [
            (peer.region, refused)
            for peer, (refused, at_ms) in self._verdicts.items()
            if monotonic_ms - at_ms <= EVIDENCE_MS
        ]
        return any(refused for _, refused in votes) and _carried([*votes, (self._region, False)])


def _carried(votes: Iterable[tuple[str, bool]]) -> bool:
    """Whether more regions are in favour than against, given the region and vote of each node."""
    margins = Counter[str]()
    for region, in_favour in votes:
        margins[region] += 1 if in_favour else -1
    return sum((margin > 0) - (margin < 0) for margin in margins.values()) > 0
