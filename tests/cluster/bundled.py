"""Clusters on loopback addresses that run from the bundles of `everwrite cluster`, so with a password and TLS."""

import json
import socket
import ssl
from contextlib import contextmanager, suppress
from http.client import HTTPSConnection

import redis
from redis.backoff import NoBackoff
from redis.retry import Retry

from tests.cluster.processes import HOST, NODE_OFFSETS, READY_SECONDS, Background, everwrite
from tests.support import eventually
from tests.support.ports import free_base


class Bundled:
    """`regions` maps each region to its number of nodes; node N of region R is called R-N."""

    def __init__(self, folder, regions):
        self.folder = folder
        self.running = {}
        self._bases = {}
        lines = ['cluster = "shop"', "[settings]", "partitions = 16", 'durability = "os"', "spread = true"]
        for region, count in regions.items():
            lines.append(f"[regions.{region}]")
            for node in (f"{region}-{number}" for number in range(count)):
                settings = ", ".join(f"{key} = {json.dumps(value)}" for key, value in self._settings(node).items())
                lines.append(f'{node} = {{ address = "{HOST}", {settings} }}')
        (folder / "cluster.toml").write_text("\n".join(lines) + "\n")
        everwrite("cluster", "init", "cluster.toml", cwd=folder)
        self.ca = folder / "shop" / "ca.pem"
        self.password = (folder / "shop" / "password").read_text().strip()

    def _settings(self, node):
        base = self._bases[node] = free_base(NODE_OFFSETS)
        return {"redis_port": base + 1, "http_port": base + 2, "peer_port": base + 3, "data": "data"}

    @property
    def nodes(self):
        return list(self._bases)

    def add(self, command, region, *nodes):
        """Run `everwrite cluster add-node` or `add-region`."""
        entries = [
            ",".join([f"{node}={HOST}", *(f"{k}={v}" for k, v in self._settings(node).items())]) for node in nodes
        ]
        everwrite("cluster", command, "cluster.toml", region, *entries, cwd=self.folder)

    def launch(self, *nodes, **variables):
        for node in nodes:
            config = f"--config=shop/nodes/{node}/{node}.toml"
            self.running[node] = Background(["serve", config], self.folder, node, variables)

    def start(self, *nodes):
        self.launch(*nodes)
        for node in nodes:
            eventually(lambda node=node: self.get(node, "/readyz"), seconds=2 * READY_SECONDS, what=f"{node} is ready")

    def kill(self, *nodes):
        for node in nodes:
            self.running.pop(node).end()

    def get(self, node, path):
        """The JSON of a successful response, or else None."""
        context = ssl.create_default_context(cafile=self.ca)
        connection = HTTPSConnection(HOST, self._bases[node] + 2, context=context, timeout=10)
        try:
            with suppress(OSError):
                connection.request("GET", path, headers={"Authorization": f"Bearer {self.password}"})
                response = connection.getresponse()
                return json.load(response) if response.status == 200 else None
            return None
        finally:
            connection.close()

    def port(self, node):
        return self._bases[node] + 1

    def client(self, node, user="default", password=None):
        return redis.Redis(
            HOST, self.port(node), username=user, password=password or self.password, ssl=True,
            ssl_ca_certs=str(self.ca), retry=Retry(NoBackoff(), 0), socket_timeout=READY_SECONDS,
        )  # fmt: skip

    def command(self, node, *words, check=True):
        """Run `everwrite` against a node."""
        login = [f"--node={HOST}:{self._bases[node] + 2}", f"--tls-ca={self.ca}", "--password-file=shop/password"]
        return everwrite(*words, *login, cwd=self.folder, check=check, seconds=3 * READY_SECONDS)


@contextmanager
def bundled(folder, **regions):
    """A `Bundled` whose nodes are not started yet, and are killed when the block ends."""
    cluster = Bundled(folder, regions)
    try:
        yield cluster
    finally:
        cluster.kill(*cluster.running)


@contextmanager
def notify_socket(address):
    """A socket in systemd's role. Yields a function that returns all messages so far."""
    with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM | socket.SOCK_NONBLOCK) as sock:
        sock.bind("\0" + address[1:] if address.startswith("@") else address)
        messages = []

        def received():
            with suppress(BlockingIOError):
                while True:
                    messages.append(sock.recv(4096).decode())
            return messages

        yield received
