"""Geohash scores and distances in Python, as the oracle for the geo commands. Degrees and meters."""

from __future__ import annotations

import math
from dataclasses import dataclass
from typing import Final, NamedTuple

LONGITUDE_MAX: Final = 180.0
LATITUDE_MAX: Final = 85.05112878  # where the Web Mercator map ends
AXIS_BITS: Final = 26
EARTH_RADIUS: Final = 6372797.560856


class Point(NamedTuple):
    """A position in degrees."""

    longitude: float
    latitude: float


def _cell_of(degrees: float, limit: float, bits: int) -> int:
    return math.floor((degrees + limit) / (2 * limit) * (1 << bits))


def _center_of(cell: int, limit: float) -> float:
    low = -limit + cell / (1 << AXIS_BITS) * (2 * limit)
    high = -limit + (cell + 1) / (1 << AXIS_BITS) * (2 * limit)
    return min((low + high) / 2, limit)


def _interleave(column: int, row: int) -> int:
    # Binary digits read in base 4 land on every second bit.
    return int(f"{column:b}", 4) << 1 | int(f"{row:b}", 4)


def score_of(point: Point) -> int:
    """The score of an indexable point."""
    column = _cell_of(point.longitude, LONGITUDE_MAX, AXIS_BITS)
    return _interleave(column, _cell_of(point.latitude, LATITUDE_MAX, AXIS_BITS))


def point_of(score: float) -> Point:
    """The center of the cell that a score names. Any score gives a point, since ZADD can store any."""
    digits = f"{int(score) if 0 <= score < 1 << 64 else 0:064b}"
    return Point(_center_of(int(digits[::2], 2), LONGITUDE_MAX), _center_of(int(digits[1::2], 2), LATITUDE_MAX))


def _meridian_distance(latitude: float, other: float) -> float:
    return EARTH_RADIUS * abs(math.radians(other) - math.radians(latitude))


def distance(start: Point, end: Point) -> float:
    """The great-circle distance, by the haversine formula."""
    across = math.sin((math.radians(end.longitude) - math.radians(start.longitude)) / 2)
    if across == 0:
        return _meridian_distance(start.latitude, end.latitude)
    first, second = math.radians(start.latitude), math.radians(end.latitude)
    along = math.sin((second - first) / 2)
    haversine = along * along + math.cos(first) * math.cos(second) * across * across
    return 2 * EARTH_RADIUS * math.asin(min(1.0, math.sqrt(haversine)))


@dataclass(frozen=True, slots=True)
class Area:
    """A box around `center`, or the circle inside a square one."""

    center: Point
    half_width: float
    half_height: float
    circle: bool

    def distance_to(self, point: Point) -> float | None:
        """The distance from the center; None for a point outside the area."""
        if _meridian_distance(point.latitude, self.center.latitude) > self.half_height:
            return None
        if self.circle:
            meters = distance(self.center, point)
            return meters if meters <= self.half_width else None
        if distance(point, Point(self.center.longitude, point.latitude)) > self.half_width:
            return None
        return distance(self.center, point)
