"""The lab's demo load: a small shop whose clients run in every region and write some of the same keys."""

import itertools
import math
import random
from collections.abc import Iterator, Mapping, Sequence
from typing import Final

import trio

from everwrite.errors import AuthenticationError, EverwriteError, NotAnIntegerError, WrongTypeError

__all__ = ["WATCHED_KEYS", "DemoLoad"]

# A counter, a string and a set, which the dashboard shows side by side for all regions.
ORDERS, BANNER, COUPONS = b"demo:orders", b"demo:banner", b"demo:coupons"
WATCHED_KEYS: Final = (ORDERS, BANNER, COUPONS)
TICK_SECONDS: Final = 0.1
# The watched keys change rarely, so that connected regions are seen to agree in between.
WATCHED_EVERY_TICKS: Final = 30
COMMANDS_PER_TICK: Final = 24
RETRY_SECONDS: Final = 1.0
SESSIONS: Final = 200
PRODUCTS: Final = ("apples", "cherries", "figs", "lemons", "pears", "plums")
TTL_SECONDS: Final = 3600

_Command = tuple[bytes | str | int, ...]


class DemoLoad:
    """Runs the load against the Redis addresses of each region. `error`: the last refusal since it was started."""

    def __init__(self, regions: Mapping[str, Sequence[str]]) -> None:
        self.error: str | None = None
        self._regions = regions
        self._scope: trio.CancelScope | None = None

    @property
    def running(self) -> bool:
        """Whether the load was started and not stopped."""
        return self._scope is not None

    def start(self, nursery: trio.Nursery) -> None:
        """Start the load in `nursery`, unless it is running."""
        if self._scope is None:
            self._scope = trio.CancelScope()
            nursery.start_soon(self._run, self._scope)

    def stop(self) -> None:
        """Stop the load, if it is running. Its keys stay."""
        if self._scope is not None:
            self._scope.cancel()
        self._scope, self.error = None, None

    async def _run(self, scope: trio.CancelScope) -> None:
        with scope:
            async with trio.open_nursery() as nursery:
                for number, region in enumerate(self._regions):
                    nursery.start_soon(self._serve_region, number, region)

    async def _serve_region(self, number: int, region: str) -> None:
        from everwrite.client import AsyncClient  # nodes import this module for its keys only

        rng, last_period = random.Random(region), None
        async with AsyncClient(regions={region: self._regions[region]}) as client:
            while True:
                tick = int(trio.current_time() / TICK_SECONDS)
                period, reads, writes = tick // WATCHED_EVERY_TICKS, client.pipeline(), client.pipeline()
                watched = _watched(number, region, period, rng) if period != last_period else ()
                last_period = period
                for command in itertools.chain(watched, _background(number, region, tick, rng)):
                    (reads if command[0] == "GET" else writes).execute(*command)
                try:
                    # Apart, or the reads would wait for the writes' fsync and show its latency.
                    await reads.run()
                    await writes.run()
                except (AuthenticationError, NotAnIntegerError, WrongTypeError) as error:
                    self.error = str(error)
                    await trio.sleep(RETRY_SECONDS)
                except EverwriteError:
                    # The region was killed, and its clients wait for it.
                    await trio.sleep(RETRY_SECONDS)
                await trio.sleep_until((tick + 1) * TICK_SECONDS)


def _watched(number: int, region: str, period: int, rng: random.Random) -> Iterator[_Command]:
    yield "INCRBY", ORDERS, rng.randint(1, 9)
    # A third writer would reach both sides of a single cut, and overwrite their difference.
    if period % 2 == number:
        yield "SET", BANNER, f"{rng.randrange(5, 60)}% off"
        yield "SADD", COUPONS, f"{region}-{rng.randrange(1000):03d}"


def _background(number: int, region: str, tick: int, rng: random.Random) -> Iterator[_Command]:
    """Session traffic that swells and ebbs, and now and then a price that other regions write too."""
    swell = 1 + 0.25 * math.sin(tick / 60 + 2 * number)
    for _ in range(round(COMMANDS_PER_TICK * swell / (1 + number / 3))):
        key = f"demo:session:{region}:{rng.randrange(SESSIONS)}"
        yield ("GET", key) if rng.random() < 0.7 else ("SET", key, f"{rng.getrandbits(64):016x}", "EX", TTL_SECONDS)
    if rng.random() < 0.04:
        yield "SET", f"demo:price:{rng.choice(PRODUCTS)}", f"{rng.uniform(1, 9):.2f}"
