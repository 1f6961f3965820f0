"""The geo commands, compared with Redis and with a search that tests every member."""

from __future__ import annotations

import math
from random import Random

import pytest

from everwrite.server.commands.types.sorted_sets.geo_rows import ROWS
from everwrite.server.commands.types.sorted_sets.geohash import score_ranges
from tests.reference.geometry import LATITUDE_MAX, Area, Point, point_of, score_of
from tests.support.differential import Both, random_commands

CITIES = "geoadd g 13.405 52.52 berlin 2.3522 48.8566 paris 9.9937 53.5511 hamburg -74.006 40.7128 nyc 0 0 origin"


def test_arity(both: Both) -> None:
    both.compare_arity(" ".join(row.name for row in ROWS))


def test_positions(both: Both) -> None:
    both.run(CITIES)
    both.run("""
        geoadd g nx 1 1 berlin 1 1 new / geoadd g xx ch 2 2 new 3 3 other / geoadd g 4 4 twice 5 5 twice
        geoadd g 180 85.05112878 corner -180 -85.05112878 opposite / zrange g 0 -1 withscores
        geopos g berlin none nyc origin corner opposite / geohash g berlin none nyc origin corner opposite
        geopos g / geohash g / geopos none a / geohash none a / geodist g berlin paris / geodist g berlin nyc KM
        geodist g berlin hamburg mi / geodist g berlin berlin ft / geodist g berlin none / geodist none a b
        geodist g a b yards / geodist g a b m m / geoadd g 181 0 a / geoadd g 0 86 a / geoadd g inf 0 a
        geoadd g 1 1 fine x 0 a / geoadd g 1 1 a 2 / geoadd g nx xx 1 1 a / geoadd g nx ch nx / geoadd g gt 1 1 a
        zadd g 1.5 plain / geopos g plain / zcard g / set s text / geoadd s 1 1 a / geopos s / geohash s a
        geodist s a b / georadius s x 1 1 m / georadiusbymember s a 1 m / geosearch s frommember a byradius 1 m
    """)


def test_search_options(both: Both) -> None:
    both.run(CITIES)
    script = """
        georadius K 10 50 900 km / georadius_ro K 10 50 900 km withcoord withhash withdist desc
        georadiusbymember K berlin 300 km asc / georadiusbymember_ro K berlin 0 m withdist / georadiusbymember K no 1 m
        georadius K 10 50 inf m count 2 / georadius K 10 50 900 km count 1 any / georadius K 10 50 900 km count 2 desc
        georadius K 10 50 900 km store t / zrange t 0 -1 withscores / georadius K 10 50 1 m store t / exists t
        georadiusbymember K paris 900 km count 2 storedist t / zrange t 0 -1 withscores
        geosearch K frommember berlin bybox 600 300 km withdist asc / geosearch K fromlonlat 0 0 bybox 1e9 1e9 mi asc
        geosearchstore t K fromlonlat 10 50 byradius 500 mi storedist / zrange t 0 -1 withscores
        set t text ex 100 / geosearchstore t K frommember nyc byradius 1 ft / ttl t / zrange t 0 -1 withscores
        georadius K 200 0 1 m / georadius K 0 0 x m / georadius K 0 0 -1 m / georadius K 0 0 1 x / georadius K 0 0 1 m x
        georadius K 0 0 1 m count 0 / georadius K 0 0 1 m count x / georadius K 0 0 1 m count / georadius K 0 0 1 m any
        georadius K 0 0 1 m store / georadius K 0 0 1 m store t withdist / georadius_ro K 0 0 1 m store t
        georadiusbymember K berlin x y / geosearch K byradius 1 m asc withdist / GeoSearch K fromlonlat 0 0 asc desc
        geosearch K fromlonlat 0 0 frommember nyc byradius 1 m / geosearch K frommember nyc byradius 1 m bybox 1 1 m
        geosearch K frommember nyc bybox x 1 m / geosearch K frommember nyc bybox 1 x m
        geosearch K frommember nyc bybox 1 -1 m / geosearch K frommember nyc bybox 1 1
        geosearch K frommember no asc a b
        geosearch K frommember nyc byradius 1 m storedist / geosearchstore t K frommember nyc byradius 1 m withhash
    """
    for key in ("g", "none"):
        both.run(script.replace("K", key))
    ours, theirs = both.ask("georadius", "g", 0, 0, 1, "km", "store", "t", "store", "u")
    assert (ours, theirs) == (b"ERR syntax error", 1)


def test_random_searches_have_the_same_order(both: Both) -> None:
    draw = Random(both.protocol)
    points = [(draw.gauss(13, spread), draw.gauss(45, spread)) for spread in (0.002, 0.1, 5) for _ in range(40)]
    both.compare("geoadd", "g", *(str(word) for n, point in enumerate(points) for word in (*point, n)))
    pools = {
        "X": [f"{draw.gauss(13, 0.05):.5f}" for _ in range(20)],
        "Y": [f"{draw.gauss(45, 0.05):.5f}" for _ in range(20)],
        "M": range(len(points)),
        "SIZE": ["0.1", "0.4", 3, 10, 25, 200, 700],
        "UNIT": ["km", "mi", "m", "ft"],
    }
    templates = """
        georadius g X Y SIZE UNIT withdist / georadiusbymember g M SIZE km count 3 any / geodist g M M UNIT
        geosearch g fromlonlat X Y bybox SIZE SIZE km withcoord / geosearch g frommember M byradius SIZE km desc count 5
        geohash g M M / geosearchstore t g frommember M bybox SIZE SIZE mi storedist / zrange t 0 -1 withscores
    """
    both.run(random_commands(1, templates, pools, 120))


def test_score_ranges_cover_the_area_near_the_poles_and_the_antimeridian() -> None:
    draw = Random(2)
    inside = 0
    for _ in range(400):
        center = Point(
            draw.choice([-180, 179.99, draw.uniform(-180, 180)]), draw.choice([-85, 84, draw.uniform(-85, 85)])
        )
        width, height = 10 ** draw.uniform(0, 7.3), 10 ** draw.uniform(0, 7.3)
        area = draw.choice([Area(center, width, width, True), Area(center, width, height, False)])
        ranges = score_ranges(*center, area.half_width, area.half_height, area.circle)
        for _ in range(25):
            east = draw.uniform(-1, 1) * area.half_width / 111_000 / math.cos(math.radians(center.latitude))
            latitude = center.latitude + draw.uniform(-1, 1) * area.half_height / 111_000
            score = score_of(Point((center.longitude + east + 180) % 360 - 180, max(-85, min(85, latitude))))
            if area.distance_to(point_of(score)) is not None:
                inside += 1
                assert sum(first <= score <= last for first, last in ranges) == 1, (area, point_of(score))
    assert inside > 5000


def test_a_small_search_reads_a_small_part_of_the_scores() -> None:
    for center in (Point(13.4, 52.5), Point(180, 0), Point(0, LATITUDE_MAX)):
        ranges = score_ranges(*center, 1000, 1000, True)
        assert sum(last - first + 1 for first, last in ranges) < 2**52 / 1e6


def test_any_score_is_a_position(both: Both) -> None:
    for score in (-math.inf, -1, 0.5, 2.0**63, 1e300, math.inf):
        both.compare("zadd", "g", str(score), "member")
        longitude, latitude = map(float, both.ask("geopos", "g", "member")[0][0])
        assert (longitude, latitude) == pytest.approx(point_of(score), abs=1e-16)
        assert abs(longitude) <= 180
        assert abs(latitude) <= LATITUDE_MAX


@pytest.mark.parametrize("database", [0, 3])
def test_a_search_stores_only_in_a_key_that_routing_has_seen(both: Both, database: int) -> None:
    both.run(f"select {database} / {CITIES}")
    both.run("""
        georadius g 10 50 900 km store t store t / zrange t 0 -1 / georadius g 10 50 900 km store storedist asc
        zrange storedist 0 -1 withscores / georadiusbymember g paris 900 km store a storedist b / exists a / zcard b
    """)
    assert both.ask("georadius", "g", 10, 50, 900, "km", "storedist", "store", "store", "u")[0] == b"ERR syntax error"
    both.run("select 0")
