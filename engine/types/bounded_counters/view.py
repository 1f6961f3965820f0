"""The operations of a bounded counter."""

import operator
from typing import SupportsIndex

from everwrite.api.declarations import accessor, embedded_read, embedded_write
from everwrite.api.views import View
from everwrite.replica.store import Store
from everwrite.types.bounded_counters import bounded_access
from everwrite.util.integers import int64


@accessor("bounded_counter", "The bounded counter at `key`; its first increment creates it, with this minimum.")
class BoundedCounter(View):
    """An integer that never falls below a minimum, although every store decrements it without asking another.

    Each store holds *rights*, and together they make up what the value has above the minimum. Incrementing gives
    rights to this store, decrementing uses up its own, and `transfer` hands them to another. A decrement for
    which this store holds too few raises InsufficientRightsError, which tells where the others are. So no
    interleaving of decrements, crashes and partitions takes the value below the minimum, and what a store has
    rights for succeeds also while it is cut off.

    A counter exists from its first increment on. A delete ends it: increments and decrements that it hadn't
    seen end with it. Counters created concurrently at one key add up; the higher minimum binds both.

    >>> import tempfile, everwrite
    >>> shop, web = (everwrite.open(tempfile.mkdtemp(), "os") for _ in range(2))
    >>> seats = shop.bounded_counter(b"seats")
    >>> seats.increment(100)
    100
    >>> seats.transfer(web.origin, 40)
    >>> for batch in shop.changes(since=web.applied):
    ...     web.apply(batch)
    >>> web.bounded_counter(b"seats").decrement(30)
    70
    >>> web.bounded_counter(b"seats").rights, seats.rights
    (10, 60)
    >>> try:
    ...     web.bounded_counter(b"seats").decrement(11)
    ... except everwrite.InsufficientRightsError as error:
    ...     print(error.requested, error.held, error.elsewhere == {shop.origin: 60})
    11 10 True
    >>> shop.close(), web.close()
    (None, None)
    """

    def __init__(self, store: Store, key: bytes, minimum: int = 0) -> None:
        super().__init__(store, key)
        self._minimum = int64(minimum, "minimum")

    @embedded_write
    def increment(self, n: int = 1) -> int:
        """Add `n`, which is positive, and hold as many more rights; returns the new value.

        The first increment creates the counter, with the minimum of this handle. Raises ValueError when `n` isn't
        positive, OverflowError when the value would leave 64 bits, WrongTypeError when the key holds another type.
        """
        return bounded_access.bounded_increment(self._store, self.key, self._minimum, _amount(n))

    @embedded_write
    def decrement(self, n: int = 1) -> int:
        """Subtract `n`, which is positive, from the rights of this store; returns the new value.

        Raises InsufficientRightsError when this store holds fewer, and as `increment`. Nothing has changed then.
        """
        return bounded_access.bounded_decrement(self._store, self.key, _amount(n))

    @embedded_write
    def transfer(self, to_origin: int, n: int) -> None:
        """Hand `n` rights of this store over to another origin (`Database.origin` there). Raises as `decrement`.

        They count for it when it has received this update. Rights given to an origin that doesn't exist are lost.
        """
        if not 0 < to_origin < 1 << 64 or to_origin == self._store.origin:
            raise ValueError(f"origin {to_origin!r} can't be given rights: it must be that of another store")
        bounded_access.bounded_transfer(self._store, self.key, to_origin, _amount(n))

    @embedded_write
    def reclaim(self) -> int:
        """Take over the rights that earlier incarnations of this store still hold; returns how many.

        A store that stopped uncleanly, or was restored from a backup, begins a new incarnation: a new origin,
        without rights. It may have lost updates of the old one that others have received, decrements and transfers
        among them, so that some of the rights that it sees there may have been spent already. Hence they aren't used
        by themselves. Call this when all that the old incarnation gave away has come back, that is after this store
        has exchanged changes with every other one; and never while the old incarnation lives on somewhere, as the
        original of a copied or restored store does. Else the value may fall below the minimum.
        """
        return bounded_access.bounded_reclaim(self._store, self.key)

    @property
    @embedded_read
    def value(self) -> int:
        """The value as far as this store knows; the handle's minimum when the counter doesn't exist."""
        state = bounded_access.bounded_state(self._store, self.key)
        return self._minimum if state is None else state[0]

    @property
    @embedded_read
    def minimum(self) -> int:
        """The minimum that binds; the handle's when the counter doesn't exist."""
        state = bounded_access.bounded_state(self._store, self.key)
        return self._minimum if state is None else state[1]

    @property
    @embedded_read
    def rights(self) -> int:
        """By how much this store may decrement."""
        return self.rights_by_origin.get(self._store.origin, 0)

    @property
    @embedded_read
    def rights_by_origin(self) -> dict[int, int]:
        """Who may decrement by how much, as far as this store knows; origins without rights are left out."""
        state = bounded_access.bounded_state(self._store, self.key)
        return {} if state is None else state[2]


def _amount(n: SupportsIndex) -> int:
    if operator.index(n) <= 0:
        raise ValueError(f"the amount is {n!r}; it must be positive")
    return int64(n, "amount")
