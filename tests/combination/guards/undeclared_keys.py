"""Checks that a script's undeclared writes run where their keys belong, and that a read-only script cannot publish."""

from tests.combination.connection import Connection, Rejected
from tests.combination.findings import until
from tests.combination.partitions import DATABASE

OTHER_DATABASE = 12  # no lane has it
TAKE = f"redis.call('DEL', KEYS[1]) redis.call('SELECT', {OTHER_DATABASE}) return redis.call('LPOP', 'tickets')"


def regional_values(cluster, lane):
    """By region, the value of a regional key after a script of each region has written its region's name to it."""
    key = lane.key("undeclared")
    for region in cluster.regions:
        cluster.command(region, lane.database, "EVAL", "return redis.call('SET', unpack(ARGV))", 0, key, region)
    values = {region: cluster.command(region, lane.database, "GET", key) for region in cluster.regions}
    for region in cluster.regions:
        cluster.command(region, lane.database, "DEL", key)
    return values


def tickets_taken(cluster, region, home):
    """What a script in `region`, and then a pop in `home`, take from a queue that `home` orders."""

    def take(at, database, *words):
        with Connection(cluster.first_up(at), database) as connection:
            return connection.call(*words)

    cluster.must("home", "move", "--ordered", "all", region, at=region)
    cluster.must("home", "move", "--ordered", OTHER_DATABASE, home, at=region)
    cluster.command(home, OTHER_DATABASE, "RPUSH", "tickets", "one", "two")
    until(lambda: cluster.command(region, OTHER_DATABASE, "EXISTS", "tickets"), "the queue replicates")
    first = until(lambda: take(region, DATABASE, "EVAL", TAKE, 1, "taker"), "the script takes a ticket")
    second = until(lambda: take(home, OTHER_DATABASE, "LPOP", "tickets"), "the pop takes a ticket")
    cluster.command(home, OTHER_DATABASE, "DEL", "tickets")
    return [first, second]


def may_publish(node):
    with Connection(node, DATABASE) as connection:
        try:
            return [connection.call("EVAL_RO", "redis.call('PUBLISH', 'flood', 'x') return 1", 0) == 1]
        except Rejected:
            return [False]


def check(run, rng, fault):
    cluster = run.cluster
    region, home = rng.sample(cluster.regions, 2)
    for lane in {lane.scope: lane for lane in run.plan.lanes if lane.is_regional and not lane.is_cache}.values():
        if (values := regional_values(cluster, lane)) != {each: each.encode() for each in cluster.regions}:
            run.report("a script writes the regional keys of its region", str(lane), repr(values))
    if (taken := tickets_taken(cluster, region, home)) != [b"one", b"two"]:
        run.report("a script's undeclared writes are ordered", region, repr(taken))
    if until(lambda: may_publish(cluster.first_up(region)), "the script runs") != [False]:
        run.report("a read-only script cannot publish", region, "it has published")
    with fault:
        run.load.advance()
