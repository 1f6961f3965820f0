"""The geometry of the geo commands: 52-bit geohash scores, distances, and the score ranges that cover an area.

Coordinates are degrees and lengths are meters. Constants and the order of floating-point operations give the same
results as Redis, so that stored scores and printed distances are equal.
"""

from libc.stdint cimport uint8_t, uint64_t


cdef enum:
    GEOHASH_BYTES = 11
    AREA_RANGES_MAX = 9


cdef struct Point:
    double longitude
    double latitude


cdef struct Area:
    # A box around `center`, or the circle inside a square one.
    Point center
    double half_width
    double half_height
    bint circle


cdef struct Polygon:
    # Its edges are straight in longitude and latitude, so none crosses the antimeridian.
    const Point* vertices
    size_t count


cdef struct ScoreRange:
    uint64_t first             # both included
    uint64_t last


cdef bint is_indexable(Point point) noexcept nogil
cdef uint64_t score_of(Point point) noexcept nogil
# The center of the cell that a score names. Any score gives a point, since ZADD can store any.
cdef Point point_of(double score) noexcept nogil
# The standard geohash, whose latitudes span 90 degrees each way. The last character is always 0.
cdef void write_geohash(uint8_t* text, Point point) noexcept nogil
# The great-circle distance, by the haversine formula.
cdef double distance_between(Point start, Point end) noexcept nogil
# The distance from the center; negative for a point outside the area.
cdef double distance_within(const Area* area, Point point) noexcept nogil
# Disjoint ranges that hold every point of the area, in the order of an unsorted search. Returns how many.
cdef int cover_area(const Area* area, ScoreRange* ranges) noexcept nogil
# A box that holds a polygon.
cdef Area box_around(const Polygon* polygon) noexcept nogil
# The mean of the vertices on the sphere.
cdef Point polygon_center(const Polygon* polygon) noexcept nogil
cdef bint polygon_contains(const Polygon* polygon, Point point) noexcept nogil
