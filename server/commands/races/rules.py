"""The columns of a row from which races between regions are reported.

`assumes` is recorded by `assuming.pyx`, except that pops, SET NX, APPEND, SETRANGE, WATCH and XREAD do so in their
handlers. `depends` is checked by `keys/races/order_checks.pxd`. A write with neither gives the same
result on any value, as a push does.
"""

from typing import Final, Literal, NamedTuple


class Assumption(NamedTuple):
    """An assumption that a command makes when it has changed a value.

    Attributes:
        kind: The race that is reported.
        on: Whole keys, the elements that it has `changed`, the elements `named` after the key, or the key's
            `existence`. A read in a script depends on its whole keys unless its rule names one of the last two.
        options: If given, one of these words must be among the arguments from `first` to `last` (0: the end).
        unless: The option must be absent instead.
        when: `counted`: the client seems to act on the count that is returned for the arguments from `first` on.
            `trimmed`, `ranked`: the range that is kept, or removed, takes a number of elements.
            `nested`: the path is not the root.
    """

    kind: Literal["pop", "nx", "take", "update", "revive", "id", "deleted", "ttl", "has ttl"]
    on: Literal["keys", "first key", "last key", "changed", "named", "existence"] = "keys"
    options: str = ""
    first: int = 3
    last: int = 0
    unless: bool = False
    when: Literal["always", "counted", "trimmed", "ranked", "nested"] = "always"


class Dependency(NamedTuple):
    """Effects that would have changed a command's result.

    Attributes:
        effects: Names of `Effect`s, separated by blanks; see races/depending.pyx.
        of: Whose effects. The `elements` are every `step`th argument from `first` on (0: only that one). The
            `sources` are the keys other than the target. `reply`: it shows the value to its transaction. The others
            add the dependency on a range that the command
            removes: `scores` by its arguments, up to the `lowest` or `highest` score that it has popped, by rank, or
            by an exact MAXLEN.
        options: If given, one of these words must be among the first arguments, of which there are over `first`.
        unless: The option must be absent instead.
        when: Whether the command has written anything. `combined`: its transaction has another that adds to the key.
            `mixed`: it is an increment, and that other one is not.
        at_once: The command is a write that the other region's next command may have to precede.
    """

    effects: str = ""
    of: Literal[
        "keys", "first key", "sources of first", "sources of last", "elements", "reply", "scores", "lowest",
        "highest", "kept ranks", "removed ranks", "maxlen",
    ] = "keys"  # fmt: skip
    options: str = ""
    unless: bool = False
    when: Literal["always", "unchanged", "changed", "combined", "mixed"] = "always"
    at_once: bool = False
    first: int = 2
    step: int = 1


# Common dependencies. REFUSED, EXISTED and MISSES apply if the command has changed nothing.
ANY: Final = Dependency("add remove")
REFUSED: Final = Dependency("add remove", when="unchanged")
EXISTED: Final = Dependency("remove", when="unchanged")
# Its reply shows the value, or that there is none, to its transaction.
SHOWS: Final = Dependency(of="reply")
MISSES: Final = Dependency(of="reply", when="unchanged")
# A transaction can pop what it has pushed, so either end matters.
POPS: Final = (SHOWS, Dependency("add", when="combined"))
RESETS: Final = Dependency("survivor")
# Of a transaction's writes, an increment alone would survive a concurrent overwrite.
COUNTS: Final = Dependency("clear", when="mixed")
PATCHES: Final = Dependency("clear", when="combined")
