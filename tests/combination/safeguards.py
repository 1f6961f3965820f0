"""Checks that a script's messages are bounded, a webhook's credentials are hidden, and WATCH sees undone changes."""

import socket

from tests.cluster.processes import HOST
from tests.combination.connection import Connection, Rejected
from tests.combination.findings import until
from tests.combination.partitions import DATABASE

FLOOD = """
    redis.call('SET', KEYS[1], 1)
    local text = string.rep('x', 1e6)
    for _ = 1, 200 do redis.call('PUBLISH', 'flood', text) end
"""
SECRET = "credential-of-the-hook"


def outcome_of_a_flood(cluster, node):
    """Whether a script that publishes 200 MB is refused, whether its write stays, and the first message after it."""

    def is_refused():
        with Connection(node, DATABASE) as connection:
            try:
                return [connection.call("EVAL", FLOOD, 1, "flooded")]
            except Rejected as error:
                return ["messages exceed" in str(error)]

    with Connection(node, DATABASE) as subscriber:
        subscriber.call("SUBSCRIBE", "flood")
        [refused] = until(is_refused, "the script runs")
        cluster.command(node.region, DATABASE, "PUBLISH", "flood", "end")
        return refused, cluster.command(node.region, DATABASE, "DEL", "flooded"), subscriber.receive()[2][:10]


def outputs_with_the_secret(cluster, node):
    """The names of the outputs that show the credentials of the webhook with which `node` is restarted."""

    def restart(options):
        cluster.stop([node])
        node.options = options
        cluster.start([node])
        cluster.wait_ready()

    with socket.socket() as hook:
        hook.bind((HOST, 0))  # it does not listen, so an alert fails and is logged
        usual, option = node.options, f"--alert-webhook=http://user:{SECRET}@{HOST}:{hook.getsockname()[1]}/{SECRET}"
        restart([*usual, option])
        with Connection(node) as connection:
            outputs = {"CONFIG GET and INFO": connection.pipeline([("CONFIG", "GET", "*"), ("INFO", "everything")])}
        outputs |= {path: cluster.get(node, path) for path in ("/v1/status", "/v1/config", "/v1/cluster")}
        outputs["config show"] = cluster.must("config", "show", option)
        restart(usual)
    outputs["log"] = cluster.logs()[node.name]
    return [name for name, output in outputs.items() if SECRET in str(output)]


def exec_after_an_undone_change(cluster, node):
    """The reply to EXEC in a session, after its watched key was created and deleted, and all nodes have compacted."""

    def attempt():
        with Connection(node, DATABASE) as connection:
            connection.pipeline([("EW.TOKEN", ""), ("WATCH", "undone")])
            cluster.command(node.region, DATABASE, "SET", "undone", 1)
            cluster.command(node.region, DATABASE, "DEL", "undone")
            for each in cluster.nodes:
                with Connection(each) as operator:
                    operator.call("EW.COMPACT")
            return connection.pipeline([("MULTI",), ("DEL", "undone"), ("EXEC",)])

    return until(attempt, "the transaction runs")[-1]


def check(run, rng, fault):
    cluster = run.cluster
    cluster.wait_ready()
    node = rng.choice(cluster.nodes)
    if (found := outcome_of_a_flood(cluster, node)) != (True, 0, b"end"):
        run.report("a script's messages count towards a limit", node.name, repr(found))
    if (reply := exec_after_an_undone_change(cluster, node)) is not None:
        run.report("WATCH sees a change that was undone", node.name, repr(reply))
    if shown := outputs_with_the_secret(cluster, node):
        run.report("a webhook's credentials are hidden", node.name, repr(shown))
    with fault:
        run.load.advance()
