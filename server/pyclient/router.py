"""Which node is asked next: the home region first, then the nearest healthy one, and back home when that is well.

Sans-I/O: time and randomness are passed in. Requests go to their leader if there is one. For all others
a client keeps to one node while that answers, its *usual* node; different clients start at different nodes.
"""

import math
import random
from collections import deque
from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass, field, replace
from typing import Any, Final

from everwrite.client.addresses import Address
from everwrite.client.commands import Command
from everwrite.client.leaders import Leaders
from everwrite.client.news import Leader, News, Told
from everwrite.util.backoff import Backoff

__all__ = ["Router"]

BACKOFF: Final = Backoff(0.05, 5.0)
# How often nodes are asked where the others are: as a rule, while home is away, and at most, after failures. At first
# it is more often, too, since a node that has just started knows nobody.
NEWS_SECONDS: Final = 30.0
AWAY_NEWS_SECONDS: Final = 2.0
NEWS_MIN_SECONDS: Final = 1.0
# Nothing tells a client of a handover, so in a region with leaders it also asks after so many requests.
NEWS_REQUESTS: Final = 200
# What isn't told any more of a region of which nothing is told is kept for so long.
KEEP_SECONDS: Final = 600.0
# When home is well again, clients return at random moments between these. The first is longer than it takes nodes to
# notice that a region has failed: until then they tell that it is well.
RETURN_MIN_SECONDS: Final = 5.0
RETURN_MAX_SECONDS: Final = 30.0
MEASURED: Final = 8
# The less, the better; a region of which nothing is known is taken to be well.
STATES: Final = {"healthy": 0, "degraded": 1, "recovering": 2, "unhealthy": 3}
# The worst that serves as it should.
SERVES: Final = STATES["degraded"]


@dataclass(slots=True)
class _Node:
    address: Address
    region: str
    given: bool = False
    told_at: float = -math.inf
    failures: int = 0
    on_trial: bool = False  # whether the last of `failures` is a request that may still be answered
    failed_at: float = -math.inf
    retry_at: float = -math.inf  # not before this, unless `failures` is 0
    spared_until: float = -math.inf  # after all others until then


@dataclass(slots=True)
class _Region:
    state: str = ""  # as nodes tell it; empty: they don't
    told_seconds: float = math.inf  # a round trip there from home
    measured: deque[float] = field(default_factory=lambda: deque(maxlen=MEASURED))

    @property
    def rank(self) -> int:
        return STATES.get(self.state, 0)

    @property
    def distance(self) -> float:
        return min(self.measured, default=self.told_seconds)


class Router:
    """The nodes in order of preference, and which of them have failed lately.

    `learns`: whether nodes are asked where others are. Those that were given stay, and are preferred in their region.

    Invariant: a node with failures is offered to one request at a time, as long as others can be asked; only
    `succeeded` makes it an ordinary choice again. Seconds are of the caller's clock.
    """

    def __init__(
        self,
        regions: Mapping[str, Sequence[Address]],
        home: str,
        rng: random.Random,
        *,
        learns: bool = False,
        database: int = 0,
    ) -> None:
        self.home = home
        self._rng = rng
        self._last_news: tuple[Address, News] | None = None
        self._nodes: dict[Address, _Node] = {}
        self._gone: dict[Address, _Node] = {}  # not told any more, but requests may still want to know about them
        self._regions: dict[str, _Region] = {}
        for region in sorted(regions, key=lambda name: name != home):  # stable: the others as they were given
            addresses = list(regions[region])
            rng.shuffle(addresses)
            self._regions[region] = _Region()
            for address in addresses:
                self._nodes[address] = _Node(address, region, given=True)
        # What the nodes call a region that was given by another name, or without one.
        self._names: dict[str, str] = {}
        # The region that requests go to, and since when. If it isn't home, `_back_at` is when they may return.
        self._current, self._since = home, -math.inf
        self._back_at = math.inf
        self._news_at = -math.inf if learns else math.inf
        self._asked_at = -math.inf
        self._asked = 0
        self._requests_since_news = 0
        self._order = list(self._nodes.values())
        self.leaders = Leaders(rng, database)
        self._leaders_region = home
        self.stays_home = False

    @property
    def away(self) -> bool:
        """Whether requests go to another region until home is well."""
        return self._current != self.home

    def __len__(self) -> int:
        return len(self._nodes)

    def stay_home(self, enabled: bool) -> None:
        """Offer only the nodes of the home region, whatever its health, or allow failover again."""
        if enabled != self.stays_home:
            self.stays_home = enabled
            self._settle(self.home, -math.inf)

    def leader(self, now: float, commands: Sequence[Command[Any]], level: str | None) -> Leader | None:
        """The leader to send `commands` to; None if `choose` should decide, also when its usual node leads."""
        if self._leaders_region != self._current:
            return None
        leader = self.leaders.choose(now, commands, level)
        return None if leader is None or leader.address == self._usual() else leader

    def choose(self, now: float, *, tried: Collection[Address] = (), region: str | None = None) -> Address | None:
        """The node to ask now, of any or one `region`; None when all have failed and none may be tried again yet.

        What a request has `tried` comes after everything else, however long ago that was.
        """
        usable = [node for node in self._of(region) if not node.failures or node.retry_at <= now]
        if not usable:
            return None
        usable.sort(key=lambda node: bool(node.failures) and node.spared_until > now)  # stable
        node = next((node for node in usable if node.address not in tried), usable[0])
        if node.failures:
            # Until it is answered it counts as one more failure: a node that hangs tells nothing for long. The bound is
            # for a request that is given up by its caller, of which nobody hears.
            node.failures += 1
            node.on_trial = True
            node.retry_at = now + BACKOFF.jittered(node.failures - 1, self._rng)
            node.spared_until = now + BACKOFF.longest
        return node.address

    def wait(self, now: float, region: str | None = None) -> float:
        """Seconds until `choose` has an answer."""
        waits = (max(0.0, node.retry_at - now) if node.failures else 0.0 for node in self._of(region))
        return min(waits, default=math.inf)

    def has_others(self, now: float, tried: Collection[Address], region: str | None = None) -> bool:
        """Whether a node that a request hasn't `tried` can be asked now."""
        return any(node.address not in tried for node in self._of(region) if not node.failures or node.retry_at <= now)

    def region_of(self, address: Address) -> str:
        """The region of a node. One that is no longer listed was chosen in the region in use."""
        return self._nodes[address].region if address in self._nodes else self._current

    def retry_in(self, address: Address, now: float) -> float:
        """Seconds until a request that can go nowhere else may try this node again."""
        node = self._node(address)
        return max(0.0, node.retry_at - now) if node.failures else 0.0

    def failed(self, address: Address, now: float, sent: float = math.inf) -> None:
        """The node didn't answer what it was `sent` then, or said that it can't serve.

        What was under way at the last failure is a part of that: it must neither make the pause longer nor undo what
        the node has answered since. The next one may take as long to show, so others are asked for about that time.
        """
        node = self._node(address)
        if sent <= node.failed_at:
            return
        self.leaders.failed(address, now)
        node.failures += not node.on_trial
        node.on_trial = False
        node.failed_at = now
        node.retry_at = now + BACKOFF.jittered(node.failures - 1, self._rng)
        node.spared_until = now
        if sent < now:
            node.spared_until += min(BACKOFF.longest, 2 * (now - sent)) * self._rng.uniform(0.5, 1.0)
        if self._news_at < math.inf:
            self._news_at = min(self._news_at, self._asked_at + NEWS_MIN_SECONDS)

    def succeeded(self, address: Address, now: float, *, only: bool = False) -> None:
        """The node has answered; `only`: no other one could have been asked, which says nothing of the others."""
        node = self._node(address)
        node.failures, node.on_trial = 0, False
        self.leaders.succeeded(address)
        if node.region == self._current or only or address not in self._nodes or not self._regions[self.home].state:
            return
        # One that was yet to be tried again when requests came back to its region hasn't failed there.
        if all(each.failures and each.failed_at >= self._since for each in self._order if each.region == self._current):
            self._settle(node.region, now)

    def alone(self, address: Address) -> bool:
        """Whether no other node could be asked at once."""
        return all(node.address == address or node.failures for node in self._order)

    def suspects(self) -> list[Address]:
        """The nodes that have failed and haven't answered since."""
        return [node.address for node in self._order if node.failures]

    # -- where the others are ---------------------------------------------------------------------

    def wants_news(self, now: float) -> bool:
        """Whether the next request should ask where the nodes are; then others needn't for a while."""
        self._requests_since_news += 1
        if now < self._news_at and not self._wants_leaders(now):
            return False
        self._asked_at, self._requests_since_news = now, 0
        self._asked += 1
        seconds = AWAY_NEWS_SECONDS if self.away else min(NEWS_SECONDS, 2.0**self._asked)
        self._news_at = now + seconds * self._rng.uniform(0.5, 1.0)
        return True

    def _wants_leaders(self, now: float) -> bool:
        if self.leaders.map is None or now < self._asked_at + NEWS_MIN_SECONDS:
            return False
        return self._requests_since_news >= NEWS_REQUESTS or self.leaders.in_flux(now)

    def round_trip(self, address: Address) -> float:
        """The shortest recent round trip to the node's region, in seconds; 0 if there was none."""
        region = self._regions.get(self._node(address).region)
        return 0.0 if region is None else min(region.measured, default=0.0)

    def measured(self, address: Address, seconds: float) -> None:
        """A round trip to the node took so long."""
        if (region := self._regions.get(self._node(address).region)) is not None:
            region.measured.append(seconds)

    def learn(self, address: Address, news: News | None, now: float) -> None:
        """Go by what the node at `address` has told (None: it knows nothing of the kind)."""
        for region in self._regions.values():
            region.state = ""
        if news is not None:
            asked = self._nodes.get(address)
            if asked is not None:
                self._names[news.region] = asked.region
            name = self._names.get(news.region, news.region)
            # The usual node defines the default levels: going to a leader must not change them.
            self.leaders.learn(news.leaders, keep_levels=name == self._leaders_region and address != self._usual())
            self._leaders_region = name
            self._last_news = address, replace(news, leaders=self.leaders.map)
            self._adopt(news, now)
            if asked is not None and asked.region == self.home:
                for told in news.nodes:
                    self._regions[self._name_of(told)].told_seconds = told.seconds
        self._leave_home(now)
        self._plan_return(now)
        self._arrange()

    def inherit(self, other: Router) -> None:
        """Start with the nodes that `other` last learned. Safe even if `other` was interrupted in an update."""
        self.stay_home(other.stays_home)
        if other._last_news is not None:
            self.learn(*other._last_news, -math.inf)

    def _leave_home(self, now: float) -> None:
        """Go elsewhere if home's own nodes call it unhealthy: an operator has declared it failed, or it can't serve."""
        if self.away or self._regions[self.home].rank < STATES["unhealthy"]:
            return
        others = [name for name, region in self._regions.items() if region.state and region.rank <= SERVES]
        if others:
            self._settle(min(others, key=lambda name: (self._regions[name].rank, self._regions[name].distance)), now)

    def _name_of(self, told: Told) -> str:
        return self._names.get(told.region, told.region)

    def _adopt(self, news: News, now: float) -> None:
        """Take the nodes that were told for those that there are, besides the given ones."""
        told_of, taken = set[str](), set[Address]()
        # In a random order, so that clients divide themselves among the nodes. An address that is told for several (on
        # the loopback interface, by nodes on several machines) is the nearest one's.
        shuffled = self._rng.sample(news.nodes, len(news.nodes))
        for told in sorted(shuffled, key=lambda each: each.region != news.region):
            name = self._name_of(told)
            region = self._regions.setdefault(name, _Region())
            if not region.state or STATES.get(told.state, 0) < region.rank:
                region.state = told.state
            told_of.add(name)
            if told.address in taken:
                continue
            taken.add(told.address)
            node = self._nodes.get(told.address) or self._gone.pop(told.address, None) or _Node(told.address, name)
            node.told_at = now
            if not node.given:
                node.region = name
            self._nodes[told.address] = node
        for node in list(self._nodes.values()):
            if not node.given and node.told_at < now and (node.region in told_of or now - node.told_at > KEEP_SECONDS):
                self._gone[node.address] = self._nodes.pop(node.address)
        self._gone = {at: node for at, node in self._gone.items() if now - node.failed_at < KEEP_SECONDS}

    def _plan_return(self, now: float) -> None:
        home = self._regions[self.home]
        if not self.away:
            return
        if not home.state:
            self._settle(self.home, now)  # nobody can tell how it is but home itself
        elif home.rank > SERVES:
            self._back_at = math.inf
        elif self._back_at == math.inf:
            # All clients learn of it at the same time, and mustn't come at the same time.
            self._back_at = now + self._rng.uniform(RETURN_MIN_SECONDS, RETURN_MAX_SECONDS)
        elif now >= self._back_at:
            self._settle(self.home, now)

    def _settle(self, region: str, now: float) -> None:
        """Let requests go to this region from now on, unless they must stay home."""
        self._current, self._since = self.home if self.stays_home else region, now
        self._back_at = math.inf
        if self.away:
            self._news_at = min(self._news_at, self._asked_at + NEWS_MIN_SECONDS)
        self._arrange()

    def _arrange(self) -> None:
        """Put the nodes in order: those of the region in use, then by health, nearness, and as they were given."""

        def place(name: str) -> tuple[int, float]:
            region = self._regions[name]
            if name == self._current and (name == self.home or region.rank < STATES["unhealthy"]):
                return -1, 0.0
            # Home is to be left alone until clients return to it, unless nobody else can serve.
            return max(region.rank, STATES["recovering"]) if name == self.home else region.rank, region.distance

        places = {name: place(name) for name in self._regions}
        nodes = [node for node in self._nodes.values() if node.region == self.home or not self.stays_home]
        self._order = sorted(nodes, key=lambda node: (places[node.region], not node.given))

    # -- within -----------------------------------------------------------------------------------

    def _of(self, region: str | None) -> list[_Node]:
        return self._order if region is None else [node for node in self._order if node.region == region]

    def _usual(self) -> Address | None:
        return next((node.address for node in self._order if not node.failures), None)

    def _node(self, address: Address) -> _Node:
        """What is known of a node, also of one that isn't told of any more while a request was under way."""
        node = self._nodes.get(address) or self._gone.get(address)
        if node is None:
            node = self._gone[address] = _Node(address, "")
        return node
