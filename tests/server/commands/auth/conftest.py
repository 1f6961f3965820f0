"""A whole node with a password, in a thread of this process."""

import base64
import http.client
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from queue import SimpleQueue

import pytest
import trio

from everwrite.server.common.settings.config import NodeConfig
from everwrite.server.runtime.node import run_node
from tests.support.serving import Peer

PASSWORD = "first-secret"
USERS = {
    "reader": "~* +@read +@connection",
    "shop": "~shop:* &shop:* +@all -@admin",
    "admin": "~* &* +@all",
}


class Running:
    def __init__(self, node, token):
        self.node, self._token = node, token

    def call(self, function, *args):
        return trio.from_thread.run_sync(function, *args, trio_token=self._token)

    def connect(self, user=None, password=None):
        """A connection; logged in if there is a `user`, whose password is by default "<user>-secret"."""
        peer = Peer(self.node.ports["redis"])
        if user is not None:
            password = password or (PASSWORD if user == "default" else f"{user}-secret")
            assert peer.ask("AUTH", user, password) == b"+OK\r\n"
        return peer

    def set_user(self, name, rules):
        with self.connect("default") as peer:
            assert peer.ask("ACL", "SETUSER", name, *rules.split()) == b"+OK\r\n"

    def http(self, method, path, user=None, headers=(), body=None):
        """The status and body of a response."""
        headers = dict(headers)
        if user is not None:
            headers["Authorization"] = "Basic " + base64.b64encode(f"{user}:{user}-secret".encode()).decode()
        connection = http.client.HTTPConnection("127.0.0.1", self.node.ports["http"], timeout=60)
        try:
            connection.request(method, path, body, headers)
            response = connection.getresponse()
            return response.status, response.read()
        finally:
            connection.close()


@contextmanager
def running(folder, **settings):
    config = NodeConfig(data=folder / "data", redis_port=0, http_port=0, durability="os", **settings)
    started = SimpleQueue()

    async def run():
        async with trio.open_nursery() as nursery:
            node = await nursery.start(run_node, config)
            started.put((Running(node, trio.lowlevel.current_trio_token()), nursery.cancel_scope))

    with ThreadPoolExecutor(1) as pool:
        future = pool.submit(trio.run, run)
        future.add_done_callback(lambda _: started.put(None))
        server, scope = started.get() or future.result()
        try:
            yield server
        finally:
            if not future.done():
                server.call(scope.cancel)
            future.result()


@pytest.fixture(scope="package")
def secured(tmp_path_factory):
    folder = tmp_path_factory.mktemp("secured")
    (folder / "password").write_text(f"{PASSWORD}\n")
    with running(folder, password_file=folder / "password") as server:
        for name, rules in USERS.items():
            server.set_user(name, f"on >{name}-secret {rules}")
        yield server
