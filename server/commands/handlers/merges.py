"""The `merge` column of a row: where a write runs, what concurrent ones in several regions give, and common rules."""

import enum
from typing import Final, NamedTuple


class Outcome(enum.Enum):
    """How the merged result of a command that two regions run concurrently compares with one Redis."""

    COMMUTES = "The data is what one Redis gives in either order."
    ORDERED = "The data is what one Redis gives in one of the two orders."
    RACE = "The replies or the data may fit neither order. Its home prevents that, unless `ordering` is local."
    SIBLINGS = "Both values are kept for the client to merge."
    ENCLOSED = "Each enclosed command merges by its own rule."


class Order(enum.IntEnum):
    """The class of a write. An *ordered* one runs at its home; see routing/order_classes.pxd."""

    LOCAL = 0  # it merges
    HOME = 1  # it is ordered
    CLAIM = 2  # it is ordered outside a transaction, because schedulers take its count for a claim
    SCRIPT = 3  # it is ordered unless its script only reads
    ENCLOSED = 4  # it is ordered if it watches a key, reads a key that it writes, or encloses an ordered command


# In place of an option: a JSON path other than the root, or one with a filter.
BELOW_ROOT: Final = "path"
FILTERED: Final = "filter"
PATH_OPTIONS: Final = {BELOW_ROOT: "a path below the root", FILTERED: "a path with a filter"}


class Merge(NamedTuple):
    """A merge rule. `options`: the command's options, separated by blanks, that have another rule."""

    outcome: Outcome
    text: str
    options: tuple[tuple[str, Merge], ...] = ()
    chosen: Order | None = None

    def but(self, names: str, rule: Merge) -> Merge:
        """This rule, with `rule` for the options `names`."""
        return self._replace(options=(*self.options, (names, rule)))

    def at(self, order: Order) -> Merge:
        """This rule, for a command of another class than its outcome implies."""
        return self._replace(chosen=order)

    @property
    def order(self) -> Order:
        """The class of the command without options."""
        implied = {Outcome.RACE: Order.HOME, Outcome.ENCLOSED: Order.ENCLOSED}.get(self.outcome, Order.LOCAL)
        return implied if self.chosen is None else self.chosen

    @property
    def other_class(self) -> list[str]:
        """The options that make a local command an ordered one, or the reverse."""
        return [name for names, rule in self.options if rule.order != self.order for name in names.split()]

    @property
    def other_class_text(self) -> str:
        """Those options, for readers."""
        return ", ".join(PATH_OPTIONS.get(name, name) for name in self.other_class)


LAST_WRITER: Final = Merge(Outcome.ORDERED, "The last writer wins; the conflict journal keeps the loser.")
IF_ABSENT: Final = Merge(Outcome.RACE, "It can succeed in two regions; then the last writer wins.")
IF_MATCHING: Final = Merge(Outcome.RACE, "The comparison can succeed in two regions; then the last writer wins.")
IF_PRESENT: Final = Merge(Outcome.ORDERED, "It can succeed although another region has deleted the key.").at(Order.HOME)
TAKES: Final = Merge(Outcome.RACE, "Two regions can get the same old value.")
REWRITES: Final = Merge(Outcome.RACE, "Each region computes from its own value, and the last writer wins.")
POPS: Final = Merge(Outcome.RACE, "Two regions can pop the same element.")
MOVES_ELEMENT: Final = Merge(Outcome.RACE, "Two regions can move the same element, and both copies stay.")
INCREMENTS_ADD: Final = Merge(Outcome.COMMUTES, "Increments add up; two regions can get the same reply.")
FLOATS_ADD: Final = Merge(Outcome.COMMUTES, "Increments add up. A result beyond 64-bit integers is a plain value.")
ADD_WINS: Final = Merge(Outcome.COMMUTES, "An add wins over a concurrent remove.")
REMOVES_SEEN: Final = Merge(Outcome.COMMUTES, "Removes the writes that it has seen; concurrent writes survive.")
REMOVES_RANGE: Final = Merge(
    Outcome.RACE, "Two regions can remove the same elements; concurrent writes survive.", chosen=Order.LOCAL
)
INSERTS: Final = Merge(Outcome.ORDERED, "All inserted items survive, each between its neighbours.")
GREATEST: Final = Merge(Outcome.COMMUTES, "The greatest wins.")
LEAST: Final = Merge(Outcome.COMMUTES, "The least wins.")
AS_ENCLOSED: Final = Merge(Outcome.ENCLOSED, "Replicates as its effects. Writing what it has read can be a race.")
DELETES: Final = Merge(
    Outcome.COMMUTES,
    "Removes what it has seen, and any earlier SET. Other concurrent local writes survive, except under `delete-wins`.",
)
REPLACES: Final = Merge(
    Outcome.ORDERED,
    "The newest replacement wins; the conflict journal keeps the loser. Other concurrent local writes survive.",
)
LONGEST_TTL: Final = Merge(Outcome.ORDERED, "The longest TTL wins.")
EXPIRES: Final = LONGEST_TTL.but("GT", GREATEST).but(
    "LT", Merge(Outcome.RACE, "The longer of two shortened TTLs wins.").at(Order.LOCAL)
)
FIELDS: Final = Merge(Outcome.ORDERED, "Writes to different fields all survive; for one field the last writer wins.")
SCORES: Final = Merge(
    Outcome.ORDERED,
    "An add wins over a concurrent remove. The last score wins, and increments add to it.",
    (("NX", Merge(Outcome.RACE, "It can succeed in two regions; then the first score wins.")), ("XX", IF_PRESENT)),
)
