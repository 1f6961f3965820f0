"""The result of a reconciliation."""

from dataclasses import dataclass, fields
from typing import Final

__all__ = ["EXAMPLES_MAX", "Reconciled"]

EXAMPLES_MAX: Final = 20
"""Keys that the result names."""


@dataclass(frozen=True)
class Reconciled:
    """What a reconciliation came to: keys that differed, states joined here and there, messages and bytes.

    Of the keys that differed so many counted `only_here` or `only_there`; `examples` are some of all of them.
    `refused` has the partitions of which a fence has kept out a state. In those that are also `unapplied`, the applied
    vector does not account for the earlier writes of such a state.
    """

    keys: int = 0
    only_here: int = 0
    only_there: int = 0
    joined: int = 0
    sent: int = 0
    messages: int = 0
    bytes_sent: int = 0
    bytes_received: int = 0
    examples: tuple[bytes, ...] = ()
    refused: frozenset[int] = frozenset()
    unapplied: frozenset[int] = frozenset()

    def plus(self, other: Reconciled) -> Reconciled:
        """Both together."""
        pairs = ((getattr(self, each.name), getattr(other, each.name)) for each in fields(self))
        return Reconciled(*(a | b if isinstance(a, frozenset) else a + b for a, b in pairs))
