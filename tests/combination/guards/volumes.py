"""Checks what a node gives away right after it has started on an empty or a rolled-back volume."""

import shutil
import time
from contextlib import suppress

import redis

from tests.cluster.processes import client
from tests.combination.cluster import FIRST_REGION
from tests.combination.connection import WITHOUT_USERS, Connection, Failed, Refused, Rejected
from tests.combination.findings import until
from tests.combination.partitions import DATABASE
from tests.support import data_directories

PASSWORD = "set only by ACL"
PROBES = ("GET", "absent"), ("ACL", "LIST"), ("PUBLISH", "open", "x"), ("CONFIG", "GET", "port")
STOCK, ORDER = 10, 7


def commands_without_a_password(cluster, node):
    """The commands that `node` runs for a stranger after it has started empty, first alone and then with its peers."""
    accepted, leader = set(), cluster.first_up(FIRST_REGION)

    def probe(target):
        """Whether the node has asked for the password."""
        errors = []
        for words in PROBES:
            with client(target.redis_port, protocol=2) as stranger:
                try:
                    stranger.execute_command(*words)
                    accepted.add(words[0])
                except redis.RedisError as error:
                    errors.append(error)
        return sum(isinstance(each, redis.AuthenticationError) for each in errors) == len(PROBES)

    def set_default_user(*rules):
        with suppress(redis.RedisError), client(leader.redis_port, password=PASSWORD) as operator:
            return operator.execute_command("ACL", "SETUSER", "default", *rules)
        return False

    until(lambda: set_default_user(f">{PASSWORD}"), "the password is set")
    until(lambda: all(map(probe, cluster.nodes)), "every node asks for the password")
    accepted.clear()
    cluster.kill([node])
    shutil.rmtree(node.folder / "data")
    pairs = {(node.name, other.name) for other in cluster.processes}
    cluster.network.block(pairs | {pair[::-1] for pair in pairs})
    WITHOUT_USERS.add(node)
    cluster.launch([node])
    until(lambda: _accepts_connections(node), f"{node.name} listens")
    alone_until = time.monotonic() + 2
    until(lambda: probe(node) or time.monotonic() > alone_until, "it has been alone")
    cluster.network.heal(reset=True)
    until(lambda: probe(node), f"{node.name} asks for the password")
    until(lambda: set_default_user("nopass"), "the password is removed")
    cluster.wait_started([node])
    for each in cluster.nodes:
        until(lambda each=each: Connection(each).close() is None, f"{each.name} is open again")
    cluster.wait_ready()
    WITHOUT_USERS.clear()
    return accepted


def _accepts_connections(node):
    with client(node.redis_port, protocol=2) as stranger:
        try:
            stranger.ping()
        except redis.RedisError as error:
            return "refused" not in str(error)
    return True


def empty_node(run, rng, fault):
    cluster = run.cluster
    cluster.wait_voters()
    if not run.sinks:  # a sink exits when its login is refused
        node = rng.choice(cluster.up(FIRST_REGION)[1:])
        if accepted := commands_without_a_password(cluster, node):
            run.report("an empty node is closed if the password was set by ACL", node.name, repr(accepted))
        cluster.wait_voters()
    with fault:
        run.load.advance()


def stock_after_a_rollback(cluster, node):
    """How many orders `node` accepts after a rollback, and the stock that is left. An earlier one has left too few."""
    data, accepted = node.folder / "data", []

    def call(*words):
        with Connection(node, DATABASE, "ONE") as connection:  # so the node spends its own rights
            return connection.call(*words)

    def order():
        accepted.append(call("DECRBY", "rights", ORDER))

    def is_sold():
        if int(call("GET", "rights")) == STOCK:
            call("DECRBY", "rights", ORDER)
        return cluster.command(node.region, DATABASE, "GET", "rights") != b"%d" % STOCK

    def is_decided():
        try:
            order()
        except (Refused, Rejected) as error:
            if not str(error).startswith("NORIGHTS") and isinstance(error, Refused):
                raise
        return True

    until(lambda: call("EXISTS", "rights") or call("EW.BCOUNTER", "rights", "MIN", 0, "ADD", STOCK), "it is created")
    cluster.stop([node])
    snapshot = data_directories.take_snapshot(data, cluster.new_path("snapshot"))
    cluster.start([node])
    cluster.wait_ready()
    until(is_sold, "the first order is accepted")
    cluster.stop([node])
    data_directories.roll_back(data, snapshot)
    shutil.rmtree(snapshot)
    cluster.launch([node])
    until(is_decided, "the second order is answered")
    cluster.wait_started([node])
    cluster.wait_ready()
    with suppress(Failed):
        order()
    left = int(cluster.command(node.region, DATABASE, "GET", "rights"))
    cluster.command(node.region, DATABASE, "DEL", "rights")
    return len(accepted), left


def rolled_back_rights(run, rng, fault):
    run.cluster.wait_ready()
    node = run.cluster.leader()
    if (found := stock_after_a_rollback(run.cluster, node)) != (0, STOCK - ORDER):
        run.report("a rolled-back node spends no right twice", node.name, repr(found))
    with fault:
        run.load.advance()
