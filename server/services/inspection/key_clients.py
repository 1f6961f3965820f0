"""The clients of the keys that a node has sampled, for hot keys."""

from collections import Counter, deque
from collections.abc import Callable, Iterable
from operator import itemgetter
from typing import Final

from everwrite.server.common.util.callers import INSPECTION, Caller

__all__ = ["KeyClients"]

CLIENTS_MAX: Final = 3
PAIRS_MAX: Final = 512
# As in `CommandStats.take_key_callers`.
KEY_BYTES_KEPT: Final = 256


class KeyClients:
    """Keeps the last `windows` samples of pairs of a stored key and a caller. `take()` gives the new pairs."""

    def __init__(self, take: Callable[[], Iterable[tuple[bytes, bytes]]], windows: int) -> None:
        self._take = take
        self._windows = deque[list[tuple[tuple[bytes, bytes], int]]](maxlen=windows)

    def sample(self) -> None:
        """Advance the window."""
        # Thousands of pairs, on the event loop: unlike `most_common(n)`, these steps run no Python code for each.
        pairs = Counter(filter(itemgetter(1), self._take()))
        self._windows.append(pairs.most_common()[:PAIRS_MAX])

    def of_key(self, key: bytes) -> list[Caller]:
        """The most frequent clients of a stored key."""
        kept, counts = key[:KEY_BYTES_KEPT], Counter[bytes]()
        for window in self._windows:
            for (sampled, caller), count in window:
                if sampled == kept and not caller.endswith(INSPECTION):
                    counts[caller] += count
        return [Caller.parse(caller) for caller, _ in counts.most_common(CLIENTS_MAX)]
