"""Rows of the command table: Bloom filter commands. `since` is the version of RedisBloom."""

from typing import Final

from everwrite.server.commands.handlers.merges import Merge, Outcome
from everwrite.server.commands.handlers.rows import Native, Row, key

_RUN: Final = Native("bloom_commands")
_READ: Final = (key(1, "RO access"),)
_INSERT: Final = (key(1, "RW access insert"),)
_ADDS: Final = Merge(
    Outcome.COMMUTES,
    "The items of all regions unite, but two regions can both be told that an item is new. To prevent that, "
    "give the key a home.",
)
_LIMITS: Final = "The error rate must be at least 1e-12, and the capacity at most 100 billion."
_OTHER_FORMAT: Final = "Not supported: Bloom filters have another format than in Redis; COPY and backups keep them"

GROUP = "bf"
MODULE = "bf", 20802
ROWS: tuple[Row, ...] = (
    Row("bf.reserve", -4, "write denyoom fast", "@bloom", "1.0.0", "Create an empty Bloom filter",
        syntax="key error-rate capacity [EXPANSION expansion] [NONSCALING]", keys=(key(1, "RW insert"),), run=_RUN,
        merge=Merge(Outcome.RACE, "Both succeed. The filter gets the lower error rate and the larger capacity."),
        event="", differs=_LIMITS),
    Row("bf.add", 3, "write denyoom fast", "@bloom", "1.0.0", "Add an item to a Bloom filter", syntax="key item",
        keys=_INSERT, run=_RUN, merge=_ADDS, event=""),
    Row("bf.madd", -3, "write denyoom atomic", "@bloom", "1.0.0", "Add items to a Bloom filter", syntax="key item...",
        keys=_INSERT, run=_RUN, merge=_ADDS, event=""),
    Row("bf.insert", -4, "write denyoom atomic", "@bloom", "1.0.0", "Add items, with the parameters for a new filter",
        syntax="key [CAPACITY capacity] [ERROR error-rate] [EXPANSION expansion] [NOCREATE] [NONSCALING] ITEMS item...",
        keys=_INSERT, run=_RUN, merge=_ADDS, event="", differs=_LIMITS),
    Row("bf.exists", 3, "readonly fast", "@bloom", "1.0.0", "Tell whether an item may have been added",
        syntax="key item", keys=_READ, run=_RUN, event="", differs="Its false positives are other items."),
    Row("bf.mexists", -3, "readonly", "@bloom", "1.0.0", "Tell whether items may have been added",
        syntax="key item...", keys=_READ, run=_RUN, event=""),
    Row("bf.card", 2, "readonly", "@bloom", "2.4.4", "Count the items of a Bloom filter", syntax="key", keys=_READ,
        run=_RUN, event=""),
    Row("bf.info", -2, "readonly", "@bloom", "1.0.0", "Get the parameters and the size of a Bloom filter",
        syntax="key [CAPACITY|SIZE|FILTERS|ITEMS|EXPANSION]", keys=_READ, run=_RUN, event="",
        differs="The size is that of the stored items, and does not depend on the capacity."),
    Row("bf.scandump", 3, "admin", "@bloom", "1.0.0", _OTHER_FORMAT),
    Row("bf.loadchunk", 4, "admin", "@bloom", "1.0.0", _OTHER_FORMAT),
)  # fmt: skip
