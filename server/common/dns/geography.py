"""Which regions are near to an address, by where a file in MaxMind's format says that it is. Sans-I/O: the file is a
function."""

import math
import re
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from functools import lru_cache
from operator import mul
from typing import Any, Final

from everwrite.server.common.dns.message import Address

__all__ = ["CONTINENTS", "NOWHERE", "RULE", "Find", "Map", "Place", "Places", "place_of", "says_where"]

# Where people live there, roughly, in degrees north and east: for files that know no better.
CONTINENTS: Final[Mapping[str, tuple[float, float]]] = {
    "AF": (5.0, 20.0), "AN": (-80.0, 0.0), "AS": (25.0, 100.0), "EU": (50.0, 12.0), "NA": (38.0, -92.0),
    "OC": (-30.0, 148.0), "SA": (-15.0, -55.0),
}  # fmt: skip
RULE: Final = re.compile(r"(country|continent):[A-Z]{2}", re.ASCII)
KEPT_MAX: Final = 4096

# Degrees north, and east.
Place = tuple[float, float]
# What a file says of an address, None for nothing, and for how many of its first bits that holds.
Find = Callable[[Address], tuple[Any, int]]


def place_of(text: str) -> Place:
    """A place like 53.3,-6.3: degrees north, and east. Raises ValueError."""
    north, _, east = text.partition(",")
    try:
        place = float(north), float(east)
    except ValueError:
        place = math.nan, math.nan
    if not (abs(place[0]) <= 90 and abs(place[1]) <= 180):
        raise ValueError(f"{text!r} is no place: it must be like 53.3,-6.3, degrees north and east")
    return place


@dataclass(frozen=True, slots=True)
class Map:
    """What operators say: the place of each region, and which ones are the nearest to the clients of some countries and
    continents, the nearest first; these have names like `RULE`."""

    regions: Mapping[str, Place]
    rules: Mapping[str, Sequence[str]]

    def __bool__(self) -> bool:
        return bool(self.regions or self.rules)


NOWHERE: Final = Map({}, {})


class Places:
    """How near regions are to addresses, as long as the file is this one."""

    def __init__(self, told: Map, find: Find) -> None:
        self._rules = told.rules
        self._regions = {name: _vector(place) for name, place in told.regions.items()}
        self._find = find
        self.nearest = lru_cache(KEPT_MAX)(self._nearest)

    def _nearest(self, address: Address) -> tuple[tuple[str, ...], int]:
        """The regions, the nearest first, and for how many of its first bits that holds; none if nobody knows."""
        found, bits = self._find(address)
        country, continent, place = _where(found)
        first = self._rules.get(f"country:{country}") or self._rules.get(f"continent:{continent}") or ()
        place = place or CONTINENTS.get(continent)
        if place is None:
            return tuple(first), bits
        here = _vector(place)
        # The greater the product, the shorter the way over the globe.
        ways = sorted(
            (-sum(map(mul, here, there, strict=True)), name)
            for name, there in self._regions.items()
            if name not in first
        )
        return (*first, *(name for _, name in ways)), bits


def says_where(found: Any) -> bool:
    """Whether what a file says of an address has anything to do with places."""
    return any(_where(found))


def _where(found: Any) -> tuple[str, str, Place | None]:
    """The codes of country and continent, and the place, as far as they are there."""
    country = _text(found, "country", "iso_code") or _text(found, "registered_country", "iso_code")
    north, east = _under(found, "location", "latitude"), _under(found, "location", "longitude")
    known = isinstance(north, int | float) and isinstance(east, int | float)
    return country, _text(found, "continent", "code"), (float(north), float(east)) if known else None


def _text(found: Any, *path: str) -> str:
    value = _under(found, *path)
    return value if isinstance(value, str) else ""


def _under(found: Any, *path: str) -> Any:
    for name in path:
        found = found.get(name) if isinstance(found, dict) else None
    return found


def _vector(place: Place) -> tuple[float, float, float]:
    """From the centre of the globe to a place on it."""
    north, east = math.radians(place[0]), math.radians(place[1])
    return math.cos(north) * math.cos(east), math.cos(north) * math.sin(east), math.sin(north)
