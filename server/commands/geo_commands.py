"""The geo commands, on sorted sets whose scores are geohashes."""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from itertools import islice
from typing import TYPE_CHECKING, Final, NamedTuple

from everwrite.bindings import access, ordered_access
from everwrite.server.commands.geohash import Area, Point, distance, point_of, score_of, standard_geohash
from everwrite.server.commands.sorted_set_algebra import members_between, store_members
from everwrite.server.redis.arguments import SYNTAX, CommandError, double, integer, shown, word
from everwrite.server.redis.resp import NULL_ARRAY, Raw

if TYPE_CHECKING:
    from everwrite.server.commands.store_calls import StoreCall

__all__ = ["geoadd", "geodist", "geohash", "geopos", "georadius", "georadiusbymember", "geosearch", "geosearchstore"]

METERS_PER_UNIT: Final[Mapping[str, float]] = {"m": 1.0, "km": 1000.0, "ft": 0.3048, "mi": 1609.34}
DETAILS: Final = frozenset({"withdist", "withhash", "withcoord"})


def _point(longitude: bytes, latitude: bytes) -> Point:
    point = Point(double(longitude), double(latitude))
    if not point.indexable:
        raise CommandError(f"ERR invalid longitude,latitude pair {point.longitude:f},{point.latitude:f}")
    return point


def _unit(name: bytes) -> float:
    if word(name) not in METERS_PER_UNIT:
        raise CommandError("ERR unsupported unit provided. please use M, KM, FT, MI")
    return METERS_PER_UNIT[word(name)]


def _position(call: StoreCall, key: bytes, member: bytes) -> Point | None:
    score = ordered_access.sorted_set_score(call.store, call.stored(key), member)
    return None if score is None else point_of(score)


def _positions(call: StoreCall) -> list[Point | None]:
    """Of the members that follow the key."""
    access.cardinality(call.store, call.stored(call.args[1]), "sorted set")  # checks the type, also without members
    return [_position(call, call.args[1], member) for member in call.args[2:]]


def _distance_reply(length: float) -> bytes:
    return b"%d.%04d" % divmod(round(length * 10_000), 10_000)


def _point_reply(call: StoreCall, point: Point) -> list[bytes]:
    texts = [(b"%.17f" % degrees).rstrip(b"0").rstrip(b".") for degrees in point]
    return [Raw(b",%s\r\n" % text) for text in texts] if call.protocol == 3 else texts


def geoadd(call: StoreCall) -> object:
    """GEOADD."""
    at = 2
    while at < len(call.args) and word(call.args[at]) in ("nx", "xx", "ch"):
        at += 1
    options, triples = call.args[2:at], call.args[at:]
    if not triples or len(triples) % 3 or {"nx", "xx"} <= set(map(word, options)):
        raise CommandError(SYNTAX)
    pairs: list[bytes | int] = []
    for longitude, latitude, member in zip(triples[::3], triples[1::3], triples[2::3], strict=True):
        pairs += score_of(_point(longitude, latitude)), member
    return call.run("zadd", call.args[1], *options, *pairs)


def geopos(call: StoreCall) -> object:
    """GEOPOS."""
    return [NULL_ARRAY if point is None else _point_reply(call, point) for point in _positions(call)]


def geohash(call: StoreCall) -> object:
    """GEOHASH."""
    return [None if point is None else standard_geohash(point) for point in _positions(call)]


def geodist(call: StoreCall) -> object:
    """GEODIST."""
    if len(call.args) > 5:
        raise CommandError(SYNTAX)
    unit = _unit(call.args[4]) if len(call.args) == 5 else 1.0
    start, end = (_position(call, call.args[1], member) for member in call.args[2:4])
    return None if start is None or end is None else _distance_reply(distance(start, end) / unit)


class _Match(NamedTuple):
    member: bytes
    score: float
    meters: float


class _Search:
    """One search of a key: the commands' parsers fill it in, and `run` answers it."""

    def __init__(self, call: StoreCall, key: bytes) -> None:
        self._call = call
        self._key = key
        self.exists = access.cardinality(call.store, call.stored(key), "sorted set") > 0
        self.center = Point(0.0, 0.0)
        self.extent = (0.0, 0.0, True)  # the fields of an Area behind its center
        self.unit = 1.0
        self.flags: set[str] = set()
        self.order = ""
        self.count = 0
        self.target: bytes | None = None
        self.stores_distances = False

    def from_member(self, member: bytes) -> None:
        if not self.exists:
            return
        if (position := _position(self._call, self._key, member)) is None:
            raise CommandError("ERR could not decode requested zset member")
        self.center = position

    def by_radius(self, radius: bytes, unit: bytes) -> None:
        length = double(radius, "ERR need numeric radius")
        if length < 0:
            raise CommandError("ERR radius cannot be negative")
        self.unit = _unit(unit)
        self.extent = (length * self.unit, length * self.unit, True)

    def by_box(self, width: bytes, height: bytes, unit: bytes) -> None:
        across, along = double(width, "ERR need numeric width"), double(height, "ERR need numeric height")
        if across < 0 or along < 0:
            raise CommandError("ERR height or width cannot be negative")
        self.unit = _unit(unit)
        self.extent = (across * self.unit / 2, along * self.unit / 2, False)

    def take_option(self, option: str, values: Sequence[bytes]) -> int:
        """Parse an option that all searches have. Returns how many of the `values` behind it belong to it."""
        if option in DETAILS or option == "any":
            self.flags.add(option)
        elif option in ("asc", "desc"):
            self.order = option
        elif option == "count" and values:
            self.count = integer(values[0])
            if self.count <= 0:
                raise CommandError("ERR COUNT must be > 0")
            return 1
        else:
            raise CommandError(SYNTAX)
        return 0

    def check_store(self, what: str) -> None:
        if self.target is not None and self.flags & DETAILS:
            raise CommandError(f"ERR {what} is not compatible with WITHDIST, WITHHASH and WITHCOORD options")

    def run(self) -> object:
        if "any" in self.flags and not self.count:
            raise CommandError("ERR the ANY argument requires COUNT argument")
        # The nearest members can be anywhere in the area, so only ANY ends the search early.
        early = "any" in self.flags
        matches = list(islice(self._matches(), self.count if early else None))
        if self.order or (self.count and not early):
            matches.sort(key=lambda match: match.meters, reverse=self.order == "desc")
        del matches[self.count or len(matches) :]
        if self.target is None:
            return [self._details(match) if self.flags & DETAILS else match.member for match in matches]
        scores = {member: meters / self.unit if self.stores_distances else score for member, score, meters in matches}
        return store_members(self._call, self.target, scores)

    def _matches(self) -> Iterator[_Match]:
        area, key = Area(self.center, *self.extent), self._call.stored(self._key)
        for first, last in area.score_ranges():
            for member, score in members_between(self._call.store, key, first, last):
                if (meters := area.distance_to(point_of(score))) is not None:
                    yield _Match(member, score, meters)

    def _details(self, match: _Match) -> list[object]:
        details: list[object] = [match.member]
        if "withdist" in self.flags:
            details.append(_distance_reply(match.meters / self.unit))
        if "withhash" in self.flags:
            details.append(int(match.score))
        if "withcoord" in self.flags:
            details.append(_point_reply(self._call, point_of(match.score)))
        return details


def _run_radius(call: StoreCall, search: _Search, at: int) -> object:
    """Parse the options of the GEORADIUS commands from position `at`, and search."""
    args, targets = call.args, dict[str, bytes]()
    while at < len(args):
        option, values = word(args[at]), args[at + 1 : at + 2]
        if option in ("store", "storedist") and values and not word(args[0]).endswith("_ro"):
            # The command is routed by the first key behind each keyword.
            if targets.setdefault(option, values[0]) != values[0]:
                raise CommandError(SYNTAX)
            search.target, search.stores_distances = values[0], option == "storedist"
            at += 2
        else:
            at += 1 + search.take_option(option, values)
    search.check_store("STORE option in GEORADIUS")
    return search.run()


def georadius(call: StoreCall) -> object:
    """GEORADIUS and GEORADIUS_RO."""
    search = _Search(call, call.args[1])
    search.center = _point(*call.args[2:4])
    search.by_radius(*call.args[4:6])
    return _run_radius(call, search, 6)


def georadiusbymember(call: StoreCall) -> object:
    """GEORADIUSBYMEMBER and GEORADIUSBYMEMBER_RO."""
    search = _Search(call, call.args[1])
    if search.exists:
        search.from_member(call.args[2])
        search.by_radius(*call.args[3:5])
    return _run_radius(call, search, 5)


def _run_search(call: StoreCall, search: _Search, at: int) -> object:
    """Parse the options of GEOSEARCH and GEOSEARCHSTORE from position `at`, and search."""
    args = call.args
    origin = shape = None
    while at < len(args):
        option, values = word(args[at]), args[at + 1 : at + 4]
        at += 1
        if option == "frommember" and values and origin in (None, option):
            search.from_member(values[0])
            origin, at = option, at + 1
        elif option == "fromlonlat" and len(values) >= 2 and origin in (None, option):
            search.center = _point(*values[:2])
            origin, at = option, at + 2
        elif option == "byradius" and len(values) >= 2 and shape in (None, option):
            search.by_radius(*values[:2])
            shape, at = option, at + 2
        elif option == "bybox" and len(values) == 3 and shape in (None, option):
            search.by_box(*values)
            shape, at = option, at + 3
        elif option == "storedist" and search.target is not None:
            search.stores_distances = True
        else:
            at += search.take_option(option, values)
    search.check_store("GEOSEARCHSTORE")
    if origin is None:
        raise CommandError(f"ERR exactly one of FROMMEMBER or FROMLONLAT can be specified for {shown(args[0])}")
    if shape is None:
        raise CommandError(f"ERR exactly one of BYRADIUS and BYBOX can be specified for {shown(args[0])}")
    return search.run()


def geosearch(call: StoreCall) -> object:
    """GEOSEARCH."""
    return _run_search(call, _Search(call, call.args[1]), 2)


def geosearchstore(call: StoreCall) -> object:
    """GEOSEARCHSTORE."""
    search = _Search(call, call.args[2])
    search.target = call.args[1]
    return _run_search(call, search, 3)
