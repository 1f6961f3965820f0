"""The cross-region column of the command table: what concurrent commands in different regions give."""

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


_COMPARISONS: Final = "IFEQ IFNE IFDEQ IFDNE"

# Several types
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

# Keys
DELETES: Final = Merge(
    Outcome.COMMUTES,
    "Removes what it has seen, and any earlier SET. Other concurrent writes survive, except under `delete-wins`.",
)
DELEX: Final = DELETES.but(_COMPARISONS, IF_MATCHING)
REPLACES: Final = Merge(
    Outcome.ORDERED,
    "The newest replacement wins; the conflict journal keeps the loser. Other concurrent writes survive.",
)
MOVES_KEY: Final = Merge(Outcome.RACE, "Deletes the source and replaces the target; two regions can both do so.")
SWAPS: Final = Merge(Outcome.RACE, "As a MOVE of each key: concurrent writes stay in the database that took them.")
LAST_TTL: Final = Merge(Outcome.ORDERED, "The last change of the TTL wins.")
EXPIRE: Final = LAST_TTL.but("GT", GREATEST).but("LT", LEAST)

# Strings
MSETEX: Final = LAST_WRITER.but("NX", IF_ABSENT)
SET: Final = MSETEX.but("GET", TAKES).but(_COMPARISONS, IF_MATCHING)
INCREX: Final = INCREMENTS_ADD.but(
    "LBOUND UBOUND", Merge(Outcome.RACE, "Increments add up, and each region checks the bounds against its own sum.")
)
BITS: Final = Merge(Outcome.ORDERED, "Writes to different bits all survive; for one bit the last writer wins.")
BITFIELD: Final = BITS.but("INCRBY", REWRITES)
SETRANGE: Final = Merge(Outcome.ORDERED, "Up to 1 KiB, the last writer wins for each byte; beyond, for the string.")

# Hashes, lists, sorted sets and documents
FIELDS: Final = Merge(Outcome.ORDERED, "Writes to different fields all survive; for one field the last writer wins.")
HSETEX: Final = FIELDS.but("NX FNX", IF_ABSENT)
FIELD_TTL: Final = Merge(Outcome.ORDERED, "The newest TTL wins, unless a newer HSET of the field has cleared it.")
HEXPIRE: Final = FIELD_TTL.but("GT", GREATEST).but("LT", LEAST)
HPERSIST: Final = Merge(Outcome.COMMUTES, "Removes the TTLs that it has seen; one that was set concurrently applies.")
PUSHES: Final = Merge(Outcome.ORDERED, "All pushes survive, ordered by their timestamps.")
LSET: Final = Merge(Outcome.ORDERED, "For one item the last writer wins; it survives a concurrent removal.")
SCORES: Final = Merge(
    Outcome.ORDERED,
    "An add wins over a concurrent remove. The last score wins, or with NX the first, and increments add to it.",
)
ZADD: Final = SCORES.but("GT", GREATEST).but("LT", LEAST).but("INCR", INCREMENTS_ADD)
SKETCHES: Final = Merge(Outcome.COMMUTES, "The sketches of all regions unite.")
PATHS: Final = Merge(Outcome.ORDERED, "Writes to different paths survive; for one path the last writer wins.")
JSON_SET: Final = PATHS.but("NX", IF_ABSENT)

# Streams
XADD: Final = Merge(Outcome.ORDERED, "All entries survive, ordered by ID, also two with the same explicit ID.")
XDELEX: Final = Merge(Outcome.COMMUTES, "Removes the entries that it has seen. ACKED goes by its region's groups.")
XSETID: Final = Merge(Outcome.ORDERED, "The highest last ID wins.")
NEW_GROUP: Final = Merge(Outcome.ORDERED, "Groups of the same name become one, at the further position.")
GROUP_POSITION: Final = Merge(Outcome.ORDERED, "Wins over concurrent reads; of two positions the further one wins.")
NEW_CONSUMER: Final = Merge(Outcome.COMMUTES, "Consumers of the same name become one.")
REMOVES_READER: Final = Merge(Outcome.COMMUTES, "A concurrent read or claim keeps the group or consumer.")
DELIVERS: Final = Merge(Outcome.RACE, "Every entry is delivered, also a late one; two regions can both deliver it.")
XACK: Final = Merge(Outcome.COMMUTES, "Wins over concurrent deliveries and claims.")
XNACK: Final = Merge(Outcome.ORDERED, "The newest release or claim names the owner, and the highest count stays.")
CLAIMS: Final = Merge(Outcome.RACE, "Two regions can claim an entry; the newest claim names the owner.")

# Scripts, users and extensions
SCRIPTS: Final = Merge(Outcome.COMMUTES, "All loaded scripts survive.")
LIBRARIES: Final = Merge(Outcome.ORDERED, "For one library the last writer wins.")
INDEXES: Final = Merge(Outcome.ORDERED, "For one index the last writer wins.")
USERS: Final = Merge(Outcome.ORDERED, "Of concurrent changes to one user, the last one wins as a whole.")
KEEPS_SIBLINGS: Final = Merge(Outcome.SIBLINGS, "Replaces the values that it has seen; concurrent values all remain.")
RIGHTS: Final = Merge(Outcome.COMMUTES, "Regions spend their own rights, so the bound holds across regions.")
ENABLE_WINS: Final = Merge(Outcome.ORDERED, "Enabling wins over a concurrent disabling.")
CONSENSUS: Final = Merge(Outcome.ORDERED, "Of concurrent calls in any regions, one succeeds.")
LOADS: Final = Merge(Outcome.ENCLOSED, "Removes what it has seen; each write merges by its type's rule.")
