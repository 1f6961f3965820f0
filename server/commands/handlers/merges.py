"""The `merge` column of a row: the result of concurrent commands in different regions, and the common rules."""

from __future__ import annotations

import enum
from typing import Final, NamedTuple


class Outcome(enum.Enum):
    """How the merged result of a command that two regions run concurrently compares with one Redis."""

    COMMUTES = "The data is what one Redis gives in either order."
    ORDERED = "The data is what one Redis gives in one of the two orders."
    RACE = "The replies or the data may fit neither order. A home region or a regional scope prevents that."
    SIBLINGS = "Both values are kept for the client to merge."
    ENCLOSED = "Each enclosed command merges by its own rule."


class Merge(NamedTuple):
    """A merge rule. `options`: the command's options, separated by blanks, that have another rule."""

    outcome: Outcome
    text: str
    options: tuple[tuple[str, Merge], ...] = ()

    def but(self, names: str, rule: Merge) -> Merge:
        """This rule, with `rule` for the options `names`."""
        return self._replace(options=(*self.options, (names, rule)))


LAST_WRITER: Final = Merge(Outcome.ORDERED, "The last writer wins; the conflict journal keeps the loser.")
IF_ABSENT: Final = Merge(Outcome.RACE, "It can succeed in two regions; then the last writer wins.")
IF_MATCHING: Final = Merge(Outcome.RACE, "The comparison can succeed in two regions; then the last writer wins.")
TAKES: Final = Merge(Outcome.RACE, "Two regions can get the same old value.")
REWRITES: Final = Merge(Outcome.RACE, "Each region computes from its own value, and the last writer wins.")
POPS: Final = Merge(Outcome.RACE, "Two regions can pop the same element.")
MOVES_ELEMENT: Final = Merge(Outcome.RACE, "Two regions can move the same element, and both copies stay.")
INCREMENTS_ADD: Final = Merge(Outcome.COMMUTES, "Increments add up; two regions can get the same reply.")
FLOATS_ADD: Final = Merge(Outcome.COMMUTES, "Increments add up. A result beyond 64-bit integers is a plain value.")
ADD_WINS: Final = Merge(Outcome.COMMUTES, "An add wins over a concurrent remove.")
REMOVES_SEEN: Final = Merge(Outcome.COMMUTES, "Removes the writes that it has seen; concurrent writes survive.")
REMOVES_RANGE: Final = Merge(Outcome.RACE, "Two regions can remove the same elements; concurrent writes survive.")
INSERTS: Final = Merge(Outcome.ORDERED, "All inserted items survive, each between its neighbours.")
GREATEST: Final = Merge(Outcome.COMMUTES, "The greatest wins.")
LEAST: Final = Merge(Outcome.COMMUTES, "The least wins.")
AS_ENCLOSED: Final = Merge(Outcome.ENCLOSED, "Replicates as its effects. Writing what it has read can be a race.")
DELETES: Final = Merge(
    Outcome.COMMUTES,
    "Removes what it has seen, and any earlier SET. Other concurrent writes survive, except under `delete-wins`.",
)
REPLACES: Final = Merge(
    Outcome.ORDERED,
    "The newest replacement wins; the conflict journal keeps the loser. Other concurrent writes survive.",
)
LAST_TTL: Final = Merge(Outcome.ORDERED, "The last change of the TTL wins.")
FIELDS: Final = Merge(Outcome.ORDERED, "Writes to different fields all survive; for one field the last writer wins.")
SCORES: Final = Merge(
    Outcome.ORDERED,
    "An add wins over a concurrent remove. The last score wins, or with NX the first, and increments add to it.",
)
