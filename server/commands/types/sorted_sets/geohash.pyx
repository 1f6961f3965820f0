"""The geometry of the geo commands; see geohash.pxd."""

from libc.math cimport M_PI, asin, atan2, ceil, cos, fabs, floor, hypot, log2, sin, sqrt
from libc.stdint cimport int64_t, uint8_t, uint64_t

cdef enum:
    AXIS_BITS = 26

cdef double LONGITUDE_MAX = 180.0
cdef double LATITUDE_MAX = 85.05112878  # where the Web Mercator map ends
cdef double EARTH_RADIUS = 6372797.560856
cdef double HALF_EQUATOR = 20037726.37
# A cell and its neighbors, in the order in which an unsorted search returns their members.
cdef int STEPS_EAST[AREA_RANGES_MAX]
cdef int STEPS_NORTH[AREA_RANGES_MAX]
STEPS_EAST[:] = [0, 0, 0, 1, -1, 1, -1, 1, -1]
STEPS_NORTH[:] = [0, 1, -1, 0, 0, 1, 1, -1, -1]


cdef struct Cells:
    # Columns are not wrapped: beyond the antimeridian they are negative, or too large.
    int64_t column
    int64_t row


cdef inline double _radians(double degrees) noexcept nogil:
    return degrees * (M_PI / 180.0)


cdef inline double _degrees(double radians) noexcept nogil:
    return radians * (180.0 / M_PI)


cdef bint is_indexable(Point point) noexcept nogil:
    return fabs(point.longitude) <= LONGITUDE_MAX and fabs(point.latitude) <= LATITUDE_MAX


cdef inline int64_t _cell_of(double degrees, double limit, int bits) noexcept nogil:
    return <int64_t>floor((degrees + limit) / (2 * limit) * (1 << bits))


cdef inline Cells _cells_of(Point point, int bits) noexcept nogil:
    return Cells(_cell_of(point.longitude, LONGITUDE_MAX, bits), _cell_of(point.latitude, LATITUDE_MAX, bits))


cdef double _center_of(uint64_t cell, double limit) noexcept nogil:
    cdef double low = -limit + <double>cell / (1 << AXIS_BITS) * (2 * limit)
    cdef double high = -limit + <double>(cell + 1) / (1 << AXIS_BITS) * (2 * limit)
    return min((low + high) / 2, limit)


cdef uint64_t _spread_bits(uint64_t value) noexcept nogil:
    """Move the lower 32 bits to the even positions."""
    value = (value | value << 16) & 0x0000FFFF0000FFFFULL
    value = (value | value << 8) & 0x00FF00FF00FF00FFULL
    value = (value | value << 4) & 0x0F0F0F0F0F0F0F0FULL
    value = (value | value << 2) & 0x3333333333333333ULL
    return (value | value << 1) & 0x5555555555555555ULL


cdef uint64_t _gather_bits(uint64_t value) noexcept nogil:
    value &= 0x5555555555555555ULL
    value = (value | value >> 1) & 0x3333333333333333ULL
    value = (value | value >> 2) & 0x0F0F0F0F0F0F0F0FULL
    value = (value | value >> 4) & 0x00FF00FF00FF00FFULL
    value = (value | value >> 8) & 0x0000FFFF0000FFFFULL
    return (value | value >> 16) & 0xFFFFFFFFULL


cdef inline uint64_t _interleave(int64_t column, int64_t row) noexcept nogil:
    return _spread_bits(<uint64_t>column) << 1 | _spread_bits(<uint64_t>row)


cdef uint64_t score_of(Point point) noexcept nogil:
    cdef Cells cell = _cells_of(point, AXIS_BITS)
    return _interleave(cell.column, cell.row)


cdef Point point_of(double score) noexcept nogil:
    cdef uint64_t bits = <uint64_t>score if 0 <= score < 18446744073709551616.0 else 0
    return Point(_center_of(_gather_bits(bits >> 1), LONGITUDE_MAX), _center_of(_gather_bits(bits), LATITUDE_MAX))


cdef void write_geohash(uint8_t* text, Point point) noexcept nogil:
    cdef const char* digits = b"0123456789bcdefghjkmnpqrstuvwxyz"
    cdef uint64_t bits = _interleave(_cells_of(point, AXIS_BITS).column, _cell_of(point.latitude, 90.0, AXIS_BITS))
    cdef int i
    for i in range(GEOHASH_BYTES - 1):
        text[i] = digits[bits >> (2 * AXIS_BITS - 5 * (i + 1)) & 31]
    text[GEOHASH_BYTES - 1] = c'0'


cdef inline double _meridian_distance(double latitude, double other) noexcept nogil:
    return EARTH_RADIUS * fabs(_radians(other) - _radians(latitude))


cdef double distance_between(Point start, Point end) noexcept nogil:
    cdef double across = sin((_radians(end.longitude) - _radians(start.longitude)) / 2)
    if across == 0:
        return _meridian_distance(start.latitude, end.latitude)
    cdef double first = _radians(start.latitude), second = _radians(end.latitude)
    cdef double along = sin((second - first) / 2)
    cdef double haversine = along * along + cos(first) * cos(second) * across * across
    return 2 * EARTH_RADIUS * asin(min(1.0, sqrt(haversine)))


cdef double distance_within(const Area* area, Point point) noexcept nogil:
    cdef double meters
    if _meridian_distance(point.latitude, area.center.latitude) > area.half_height:
        return -1
    if area.circle:
        meters = distance_between(area.center, point)
        return meters if meters <= area.half_width else -1
    if distance_between(point, Point(area.center.longitude, point.latitude)) > area.half_width:
        return -1
    return distance_between(area.center, point)


cdef void _find_corners(const Area* area, Point* southwest, Point* northeast) noexcept nogil:
    cdef double height = _degrees(area.half_height / EARTH_RADIUS)
    cdef double south = max(area.center.latitude - height, -LATITUDE_MAX)
    cdef double north = min(area.center.latitude + height, LATITUDE_MAX)
    # Meridians are closest at the latitude nearest to a pole.
    cdef double sine = sin(min(area.half_width / EARTH_RADIUS, M_PI) / 2) / cos(_radians(max(-south, north)))
    cdef double width = _degrees(2 * asin(min(sine, 1.0)))
    southwest[0] = Point(area.center.longitude - width, south)
    northeast[0] = Point(area.center.longitude + width, north)


cdef int _finest_grid(const Area* area) noexcept nogil:
    """Bits per axis of a grid whose cells are about as large as the area."""
    cdef double radius = area.half_width if area.circle else hypot(area.half_width, area.half_height)
    cdef double latitude = fabs(area.center.latitude)
    if radius == 0:
        return AXIS_BITS
    cdef int doublings = <int>ceil(log2(HALF_EQUATOR) - log2(min(radius, HALF_EQUATOR)))
    return max(1, min(doublings - 1 - (2 if latitude > 80 else 1 if latitude > 66 else 0), <int>AXIS_BITS))


cdef int cover_area(const Area* area, ScoreRange* ranges) noexcept nogil:
    cdef Point southwest, northeast
    cdef Cells middle, low, high
    cdef int64_t column, row
    cdef int i, known, count = 0, bits = _finest_grid(area)
    _find_corners(area, &southwest, &northeast)
    while True:
        middle, low, high = _cells_of(area.center, bits), _cells_of(southwest, bits), _cells_of(northeast, bits)
        if bits == 1 or max(
            middle.column - low.column, high.column - middle.column, middle.row - low.row, high.row - middle.row
        ) <= 1:
            break
        bits -= 1
    cdef int64_t mask = (1 << bits) - 1
    cdef int shift = 2 * (AXIS_BITS - bits)
    for i in range(AREA_RANGES_MAX):
        column, row = middle.column + STEPS_EAST[i], middle.row + STEPS_NORTH[i]
        if bits == 1 or (low.column <= column <= high.column and low.row <= row <= high.row):
            ranges[count].first = _interleave(column & mask, row & mask) << shift
            ranges[count].last = ranges[count].first + (1ULL << shift) - 1
            known = 0
            while ranges[known].first != ranges[count].first:
                known += 1
            count += known == count
    return count


cdef Area box_around(const Polygon* polygon) noexcept nogil:
    cdef Point low = polygon.vertices[0], high = low, vertex
    cdef size_t i
    for i in range(1, polygon.count):
        vertex = polygon.vertices[i]
        low = Point(min(low.longitude, vertex.longitude), min(low.latitude, vertex.latitude))
        high = Point(max(high.longitude, vertex.longitude), max(high.latitude, vertex.latitude))
    # The width at the equator suffices at every latitude. A meter is added for rounding.
    return Area(
        Point((low.longitude + high.longitude) / 2, (low.latitude + high.latitude) / 2),
        _meridian_distance(low.longitude, high.longitude) / 2 + 1,
        _meridian_distance(low.latitude, high.latitude) / 2 + 1,
        False,
    )


cdef Point polygon_center(const Polygon* polygon) noexcept nogil:
    cdef double x = 0, y = 0, z = 0, longitude, latitude
    cdef size_t i
    for i in range(polygon.count):
        longitude, latitude = _radians(polygon.vertices[i].longitude), _radians(polygon.vertices[i].latitude)
        x += cos(latitude) * cos(longitude)
        y += cos(latitude) * sin(longitude)
        z += sin(latitude)
    return Point(_degrees(atan2(y, x)), _degrees(atan2(z, hypot(x, y))))


cdef bint polygon_contains(const Polygon* polygon, Point point) noexcept nogil:
    """By the number of edges that lie east of the point."""
    cdef Point end, start = polygon.vertices[polygon.count - 1]
    cdef double share
    cdef bint inside = False
    cdef size_t i
    for i in range(polygon.count):
        end = polygon.vertices[i]
        if (start.latitude > point.latitude) != (end.latitude > point.latitude):
            share = (point.latitude - start.latitude) / (end.latitude - start.latitude)
            inside ^= point.longitude < start.longitude + share * (end.longitude - start.longitude)
        start = end
    return inside


def score_ranges(double longitude, double latitude, double half_width, double half_height, bint circle):
    """The (first, last) scores that a search of an area reads, for tests."""
    cdef Area area = Area(Point(longitude, latitude), half_width, half_height, circle)
    cdef ScoreRange ranges[AREA_RANGES_MAX]
    return [(ranges[i].first, ranges[i].last) for i in range(cover_area(&area, ranges))]
