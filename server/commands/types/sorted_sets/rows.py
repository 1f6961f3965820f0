"""Rows of the command table: sorted set commands."""

from typing import Final

from everwrite.server.commands.handlers import merges
from everwrite.server.commands.handlers.events import Event, Executed, first_pop_events
from everwrite.server.commands.handlers.merges import Order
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
_WEIGHTS: Final = "numkeys key... [WEIGHTS weight...] [AGGREGATE (SUM|MIN|MAX|COUNT)]"


def _add_scored_events(command: Executed) -> list[Event]:
    # Only the form with INCR replies with a score.
    return [("z", "zadd" if command.reply.startswith(b":") else "zincr", command.keys[0])]


GROUP = "sorted-set"
ROWS: tuple[Row, ...] = (
    Row("zadd", -4, "write denyoom fast", "@sortedset", "1.2.0", "Add members to a sorted set, or change their scores",
        syntax="key [NX|XX] [GT|LT] [CH] [INCR] (score member)...", keys=(key(1, "RW update"),), run=NATIVE,
        merge=merges.SCORES.but("GT", merges.GREATEST).but("LT", merges.LEAST).but("INCR", merges.INCREMENTS_ADD),
        event=_add_scored_events,
        differs="A score of -0 is stored as 0."),
    Row("zincrby", 4, "write denyoom fast", "@sortedset", "1.2.0", "Add to the score of a member",
        syntax="key amount member", keys=(key(1, "RW access update"),), run=NATIVE, merge=merges.INCREMENTS_ADD,
        event="zincr",
        differs="Increments are summed apart from the assigned score: a result much smaller than that score "
        "has the score's precision."),
    Row("zrem", -3, "write fast quiet_at_zero", "@sortedset", "1.2.0", "Remove members from a sorted set",
        syntax="key member...", keys=REMOVES, run=NATIVE, merge=merges.REMOVES_SEEN.at(Order.CLAIM)),
    Row("zremrangebyrank", 4, "write", "@sortedset", "2.0.0", "Remove the members in a range of ranks",
        syntax="key start stop", keys=REMOVES, run=NATIVE, merge=merges.REMOVES_RANGE, differs=ONE_CHANGE),
    Row("zremrangebyscore", 4, "write", "@sortedset", "1.2.0", "Remove the members in a range of scores",
        syntax="key min max", keys=REMOVES, run=NATIVE, merge=merges.REMOVES_SEEN,
        differs=ONE_CHANGE),
    Row("zremrangebylex", 4, "write", "@sortedset", "2.8.9", "Remove the members in a range of names",
        syntax="key min max", keys=REMOVES, run=NATIVE, merge=merges.REMOVES_SEEN,
        differs=ONE_CHANGE),
    Row("zpopmin", -2, "write fast", "@sortedset", "5.0.0", "Remove and return the members with the lowest scores",
        syntax="key [count]", keys=POPS, run=NATIVE, merge=merges.POPS),
    Row("zpopmax", -2, "write fast", "@sortedset", "5.0.0", "Remove and return the members with the highest scores",
        syntax="key [count]", keys=POPS, run=NATIVE, merge=merges.POPS),
    Row("zmpop", -4, "write", "@sortedset", "7.0.0", "Pop members from the first sorted set that is not empty",
        syntax="numkeys key... (MIN|MAX) [COUNT count]", keys=(key_count(1, "RW access delete"),), run=NATIVE,
        merge=merges.POPS, event=first_pop_events),
    Row("zcard", 2, "readonly fast", "@sortedset", "1.2.0", "Count the members of a sorted set", syntax="key",
        keys=(key(1, "RO"),), run=NATIVE),
    Row("zcount", 4, "readonly fast", "@sortedset", "2.0.0", "Count the members in a range of scores",
        syntax="key min max", keys=READS, run=NATIVE),
    Row("zlexcount", 4, "readonly fast", "@sortedset", "2.8.9", "Count the members in a range of names",
        syntax="key min max", keys=READS, run=NATIVE),
    Row("zscore", 3, "readonly fast", "@sortedset", "1.2.0", "Get the score of a member", syntax="key member",
        keys=READS, run=NATIVE),
    Row("zmscore", -3, "readonly fast", "@sortedset", "6.2.0", "Get the scores of several members",
        syntax="key member...", keys=READS, run=NATIVE),
    Row("zrank", -3, "readonly fast", "@sortedset", "2.0.0", "Get the rank of a member, from the lowest score",
        syntax="key member [WITHSCORE]", keys=READS, run=NATIVE),
    Row("zrevrank", -3, "readonly fast", "@sortedset", "2.0.0", "Get the rank of a member, from the highest score",
        syntax="key member [WITHSCORE]", keys=READS, run=NATIVE),
    Row("zrange", -4, "readonly", "@sortedset", "1.2.0", "Get the members in a range of ranks, scores or names",
        syntax="key first last [BYSCORE|BYLEX] [REV] [LIMIT offset count] [WITHSCORES]", keys=READS, run=NATIVE),
    Row("zrevrange", -4, "readonly", "@sortedset", "1.2.0", "Get the members in a range of ranks, in reverse",
        syntax="key start stop [WITHSCORES]", keys=READS, run=NATIVE),
    Row("zrangebyscore", -4, "readonly", "@sortedset", "1.0.5", "Get the members in a range of scores",
        syntax="key min max [WITHSCORES] [LIMIT offset count]", keys=READS, run=NATIVE),
    Row("zrevrangebyscore", -4, "readonly", "@sortedset", "2.2.0", "Get the members in a range of scores, in reverse",
        syntax="key max min [WITHSCORES] [LIMIT offset count]", keys=READS, run=NATIVE),
    Row("zrangebylex", -4, "readonly", "@sortedset", "2.8.9", "Get the members in a range of names",
        syntax="key min max [LIMIT offset count]", keys=READS, run=NATIVE),
    Row("zrevrangebylex", -4, "readonly", "@sortedset", "2.8.9", "Get the members in a range of names, in reverse",
        syntax="key max min [LIMIT offset count]", keys=READS, run=NATIVE),
    Row("zrandmember", -2, "readonly", "@sortedset", "6.2.0", "Get random members of a sorted set",
        syntax="key [count [WITHSCORES]]", keys=READS, run=NATIVE, differs=SAMPLED),
    Row("zscan", -3, "readonly", "@sortedset", "2.8.0", "Iterate over the members and scores of a sorted set",
        syntax="key cursor [MATCH pattern] [COUNT count] [NOSCORES]", keys=READS, run=NATIVE, differs=SCANNED),
    Row("zrangestore", -5, "write denyoom atomic", "@sortedset", "6.2.0", "Store a range of a sorted set in a key",
        syntax="destination source first last [BYSCORE|BYLEX] [REV] [LIMIT offset count]",
        keys=(key(1, "OW update"), key(2, "RO access")), run=NATIVE, merge=merges.REPLACES,
        differs=ONE_CHANGE),
    Row("zunion", -3, "readonly", "@sortedset", "6.2.0", "Get the union of sorted sets",
        syntax=f"{_WEIGHTS} [WITHSCORES]", keys=COMBINES, run=ALGEBRA),
    Row("zinter", -3, "readonly", "@sortedset", "6.2.0", "Get the intersection of sorted sets",
        syntax=f"{_WEIGHTS} [WITHSCORES]", keys=COMBINES, run=ALGEBRA),
    Row("zintercard", -3, "readonly", "@sortedset", "7.0.0", "Count the members that sorted sets have in common",
        syntax="numkeys key... [LIMIT limit]", keys=COMBINES, run=ALGEBRA),
    Row("zdiff", -3, "readonly", "@sortedset", "6.2.0", "Get the members that only the first sorted set has",
        syntax="numkeys key... [WITHSCORES]", keys=COMBINES, run=ALGEBRA),
    Row("zunionstore", -4, "write denyoom atomic", "@sortedset", "2.0.0", "Store the union of sorted sets in a key",
        syntax=f"destination {_WEIGHTS}", keys=STORES, run=ALGEBRA, merge=merges.REPLACES,
        differs=ONE_CHANGE),
    Row("zinterstore", -4, "write denyoom atomic", "@sortedset", "2.0.0",
        "Store the intersection of sorted sets in a key", syntax=f"destination {_WEIGHTS}", keys=STORES, run=ALGEBRA,
        merge=merges.REPLACES, differs=ONE_CHANGE),
    Row("zdiffstore", -4, "write denyoom atomic", "@sortedset", "6.2.0", "Store the difference of sorted sets in a key",
        syntax="destination numkeys key...", keys=STORES, run=ALGEBRA, merge=merges.REPLACES,
        differs=ONE_CHANGE),
)  # fmt: skip
