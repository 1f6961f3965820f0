"""The client's view of a HyperLogLog."""

from typing import Unpack

from everwrite.client.commands import Command, Options, checked_bytes, nothing
from everwrite.client.modes import Mode, key_operation
from everwrite.client.views import View


class HyperLogLog(View[Mode]):
    """An estimate of the number of distinct items, with a standard error of 0.81%."""

    @key_operation
    def add(self, /, *items: bytes, **options: Unpack[Options]) -> Command[bool]:
        """Add items as one update. Returns False if the sketch did not change."""
        return self._on_all("PFADD", items, bool, options, False)

    @key_operation
    def merge(self, /, *others: bytes, **options: Unpack[Options]) -> Command[None]:
        """Add the items of the HyperLogLogs at the keys `others`."""
        return self._on_all("PFMERGE", others, nothing, options, None)

    @key_operation
    def count(self, /, *others: bytes, **options: Unpack[Options]) -> Command[int]:
        """The estimated number of distinct items in this HyperLogLog and those at the keys `others`."""
        return self._on("PFCOUNT", map(checked_bytes, others), int, options)
