"""Checks of a script's messages, a webhook's credentials, WATCH, and the CLIENT commands across nodes."""

import re
import socket
from concurrent.futures import ThreadPoolExecutor

from tests.cluster.processes import HOST
from tests.combination.connection import Connection, Rejected, Unknown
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


def control_a_worker(node, other):
    """Lists, unblocks and closes at `node` a client of `other`. Raises Stuck if it is out of reach."""
    with Connection(node) as operator, ThreadPoolExecutor(1) as pool, Connection(other, DATABASE) as worker:
        worker.call("CLIENT", "SETNAME", "worker")
        own_id = worker.call("CLIENT", "ID")

        def listed():
            return re.findall(rb"id=(\d+) .* name=worker ", operator.call("CLIENT", "LIST"))

        def is_closed():
            operator.call("CLIENT", "KILL", "ID", own_id)
            try:
                return not worker.call("PING")
            except Unknown:
                return True

        until(lambda: listed() == [b"%d" % own_id], f"{node.name} lists the client of {other.name}")
        popped = pool.submit(worker.call, "BLPOP", "absent", 0)
        until(lambda: popped.done() or operator.call("CLIENT", "UNBLOCK", own_id), "the client is unblocked")
        popped.result()
        until(is_closed, "its connection is closed")


def _is_linked(run, node, other):
    return run.plan.transport != "kafka" or other.region == node.region


def check(run, rng, fault):
    cluster = run.cluster
    cluster.wait_ready()
    node = rng.choice(cluster.nodes)
    if (found := outcome_of_a_flood(cluster, node)) != (True, 0, b"end"):
        run.report("a script's messages count towards a limit", node.name, repr(found))
    if (reply := exec_after_an_undone_change(cluster, node)) is not None:
        run.report("WATCH sees a change that was undone", node.name, repr(reply))
    control_a_worker(node, rng.choice([each for each in cluster.nodes if _is_linked(run, node, each)]))
    if shown := outputs_with_the_secret(cluster, node):
        run.report("a webhook's credentials are hidden", node.name, repr(shown))
    with fault:
        run.load.advance()
