"""Rows of the command table: geo commands."""

from typing import Final

from everwrite.server.commands.handlers import merges
from everwrite.server.commands.handlers.rows import Native, Row, key, key_after
from everwrite.server.commands.types.sorted_sets.rows import READS

GEO: Final = Native("geo_commands")
ONE_TARGET: Final = "Repeating STORE or STOREDIST with another key is a syntax error."
_NEAREST: Final = "[ASC|DESC] [COUNT count [ANY]]"
_SHAPE: Final = (
    "[FROMMEMBER member|FROMLONLAT longitude latitude] (BYRADIUS radius (M|KM|FT|MI)|BYBOX width height (M|KM|FT|MI)"
    f"|BYPOLYGON numvertices (longitude latitude)...) {_NEAREST}"
)
_DETAILS: Final = "[WITHCOORD] [WITHDIST] [WITHHASH]"
_AROUND: Final = f"radius (M|KM|FT|MI) {_DETAILS} {_NEAREST}"

GROUP = "geo"
ROWS: tuple[Row, ...] = (
    Row("geoadd", -5, "write denyoom", "@geo", "3.2.0", "Add members with their positions",
        syntax="key [NX|XX] [CH] (longitude latitude member)...", keys=(key(1, "RW update"),), run=GEO,
        merge=merges.SCORES, event="zadd"),
    Row("geopos", -2, "readonly", "@geo", "3.2.0", "Get the positions of members", syntax="key [member...]", keys=READS,
        run=GEO),
    Row("geohash", -2, "readonly", "@geo", "3.2.0", "Get the positions of members as geohashes",
        syntax="key [member...]", keys=READS, run=GEO),
    Row("geodist", -4, "readonly", "@geo", "3.2.0", "Get the distance between two members",
        syntax="key member other-member [M|KM|FT|MI]", keys=READS, run=GEO),
    Row("geosearch", -7, "readonly", "@geo", "6.2.0", "Find the members in a circle, box or polygon",
        syntax=f"key {_SHAPE} {_DETAILS}", keys=READS, run=GEO),
    Row("geosearchstore", -8, "write denyoom atomic", "@geo", "6.2.0",
        "Store the members in a circle, box or polygon in a key", syntax=f"destination source {_SHAPE} [STOREDIST]",
        keys=(key(1, "OW update"), key(2, "RO access")), run=GEO, merge=merges.REPLACES),
    Row("georadius", -6, "write denyoom atomic", "@geo", "3.2.0", "Find or store the members around a position",
        syntax=f"key longitude latitude {_AROUND} [STORE destination|STOREDIST destination]",
        keys=(*READS, key_after("STORE", 6, "OW update"), key_after("STOREDIST", 6, "OW update")), run=GEO,
        merge=merges.REPLACES, event="georadiusstore", differs=ONE_TARGET),
    Row("georadius_ro", -6, "readonly", "@geo", "3.2.10", "Find the members around a position",
        syntax=f"key longitude latitude {_AROUND}", keys=READS, run=GEO),
    Row("georadiusbymember", -5, "write denyoom atomic", "@geo", "3.2.0", "Find or store the members around a member",
        syntax=f"key member {_AROUND} [STORE destination|STOREDIST destination]",
        keys=(*READS, key_after("STORE", 5, "OW update"), key_after("STOREDIST", 5, "OW update")), run=GEO,
        merge=merges.REPLACES, event="georadiusstore", differs=ONE_TARGET),
    Row("georadiusbymember_ro", -5, "readonly", "@geo", "3.2.10", "Find the members around a member",
        syntax=f"key member {_AROUND}", keys=READS, run=GEO),
)  # fmt: skip
