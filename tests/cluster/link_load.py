"""Clients at every node that record when replication and homed writes progress, and which node holds each role."""

import re
import threading
import time
from collections import defaultdict
from contextlib import suppress
from functools import partial

from tests.combination.connection import Connection, Failed
from tests.support.link_history import AT_ONE, LinkHistory

HOMED_PREFIX = "homed:"
PAUSE_SECONDS = 0.1
ROLES_PAUSE_SECONDS = 0.4


def roles(cluster):
    """The current holder of each role. A role that is changing hands is left out."""
    claims = defaultdict(set)
    for node in cluster.nodes:
        with Connection(node) as connection:
            if re.search(rb"leadership:leader", connection.call("INFO", "replication")):
                claims[f"leader of {node.region}"].add(node.name)
        for peer in cluster.get(node, "/v1/status")["peers"]:
            if peer["receiving"] and peer["region"] != node.region:
                claims[f"gateway for {peer['node']}"].add(node.name)
    claims["home"] = {home["region"] for node in cluster.nodes for home in cluster.get(node, "/v1/homes")}
    return {role: min(holders) for role, holders in claims.items() if len(holders) == 1}


class LinkLoad:
    """Runs the clients of a `LinkHistory` until it is closed. `name` must be new in the cluster."""

    def __init__(self, cluster, name):
        self._cluster = cluster
        self.history = LinkHistory([node.name for node in cluster.nodes], time.monotonic)
        self._keys = {writer: f"plain:{name}:{writer}" for writer in self.history.writers}
        self._stopped = threading.Event()
        tasks = [self._watch_roles]
        for node in cluster.nodes:
            for writer, level in (node.name, "LOCAL_QUORUM"), (node.name + AT_ONE, "ONE"):
                tasks.append(partial(self._write, node, "plain", writer, self._keys[writer], level))
            tasks.append(partial(self._write, node, "homed", node.name, HOMED_PREFIX + name, "LOCAL_QUORUM"))
            tasks.append(partial(self._read, node))
        self._threads = [threading.Thread(target=task) for task in tasks]
        for thread in self._threads:
            thread.start()

    def close(self):
        self._stopped.set()
        for thread in self._threads:
            thread.join()

    def _write(self, node, kind, writer, key, level):
        while not self._stopped.wait(PAUSE_SECONDS):
            try:
                with Connection(node, 0, level) as connection:
                    while not self._stopped.wait(PAUSE_SECONDS):
                        self.history.wrote(kind, writer, connection.call("INCR", key))
            except Failed as error:
                self.history.failed(kind, writer, error)

    def _read(self, node):
        while not self._stopped.wait(PAUSE_SECONDS):
            with suppress(Failed), Connection(node, 0, "ONE") as connection:
                while not self._stopped.wait(PAUSE_SECONDS):
                    for writer, value in zip(self._keys, connection.call("MGET", *self._keys.values()), strict=True):
                        self.history.saw(writer, node.name, value)

    def _watch_roles(self):
        while not self._stopped.wait(ROLES_PAUSE_SECONDS):
            with suppress(Failed):
                self.history.held(roles(self._cluster))
