"""Which HTTP connections are served when there are more than a node serves at a time."""

import enum
import select
from collections import Counter
from collections.abc import Callable
from operator import attrgetter
from typing import Final

import trio

from everwrite.server.common.util.fair_shares import OnOveruse, ignore_overuse, larger_holder

__all__ = ["EXTRA_MAX", "IDLE_SECONDS", "ConnectionSlot", "ConnectionSlots", "Standing"]

# Connections over the limit whose requests are looked at.
EXTRA_MAX: Final = 32
# Who has been idle for less than this may have a request on its way, as a client has that has just connected.
IDLE_SECONDS: Final = 1.0
_OVERUSE: Final = "HTTP connections were refused or closed"


class Standing(enum.Enum):
    """What a connection is to the others."""

    IDLE = "between requests"
    BUSY = "in a request"
    LEFT = "in a request whose client has gone"
    EXTRA = "over the limit"
    FAVOURED = "over the limit, in a request that is never refused"
    CLOSED = "had to make room for others"


class ConnectionSlot:
    """One connection, as `ConnectionSlots` knows it.

    `scope` is around all that it does, `waiting` around its wait for a request, while there is one. `descriptor` is its
    socket's, if it has one. `hang_up` ends the connection as if the client at `host` had left.
    """

    __slots__ = ("descriptor", "hang_up", "host", "refused", "scope", "serving", "since", "standing", "waiting")

    def __init__(self, descriptor: int | None = None, host: str = "", hang_up: Callable[[], object] = bool) -> None:
        self.descriptor, self.host, self.hang_up = descriptor, host, hang_up
        self.scope = trio.CancelScope()
        self.waiting: trio.CancelScope | None = None
        self.standing = Standing.CLOSED
        self.since = 0.0
        self.serving = False  # the fast path has a request of it, whatever its standing says
        self.refused = False  # it has come over the limit, and not been served since


class ConnectionSlots:
    """The connections by their standing, each kind in the order in which they came to it.

    Invariant: at most `most` are idle or busy, as many have been left by their clients, and EXTRA_MAX are over the
    limit. Besides, there are for a moment those that were closed and have yet to end.

    A host without room takes it from the host with the most connections.
    """

    def __init__(self, most: int, on_overuse: OnOveruse = ignore_overuse) -> None:
        self._most, self._on_overuse = most, on_overuse
        self._by: dict[Standing, dict[ConnectionSlot, None]] = {standing: {} for standing in Standing}
        self._poller = select.poll()
        self._descriptors: dict[int, ConnectionSlot] = {}

    @property
    def busy(self) -> bool:
        """Whether a request is under way."""
        busy = any(self._by[each] for each in (Standing.BUSY, Standing.LEFT, Standing.FAVOURED))
        return busy or any(place.serving for place in self._by[Standing.IDLE])

    def enter(self, place: ConnectionSlot) -> bool:
        """Take in a connection that is new, or was closed and has a request all the same; False: there is no room."""
        if place.descriptor is not None and place.descriptor not in self._descriptors:
            self._descriptors[place.descriptor] = place
            self._poller.register(place.descriptor, select.POLLIN | select.POLLRDHUP)
        if self._make_room():
            self._move(place, Standing.IDLE)
            return True
        place.refused = True
        extra = self._by[Standing.EXTRA]
        if len(extra) + len(self._by[Standing.FAVOURED]) >= EXTRA_MAX:
            if not extra:
                return False
            held = Counter(each.host for each in extra)
            self._close(max(extra, key=lambda each: held[each.host]))
        self._move(place, Standing.EXTRA)
        return True

    def leave(self, place: ConnectionSlot) -> None:
        """Forget a connection; to be called before its socket is closed."""
        self._by[place.standing].pop(place, None)
        self._forget_descriptor(place)
        if place.refused:
            self._on_overuse(_OVERUSE, place.host)

    def rest(self, place: ConnectionSlot) -> None:
        """The connection has no request now; from now on it counts as idle."""
        if place.standing in (Standing.IDLE, Standing.BUSY):
            self._move(place, Standing.IDLE)
        elif place.standing is Standing.FAVOURED:
            self._move(place, Standing.EXTRA)

    def begin(self, place: ConnectionSlot) -> bool:
        """Something of a request has come; False: the connection had to make room, and finds none itself."""
        if place.standing is Standing.CLOSED and not self.enter(place):
            return False
        if place.standing is Standing.IDLE:
            self._move(place, Standing.BUSY)
        return True

    def admit(self, place: ConnectionSlot, *, always: bool) -> bool:
        """Whether a request is served, now that its head is known; `always`: it is one that is never refused."""
        if place.standing is Standing.CLOSED:
            return False
        if place.standing is Standing.EXTRA:
            if self._make_room():
                self._move(place, Standing.BUSY)
            elif always:
                self._move(place, Standing.FAVOURED)
            elif self._take_room(place.host):
                self._move(place, Standing.BUSY)
            else:
                return False
        place.refused = False
        return True

    def end_waits(self, grace_seconds: float) -> None:
        """Close the connections that wait for a request, each once it has been idle for `grace_seconds`."""
        for standing in (Standing.IDLE, Standing.EXTRA):
            for place in self._by[standing]:
                if place.waiting is not None:
                    place.waiting.deadline = place.since + grace_seconds

    def _make_room(self) -> bool:
        """Whether one more connection may be served, if need be in place of another one."""
        idle, busy, left = (self._by[each] for each in (Standing.IDLE, Standing.BUSY, Standing.LEFT))
        if len(idle) + len(busy) < self._most:
            return True
        # What a client has asked for that is gone goes on, since it may be a write; only its place is free.
        asking = set()
        for descriptor, events in self._poller.poll(0):
            place = self._descriptors[descriptor]
            if events == select.POLLIN:
                asking.add(place)
            elif (place.standing is Standing.BUSY or place.serving) and len(left) < self._most:
                self._move(place, Standing.LEFT)
                self._forget_descriptor(place)
        if len(idle) + len(busy) < self._most:
            return True
        # Who has sent its next request is idle only until its task hears of it.
        longest = min(
            (each for each in idle if not (each.serving or each in asking)), key=attrgetter("since"), default=None
        )
        if longest is None or trio.current_time() - longest.since < IDLE_SECONDS:
            return False
        self._close(longest)
        return True

    def _take_room(self, host: str) -> bool:
        """Close an idle connection of the largest holder, or else its longest request, unless that has just begun."""
        served = [*self._by[Standing.IDLE], *self._by[Standing.BUSY]]
        payer = larger_holder(Counter(each.host for each in served), host)
        can_leave, now = len(self._by[Standing.LEFT]) < self._most, trio.current_time()
        for each in (each for each in served if each.host == payer and not each.serving):
            if each.standing is Standing.IDLE:
                self._close(each)
            elif can_leave and now - each.since >= IDLE_SECONDS:
                self._move(each, Standing.LEFT)
                self._forget_descriptor(each)
                each.hang_up()
            else:
                continue
            self._on_overuse(_OVERUSE, each.host)
            return True
        return False

    def _close(self, place: ConnectionSlot) -> None:
        self._move(place, Standing.CLOSED)
        (place.waiting or place.scope).cancel()

    def _move(self, place: ConnectionSlot, standing: Standing) -> None:
        self._by[place.standing].pop(place, None)
        place.standing, place.since = standing, trio.current_time()
        self._by[standing][place] = None

    def _forget_descriptor(self, place: ConnectionSlot) -> None:
        if place.descriptor is not None and self._descriptors.pop(place.descriptor, None) is not None:
            self._poller.unregister(place.descriptor)
