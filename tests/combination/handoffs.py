"""Stops a node while a client that takes maintenance notices is between WATCH and EXEC."""

import signal
import time

from tests.combination.cluster import FIRST_REGION
from tests.combination.connection import Connection
from tests.combination.findings import until
from tests.combination.partitions import DATABASE


def replies_around_a_stop(cluster, node):
    """The transaction's replies and the notice `MOVING`, in the order of their arrival."""
    with Connection(node, DATABASE) as connection:
        connection.call("HELLO", 3)
        connection.call("CLIENT", "SETINFO", "LIB-NAME", "Lettuce")
        connection.call("CLIENT", "MAINT_NOTIFICATIONS", "ON", "moving-endpoint-type", "none")
        connection.call("WATCH", "handed")
        cluster.signal([node], signal.SIGTERM)
        time.sleep(0.3)
        received = connection.pipeline([("MULTI",), ("DEL", "handed"), ("EXEC",)])
        while not any(each[:1] == [b"MOVING"] for each in received):
            received.append(connection.receive())
    until(lambda: node.background.process.poll() is not None, f"{node.name} exits on SIGTERM")
    cluster.start([node])
    kept = [each for each in received if each[:1] not in ([b"FAILING_OVER"], [b"FAILED_OVER"])]
    return [each[0] if isinstance(each, list) else each for each in kept]


def hand_off(run, rng, fault):
    cluster = run.cluster
    cluster.wait_ready()
    node = rng.choice(cluster.up(FIRST_REGION))
    if (found := replies_around_a_stop(cluster, node)) != [b"OK", b"QUEUED", 0, b"MOVING"]:
        run.report("a move waits for the end of a transaction", node.name, repr(found))
    cluster.wait_ready()
    with fault:
        run.load.advance()
