"""The client's view of a Bloom filter."""

import operator
from typing import Any, Unpack

from everwrite.client.commands import Arg, Command, Options, nothing
from everwrite.client.modes import Mode, key_operation
from everwrite.client.replies import ErrorReply
from everwrite.client.views import View
from everwrite.errors import TooLargeError


class BloomFilter(View[Mode]):
    """Tells whether an item was added, with a small rate of false positives."""

    @key_operation
    def reserve(
        self, /, error_rate: float, capacity: int, *, scaling: bool = True, **options: Unpack[Options]
    ) -> Command[None]:
        """Create an empty filter for `capacity` items. Raises ServerError if the key has one."""
        args: list[Arg] = [float(error_rate), operator.index(capacity)]
        return self._on("BF.RESERVE", args if scaling else [*args, "NONSCALING"], nothing, options)

    @key_operation
    def add(self, /, *items: bytes, **options: Unpack[Options]) -> Command[list[bool]]:
        """Add items atomically, and return for each whether it was new in this region.

        A filter that does not scale takes the items that fit, and then raises TooLargeError.
        """
        return self._on_all("BF.MADD", items, _truths, options, [])

    @key_operation
    def contains(self, /, *items: bytes, **options: Unpack[Options]) -> Command[list[bool]]:
        """For each item, False if it was certainly not added."""
        return self._on_all("BF.MEXISTS", items, _truths, options, [])

    @key_operation
    def count(self, /, **options: Unpack[Options]) -> Command[int]:
        """The number of distinct items, estimated if regions have added concurrently."""
        return self._on("BF.CARD", (), int, options)


def _truths(reply: list[Any]) -> list[bool]:
    if isinstance(reply[-1], ErrorReply):
        taken = len(reply) - 1
        raise TooLargeError(f"the filter does not scale, and is full: it has taken only the first {taken} of the items")
    return [*map(bool, reply)]
