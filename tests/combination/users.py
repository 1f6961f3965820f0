"""Limits a user to one database, and tries the ways into another at every node."""

from tests.combination.cluster import FIRST_REGION
from tests.combination.connection import Connection, Rejected
from tests.combination.findings import until

OWN, OTHER = 13, 14
USER, PASSWORD, KEY = "limited", "password of limited", "{limited}"
RULES = ("reset", "on", f">{PASSWORD}", "~*", "&*", "+@all", f"db={OWN}")
ESCAPES = (
    [("SELECT", OTHER)],
    [("MOVE", KEY, OTHER)],
    [("COPY", KEY, KEY, "DB", OTHER)],
    [("SWAPDB", OWN, OTHER)],
    [("MULTI",), ("SELECT", OTHER), ("SET", KEY, "escaped"), ("EXEC",)],
    [("EVAL", f"redis.call('SELECT', {OTHER}); redis.call('SET', KEYS[1], 'escaped')", 1, KEY)],
    [("EVAL", f"redis.call('MOVE', KEYS[1], {OTHER})", 1, KEY)],
)


def _outcome(node, commands, database=OWN):
    """The user's last reply, or the first error, as text."""
    with Connection(node, database) as connection:
        connection.call("AUTH", USER, PASSWORD)
        try:
            return repr(connection.pipeline(commands)[-1])
        except Rejected as error:
            return str(error)


def limit_user(run, rng, fault):
    cluster = run.cluster
    if homed := len(cluster.regions) > 1 and run.plan.transport != "kafka":
        # Its scripts then run in another region, under the same rules.
        cluster.move_home(KEY, rng.choice(cluster.regions))
    with fault:
        cluster.command(rng.choice(cluster.regions), 0, "ACL", "SETUSER", USER, *RULES)
    run.load.pause()
    cluster.wait_ready()
    for node in cluster.nodes:
        until(lambda node=node: "OK" in _outcome(node, [("SET", KEY, "own")]), f"the user writes at {node.name}")
    # Only now: a node that has yet to learn of the user denies all commands of its scripts.
    for node in cluster.nodes:
        for attempt in (*((node, each) for each in ESCAPES), (node, [("GET", KEY)], OTHER)):
            said = until(lambda attempt=attempt: _outcome(*attempt), "the user gets a reply")
            if "to access database" not in said:
                run.report("a user stays in its databases", node.name, f"{attempt[1]}: {said}")
    for region in cluster.regions:
        if cluster.command(region, OTHER, "EXISTS", KEY):
            run.report("a user stays in its databases", region, f"database {OTHER} has its key")
    cluster.command(FIRST_REGION, 0, "ACL", "DELUSER", USER)
    cluster.command(FIRST_REGION, OWN, "DEL", KEY)
    if homed:
        cluster.must("home", "clear", KEY, at=FIRST_REGION)
