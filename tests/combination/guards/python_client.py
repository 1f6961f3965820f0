"""Checks the retries and the regional failover of the Python client, which reaches its home node through a proxy."""

import select
import socket
import threading
from contextlib import closing, suppress
from functools import partial

import everwrite
from tests.cluster.processes import HOST
from tests.combination.findings import until
from tests.combination.partitions import DATABASE


class Proxy:
    """Passes connections on to a node. In place of the first reply to `marker`, it calls `on_reply` and disconnects."""

    def __init__(self, node, marker=None, on_reply=None):
        self._node, self._marker, self._on_reply = node, marker, on_reply
        self._listener, self._sockets = socket.create_server((HOST, 0)), []
        self.address = f"{HOST}:{self._listener.getsockname()[1]}"
        self._threads = [threading.Thread(target=self._accept)]
        self._threads[0].start()

    def close(self):
        for each in self._listener, *self._sockets:
            with suppress(OSError):
                each.shutdown(socket.SHUT_RDWR)
        for thread in self._threads:
            thread.join()

    def _accept(self):
        with self._listener, suppress(OSError):
            while True:
                self._sockets.append(near := self._listener.accept()[0])
                self._threads.append(thread := threading.Thread(target=self._carry, args=(near,)))
                thread.start()

    def _carry(self, near):
        with near, suppress(OSError), socket.create_connection((HOST, self._node.redis_port)) as far:
            while data := (source := select.select([near, far], [], [])[0][0]).recv(1 << 16):
                (far if source is near else near).sendall(data)
                if source is near and self._marker and self._marker in data:
                    self._marker = None
                    return self._on_reply()
        return None


def value_after_a_retried_put(cluster, node):
    """The value of a key that another client has written between a put and its retry. It is b"later"."""
    ask = partial(cluster.command, node.region, DATABASE)

    def overwrite():
        until(lambda: ask("GET", "retried") == b"earlier", "the put is applied")
        ask("SET", "retried", "later")

    with (
        closing(Proxy(node, b"earlier", overwrite)) as proxy,
        everwrite.Client(proxy.address, database=DATABASE, learn_nodes=False, timeout=30) as client,
    ):
        client.put(b"retried", b"earlier")
    value = ask("GET", "retried")
    ask("DEL", "retried")
    return value


def reaches_another_region(home, other, database, key):
    """Whether a read of a key succeeds once the client has lost its home region."""
    with closing(Proxy(home)) as proxy:
        regions = {home.region: [proxy.address], other.region: [f"{HOST}:{other.redis_port}"]}
        with everwrite.Client(regions=regions, home=home.region, database=database, learn_nodes=False) as client:
            client.exists(key, timeout=30)
            proxy.close()
            try:
                client.exists(key)
            except everwrite.EverwriteError:
                return False
            return True


def check(run, rng, fault):
    cluster = run.cluster
    cluster.wait_ready()
    node = rng.choice(cluster.nodes)
    if (value := value_after_a_retried_put(cluster, node)) != b"later":
        run.report("a retried put overwrites no later write", node.name, repr(value))
    if others := [each for each in cluster.nodes if each.region != node.region]:
        reaches = partial(reaches_another_region, node, rng.choice(others))
        until(partial(reaches, DATABASE, b"absent"), "the client fails over")
        for lane in {lane.scope: lane for lane in run.plan.lanes if lane.is_regional}.values():
            if reaches(lane.database, lane.key("absent")):
                run.report("the client reads no regional key of another region", node.name, str(lane))
    with fault:
        run.load.advance()
