"""Rows of the command table: sorted set commands."""

from typing import Final

from everwrite.server.commands.handlers import merges
from everwrite.server.commands.handlers.rows import Native, Row, key, key_count
from everwrite.server.commands.types.sets.rows import SAMPLED, SCANNED

NATIVE: Final = Native("sorted_set_commands")
ALGEBRA: Final = Native("sorted_set_algebra")
READS: Final = (key(1, "RO access"),)
REMOVES: Final = (key(1, "RW delete"),)
POPS: Final = (key(1, "RW access delete"),)
COMBINES: Final = (key_count(1, "RO access"),)
STORES: Final = (key(1, "OW update"), key_count(2, "RO access"))

ONE_CHANGE: Final = "Fails without effect if its change exceeds 144 MiB, which is about 3 million short members."

ROWS: tuple[Row, ...] = (
    Row("zadd", -4, "write denyoom fast", "@sortedset", "1.2.0", "Add members to a sorted set, or change their scores",
        keys=(key(1, "RW update"),), run=NATIVE,
        merge=merges.ZADD,
        differs="A score of -0 is stored as 0."),
    Row("zincrby", 4, "write denyoom fast", "@sortedset", "1.2.0", "Add to the score of a member",
        keys=(key(1, "RW access update"),), run=NATIVE, merge=merges.INCREMENTS_ADD,
        differs="Increments are summed apart from the assigned score: a result much smaller than that score "
        "has the score's precision.", event="zincr"),
    Row("zrem", -3, "write fast quiet_at_zero", "@sortedset", "1.2.0", "Remove members from a sorted set", keys=REMOVES,
        run=NATIVE, merge=merges.REMOVES_SEEN),
    Row("zremrangebyrank", 4, "write", "@sortedset", "2.0.0", "Remove the members in a range of ranks", keys=REMOVES,
        run=NATIVE, merge=merges.REMOVES_RANGE, differs=ONE_CHANGE),
    Row("zremrangebyscore", 4, "write", "@sortedset", "1.2.0", "Remove the members in a range of scores", keys=REMOVES,
        run=NATIVE, merge=merges.REMOVES_SEEN, differs=ONE_CHANGE),
    Row("zremrangebylex", 4, "write", "@sortedset", "2.8.9", "Remove the members in a range of names", keys=REMOVES,
        run=NATIVE, merge=merges.REMOVES_SEEN, differs=ONE_CHANGE),
    Row("zpopmin", -2, "write fast", "@sortedset", "5.0.0", "Remove and return the members with the lowest scores",
        keys=POPS, run=NATIVE, merge=merges.POPS),
    Row("zpopmax", -2, "write fast", "@sortedset", "5.0.0", "Remove and return the members with the highest scores",
        keys=POPS, run=NATIVE, merge=merges.POPS),
    Row("zmpop", -4, "write", "@sortedset", "7.0.0", "Pop members from the first sorted set that is not empty",
        keys=(key_count(1, "RW access delete"),), run=NATIVE, merge=merges.POPS),
    Row("zcard", 2, "readonly fast", "@sortedset", "1.2.0", "Count the members of a sorted set", keys=(key(1, "RO"),),
        run=NATIVE),
    Row("zcount", 4, "readonly fast", "@sortedset", "2.0.0", "Count the members in a range of scores", keys=READS,
        run=NATIVE),
    Row("zlexcount", 4, "readonly fast", "@sortedset", "2.8.9", "Count the members in a range of names", keys=READS,
        run=NATIVE),
    Row("zscore", 3, "readonly fast", "@sortedset", "1.2.0", "Get the score of a member", keys=READS, run=NATIVE),
    Row("zmscore", -3, "readonly fast", "@sortedset", "6.2.0", "Get the scores of several members", keys=READS,
        run=NATIVE),
    Row("zrank", -3, "readonly fast", "@sortedset", "2.0.0", "Get the rank of a member, from the lowest score",
        keys=READS, run=NATIVE),
    Row("zrevrank", -3, "readonly fast", "@sortedset", "2.0.0", "Get the rank of a member, from the highest score",
        keys=READS, run=NATIVE),
    Row("zrange", -4, "readonly", "@sortedset", "1.2.0", "Get the members in a range of ranks, scores or names",
        keys=READS, run=NATIVE),
    Row("zrevrange", -4, "readonly", "@sortedset", "1.2.0", "Get the members in a range of ranks, in reverse",
        keys=READS, run=NATIVE),
    Row("zrangebyscore", -4, "readonly", "@sortedset", "1.0.5", "Get the members in a range of scores", keys=READS,
        run=NATIVE),
    Row("zrevrangebyscore", -4, "readonly", "@sortedset", "2.2.0", "Get the members in a range of scores, in reverse",
        keys=READS, run=NATIVE),
    Row("zrangebylex", -4, "readonly", "@sortedset", "2.8.9", "Get the members in a range of names", keys=READS,
        run=NATIVE),
    Row("zrevrangebylex", -4, "readonly", "@sortedset", "2.8.9", "Get the members in a range of names, in reverse",
        keys=READS, run=NATIVE),
    Row("zrandmember", -2, "readonly", "@sortedset", "6.2.0", "Get random members of a sorted set", keys=READS,
        run=NATIVE, differs=SAMPLED),
    Row("zscan", -3, "readonly", "@sortedset", "2.8.0", "Iterate over the members and scores of a sorted set",
        keys=READS, run=NATIVE, differs=SCANNED),
    Row("zrangestore", -5, "write denyoom atomic", "@sortedset", "6.2.0", "Store a range of a sorted set in a key",
        keys=(key(1, "OW update"), key(2, "RO access")), run=NATIVE, merge=merges.REPLACES, differs=ONE_CHANGE),
    Row("zunion", -3, "readonly", "@sortedset", "6.2.0", "Get the union of sorted sets", keys=COMBINES,
        run=ALGEBRA),
    Row("zinter", -3, "readonly", "@sortedset", "6.2.0", "Get the intersection of sorted sets", keys=COMBINES,
        run=ALGEBRA),
    Row("zintercard", -3, "readonly", "@sortedset", "7.0.0", "Count the members that sorted sets have in common",
        keys=COMBINES, run=ALGEBRA),
    Row("zdiff", -3, "readonly", "@sortedset", "6.2.0", "Get the members that only the first sorted set has",
        keys=COMBINES, run=ALGEBRA),
    Row("zunionstore", -4, "write denyoom atomic", "@sortedset", "2.0.0",
        "Store the union of sorted sets in a key",
        keys=STORES, run=ALGEBRA, merge=merges.REPLACES, differs=ONE_CHANGE),
    Row("zinterstore", -4, "write denyoom atomic", "@sortedset", "2.0.0",
        "Store the intersection of sorted sets in a key",
        keys=STORES, run=ALGEBRA, merge=merges.REPLACES, differs=ONE_CHANGE),
    Row("zdiffstore", -4, "write denyoom atomic", "@sortedset", "6.2.0",
        "Store the difference of sorted sets in a key",
        keys=STORES, run=ALGEBRA, merge=merges.REPLACES, differs=ONE_CHANGE),
)  # fmt: skip
