"""Rows of the command table: geo commands."""

from typing import Final

from everwrite.server.commands import geo_commands as geo
from everwrite.server.commands import merges
from everwrite.server.commands.rows import Row, key, key_after
from everwrite.server.commands.table.sorted_sets import READS

ONE_TARGET: Final = "Repeating STORE or STOREDIST with another key is a syntax error."

ROWS: tuple[Row, ...] = (
    Row("geoadd", -5, "write denyoom", "@geo", "3.2.0", "Add members with their positions",
        keys=(key(1, "RW update"),), run=geo.geoadd,
        merge="An add wins over a concurrent remove; for one member the last position wins."),
    Row("geopos", -2, "readonly", "@geo", "3.2.0", "Get the positions of members", keys=READS, run=geo.geopos),
    Row("geohash", -2, "readonly", "@geo", "3.2.0", "Get the positions of members as geohashes", keys=READS,
        run=geo.geohash),
    Row("geodist", -4, "readonly", "@geo", "3.2.0", "Get the distance between two members", keys=READS,
        run=geo.geodist),
    Row("geosearch", -7, "readonly", "@geo", "6.2.0", "Find the members in a circle or a box", keys=READS,
        run=geo.geosearch),
    Row("geosearchstore", -8, "write denyoom", "@geo", "6.2.0", "Store the members in a circle or a box in a key",
        keys=(key(1, "OW update"), key(2, "RO access")), run=geo.geosearchstore, merge=merges.REPLACES),
    Row("georadius", -6, "write denyoom", "@geo", "3.2.0", "Find or store the members around a position",
        keys=(*READS, key_after("STORE", 6, "OW update"), key_after("STOREDIST", 6, "OW update")), run=geo.georadius,
        merge=merges.REPLACES, differs=ONE_TARGET),
    Row("georadius_ro", -6, "readonly", "@geo", "3.2.10", "Find the members around a position", keys=READS,
        run=geo.georadius),
    Row("georadiusbymember", -5, "write denyoom", "@geo", "3.2.0", "Find or store the members around a member",
        keys=(*READS, key_after("STORE", 5, "OW update"), key_after("STOREDIST", 5, "OW update")),
        run=geo.georadiusbymember, merge=merges.REPLACES, differs=ONE_TARGET),
    Row("georadiusbymember_ro", -5, "readonly", "@geo", "3.2.10", "Find the members around a member", keys=READS,
        run=geo.georadiusbymember),
)  # fmt: skip
