"""A blocking pop whose reply never reaches its client takes nothing with it."""

import socket
import sys
import time
from contextlib import ExitStack, closing

import pytest

from everwrite.server.requests.homes.forwarding.forwarder import ASKED_SECONDS
from tests.cluster.processes import HOST
from tests.combination.cluster import Cluster
from tests.combination.network import Network
from tests.support import eventually
from tests.support.serving import request

pytestmark = pytest.mark.slow

ITEMS, SCORES = [b"a", b"b", b"c"], [(b"a", -0.1), (b"b", 2), (b"c", float("inf"))]
POPS = {
    "l0": "BLPOP none l0 0",
    "l1": "brpop l1 0",
    "l2": "BLMPOP 0 2 none l2 LEFT COUNT 2",
    "l3": "BLMPOP 0 1 l3 right COUNT 3",
    "l4": "BLMOVE l4 taken LEFT right 0",
    "l5": "BRPOPLPUSH l5 taken 0",
    "z0": "BZPOPMIN z0 0",
    "z1": "BZPOPMAX none z1 0",
    "z2": "BZMPOP 0 1 z2 MAX COUNT 2",
}
# The database and first command of each kind of connection.
CONNECTIONS = [(0, ["PING"]), (1, ["HELLO", "3"]), (2, ["EW.TOKEN", ""])]


def contents(node):
    found = []
    for database, _ in CONNECTIONS:
        with node.client(db=database) as client:
            found += [client.lrange(k, 0, -1) if k < "z" else client.zrange(k, 0, -1, withscores=True) for k in POPS]
    return [[tuple(item) if isinstance(item, list) else item for item in each] for each in found]


@pytest.mark.parametrize("seconds", [0, pytest.param(ASKED_SECONDS + 5, marks=pytest.mark.soak)])
def test_the_items_of_clients_that_leave_during_a_cut_are_put_back(tmp_path, seconds):
    whole = [ITEMS if key < "z" else SCORES for key in POPS] * len(CONNECTIONS)
    with closing(Network()) as network, closing(Cluster(tmp_path, sys.executable, network, [], [])) as cluster:
        for region in ("r0", "r1"):
            cluster.add(region, 1)
        cluster.start(cluster.nodes)
        cluster.wait_ready()
        home, away = cluster.nodes
        cluster.must("home", "move", "--ordered", "all", "r0", at="r0")
        for database, _ in CONNECTIONS:
            with away.client(db=database) as client:
                for key in POPS:
                    client.rpush(key, *ITEMS) if key < "z" else client.zadd(key, dict(SCORES))
                assert client.set("routed", 1, nx=True)
        with ExitStack() as stack:
            sockets = []
            for database, greeting in CONNECTIONS:
                for pop in POPS.values():
                    connection = stack.enter_context(socket.create_connection((HOST, away.redis_port)))
                    for words in (["SELECT", str(database)], greeting):
                        connection.sendall(request(*words))
                        assert connection.recv(4096)[:1] != b"-"
                    sockets.append((connection, pop))
            network.block({(home.name, away.name)})
            for connection, pop in sockets:
                connection.sendall(request(*pop.split()))
            eventually(lambda: all(found != each for found, each in zip(contents(home), whole, strict=True)))
            time.sleep(seconds)
        network.heal(reset=bool(seconds))
        if seconds:
            # A late move leaves its item in the destination.
            moved = {"l4": ITEMS[1:], "l5": ITEMS[:-1]}
            whole = [moved.get(key, each) for key, each in zip([*POPS] * len(CONNECTIONS), whole, strict=True)]
        eventually(lambda: contents(home) == contents(away) == whole, seconds=30)
        for database, _ in CONNECTIONS:
            with away.client(db=database) as client:
                assert sorted(client.lrange("taken", 0, -1)) == ([b"a", b"c"] if seconds else [])
