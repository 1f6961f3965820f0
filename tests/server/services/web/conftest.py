"""One whole node for the tests of the data routes."""

import http.client
import json
from contextlib import closing

import pytest

from tests.server.commands.auth.conftest import running


class Api:
    """A client on one keep-alive connection. `headers` are those of the last response."""

    def __init__(self, connection):
        self.connection = connection

    def __call__(self, method, path, body=None, **headers):
        """The status and the body, decoded if it is JSON. A path without a leading slash is below /v1/keys/."""
        body = json.dumps(body) if isinstance(body, dict) else body
        named = {name.replace("_", "-"): value for name, value in headers.items()}
        self.connection.request(method, path if path.startswith("/") else f"/v1/keys/{path}", body, named)
        response = self.connection.getresponse()
        content, self.headers = response.read(), response.headers
        is_json = content and response.headers["content-type"] == "application/json"
        return response.status, json.loads(content) if is_json else content

    def error(self, *request, **headers):
        status, content = self(*request, **headers)
        return status, content["error"]["code"]

    def pages(self, path):
        """The items of each page."""
        found, cursor = [], ""
        while cursor is not None:
            status, page = self("GET", path + (f"&cursor={cursor}" if cursor else ""))
            assert status == 200, page
            found.append(page["items"])
            cursor = page["cursor"]
        return found

    def items(self, path):
        return [item for page in self.pages(path) for item in page]


def connected(port):
    return closing(http.client.HTTPConnection("127.0.0.1", port, timeout=60))


@pytest.fixture(scope="package")
def server(tmp_path_factory):
    with running(tmp_path_factory.mktemp("web")) as found:
        yield found


@pytest.fixture
def api(server):
    """A client of the node, which has no keys."""
    with server.connect() as peer:
        assert peer.ask("FLUSHALL") == b"+OK\r\n"
    with connected(server.node.ports["http"]) as connection:
        yield Api(connection)
