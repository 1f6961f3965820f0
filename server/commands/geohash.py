"""The geometry of the geo commands: 52-bit geohash scores, distances, and the score ranges that cover an area.

Coordinates are degrees and lengths are meters. Constants and the order of floating-point operations give the same
results as Redis, so that stored scores and printed distances are equal.
"""

from __future__ import annotations

import math
from dataclasses import dataclass
from typing import Final, NamedTuple

__all__ = ["Area", "Point", "distance", "point_of", "score_of", "standard_geohash"]

LONGITUDE_MAX: Final = 180.0
LATITUDE_MAX: Final = 85.05112878  # where the Web Mercator map ends
AXIS_BITS: Final = 26
EARTH_RADIUS: Final = 6372797.560856
HALF_EQUATOR: Final = 20037726.37
BASE32: Final = b"0123456789bcdefghjkmnpqrstuvwxyz"
# A cell and its neighbors as (east, north) offsets, in the order in which an unsorted search returns their members.
NEIGHBORHOOD: Final = ((0, 0), (0, 1), (0, -1), (1, 0), (-1, 0), (1, 1), (-1, 1), (1, -1), (-1, -1))


class Point(NamedTuple):
    """A position in degrees."""

    longitude: float
    latitude: float

    @property
    def indexable(self) -> bool:
        """Whether a score can represent this point."""
        return abs(self.longitude) <= LONGITUDE_MAX and abs(self.latitude) <= LATITUDE_MAX


def _cell_of(degrees: float, limit: float, bits: int) -> int:
    return math.floor((degrees + limit) / (2 * limit) * (1 << bits))


def _center_of(cell: int, limit: float) -> float:
    low = -limit + cell / (1 << AXIS_BITS) * (2 * limit)
    high = -limit + (cell + 1) / (1 << AXIS_BITS) * (2 * limit)
    return min((low + high) / 2, limit)


def _interleave(column: int, row: int) -> int:
    # Binary digits read in base 4 land on every second bit.
    return int(f"{column:b}", 4) << 1 | int(f"{row:b}", 4)


def score_of(point: Point, latitude_max: float = LATITUDE_MAX) -> int:
    """The score of an indexable point.

    >>> from everwrite.server.commands.geohash import Point, score_of
    >>> score_of(Point(0.0, 0.0)) == 3 << 50
    True
    """
    column = _cell_of(point.longitude, LONGITUDE_MAX, AXIS_BITS)
    return _interleave(column, _cell_of(point.latitude, latitude_max, AXIS_BITS))


def point_of(score: float) -> Point:
    """The center of the cell that a score names. Any score gives a point, since ZADD can store any."""
    digits = f"{int(score) if 0 <= score < 1 << 64 else 0:064b}"
    return Point(_center_of(int(digits[::2], 2), LONGITUDE_MAX), _center_of(int(digits[1::2], 2), LATITUDE_MAX))


def standard_geohash(point: Point) -> bytes:
    """The 11-character geohash, whose latitudes span 90 degrees each way. The last character is always 0."""
    bits = score_of(point, 90.0)
    return bytes(BASE32[bits >> shift & 31] for shift in range(2 * AXIS_BITS - 5, 0, -5)) + b"0"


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

    def score_ranges(self) -> list[tuple[int, int]]:
        """Up to nine disjoint score ranges, both ends included, that hold every point of the area."""
        west, east, south, north = self._bounds()
        bits = self._finest_grid()
        while True:
            column = _cell_of(self.center.longitude, LONGITUDE_MAX, bits)
            row = _cell_of(self.center.latitude, LATITUDE_MAX, bits)
            # Columns are not wrapped yet: beyond the antimeridian they are negative, or too large.
            columns = range(_cell_of(west, LONGITUDE_MAX, bits), _cell_of(east, LONGITUDE_MAX, bits) + 1)
            rows = range(_cell_of(south, LATITUDE_MAX, bits), _cell_of(north, LATITUDE_MAX, bits) + 1)
            if bits == 1 or max(column - columns[0], columns[-1] - column, row - rows[0], rows[-1] - row) <= 1:
                break
            bits -= 1
        size = 1 << bits
        cells = dict.fromkeys(
            _interleave((column + right) % size, (row + up) % size)
            for right, up in NEIGHBORHOOD
            if bits == 1 or (column + right in columns and row + up in rows)
        )
        shift = 2 * (AXIS_BITS - bits)
        return [(cell << shift, (cell + 1 << shift) - 1) for cell in cells]

    def _bounds(self) -> tuple[float, float, float, float]:
        """The least and greatest longitude and latitude of the area."""
        longitude, latitude = self.center
        height = math.degrees(self.half_height / EARTH_RADIUS)
        south, north = max(latitude - height, -LATITUDE_MAX), min(latitude + height, LATITUDE_MAX)
        # Meridians are closest at the latitude nearest to a pole.
        sine = math.sin(min(self.half_width / EARTH_RADIUS, math.pi) / 2) / math.cos(math.radians(max(-south, north)))
        width = math.degrees(2 * math.asin(min(sine, 1.0)))
        return longitude - width, longitude + width, south, north

    def _finest_grid(self) -> int:
        """Bits per axis of a grid whose cells are about as large as the area."""
        radius = self.half_width if self.circle else math.hypot(self.half_width, self.half_height)
        if radius == 0:
            return AXIS_BITS
        doublings = math.ceil(math.log2(HALF_EQUATOR) - math.log2(min(radius, HALF_EQUATOR)))
        polar = (abs(self.center.latitude) > 66) + (abs(self.center.latitude) > 80)
        return max(1, min(doublings - 1 - polar, AXIS_BITS))
