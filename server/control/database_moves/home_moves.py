"""Moves of homes as long operations: lists, resumes and cancels those that have stopped writes and have no cut."""

from collections.abc import Callable, Collection, Iterator
from typing import TYPE_CHECKING, Final

import trio

from everwrite.errors import ConfigError
from everwrite.server.control.config_sync.config_agent import refused
from everwrite.server.control.operations.resumption import INTENT_MS_MAX, Place, Resumption
from everwrite.server.control.operations.runner import LongOperation, Runner
from everwrite.server.requests.homes.moves import Move, name_of
from everwrite.server.requests.rpc.rpc import call_peers, everybody

if TYPE_CHECKING:
    from everwrite.server.requests.homes.broadcast import Answers
    from everwrite.server.requests.homes.homes import Homes
    from everwrite.server.requests.homes.move_sync import MoveSync
    from everwrite.server.requests.homes.mover import Mover

__all__ = ["HomeMoves"]

STEP_SECONDS: Final = 1.0
# Short, because writes are blocked meanwhile.
RETRY_SECONDS_MAX: Final = 5.0


class HomeMoves(Runner):
    """Runs the interrupted moves of homes. `place` and `living` are those of `Resumption`."""

    kind = "home"

    def __init__(
        self, homes: Homes, mover: Mover, sync: MoveSync, place: Place, living: Callable[[], Collection[str]]
    ) -> None:
        self._homes, self._mover, self._sync = homes, mover, sync
        self._resumption = Resumption(place, living, self._resume, RETRY_SECONDS_MAX)

    async def step(self, _nursery: trio.Nursery) -> float | None:
        """Resume interrupted moves."""
        idle = [move for move in self._unfinished() if not self._mover.is_moving(move.prefix)]
        await self._resumption.step({move.prefix: move.intent.coordinator for move in idle if move.intent})
        return STEP_SECONDS if idle else None

    def operations(self) -> Iterator[LongOperation]:
        """One for each bucket or database that refuses writes for a move."""
        for move in self._unfinished():
            name, away = name_of(move.prefix), self._homes.regions().keys() - self._homes.reachable().keys()
            if move.intent is None:
                waiting_for = {"an operator": "to repeat the command, unless it is running"}
                waiting_for = {"the other regions": "voting"} if move.voters else waiting_for
            else:
                waiting_for = self._resumption.waiting_for(move.prefix, move.intent.coordinator)
                waiting_for |= dict.fromkeys(away.intersection(self._forced_with(move) or away), "unreachable")
            subject = f"{name} to {move.region or 'all regions'}"
            yield LongOperation(
                f"{self.kind}:{name}", subject, "stop writes", 0, 1, waiting_for, self._final(move, away)
            )

    async def cancel(self, name: str) -> None:
        """Return the keys to their former home."""
        answers = await self._fetch()
        move = next((each for each in self._unfinished() if name_of(each.prefix) == name), None)
        if move is None:
            raise ConfigError("the move has already ended: see `everwrite ownership`")
        if final := self._final(move, [region for region, each in answers.items() if each is None]):
            raise ConfigError(f"the move cannot be cancelled: {final}")
        # A node that does not answer may have received the cut.
        if silent := _silent(answers, [move.region] if move.region else answers):
            raise refused(f"{silent} is unreachable, and may write the keys already: wait, or use `home move --force`")
        await self._mover.revert(move, force=bool(_silent(answers, answers)))

    def _unfinished(self) -> list[Move]:
        table = self._homes.table
        return [move for move in (*(each for each, _ in table.moves()), *table.order_moves()) if move.cut is None]

    def _forced_with(self, move: Move) -> tuple[str, ...]:
        """The regions of a forced move. Force expires, since a skipped region may have been writing for long."""
        return move.intent.forced_with if move.intent and self._mover.age_ms(move) <= INTENT_MS_MAX else ()

    def _final(self, move: Move, away: Collection[str]) -> str | None:
        if move.intent is None or (former := move.intent.former) is None:
            return "`everwrite home move` finishes or reverses it"
        if former.region in away:
            return f"its former home {former.region} is unreachable"
        return f"its new home {move.region} is unreachable" if move.region in away else None

    async def _resume(self, prefix: bytes) -> None:
        # First, because this node may have missed the end of the move, its undo or a later one.
        interrupted, answers = self._homes.table.newest(prefix), await self._fetch()
        if interrupted.intent is None or self._homes.table.newest(prefix) != interrupted:
            return
        if not (forced_with := self._forced_with(interrupted)) and (silent := _silent(answers, answers)):
            raise refused(f"all nodes must acknowledge the move, but {silent} is unreachable")
        # Force does not extend to the regions that were reachable when the operator chose it.
        for region in answers.keys() & forced_with:
            if (each := answers[region]) is None or len(each.by_node) <= len(each.silent):
                raise refused(f"{region} took part in the forced move, and most of its nodes are unreachable")
        await self._mover.resume(interrupted, force=bool(forced_with))

    async def _fetch(self) -> dict[str, Answers | None]:
        """Learn the moves that all nodes know. Returns the answers by region."""
        regions = {self._homes.region, *self._homes.regions()}
        return (await call_peers(lambda region, _seconds: self._sync.fetch(region), everybody(regions))).answers


def _silent(answers: dict[str, Answers | None], regions: Collection[str]) -> str:
    """The first of these regions, or of their nodes, that has not answered; empty if all have."""
    for region in sorted(regions):
        if (each := answers.get(region)) is None:
            return region
        if each.silent:
            return f"{region}/{each.silent[0]}"
    return ""
