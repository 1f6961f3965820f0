"""The paths, queries, headers and bodies of the data routes. An input is a list of requests for a new node.

Each is [method, path below /v1/, query, headers, body]. None may be answered with 500, or log an error.
"""

import re
import socket

import msgpack

from everwrite.server.services.web.data.execution import OPERATIONS
from tests.fuzz import structures
from tests.fuzz.harness import no_logged_errors, scratch_directory
from tests.server.commands.auth.conftest import running

INPUT = list[tuple[bytes, bytes, bytes, bytes, bytes]]
BODIES = {
    "bytes": b"1",
    "object": b'{"a":[1,2]}',
    "NewTtl": b'{"ttl_ms":100000}',
    "Increment": b'{"by":2}',
    "Fields": b'{"fields":[{"name":"a","value":{"base64":"/w=="}}]}',
    "Members": b'{"members":["a"]}',
    "ScoredMembers": b'{"members":[{"member":"a","score":1.5}]}',
    "Push": b'{"values":["a"]}',
    "Pop": b'{"count":1}',
    "NumberIncrement": b'{"by":1.5}',
    "ArrayInsert": b'{"values":[1],"index":0}',
    "ArrayPop": b'{"index":0}',
    "Batch": b'{"commands":[["INCR","n"]]}',
    "Reservation": b'{"error_rate":0.01,"capacity":100}',
}
VALUES = {"ttl": "5m", "limit": "2", "min": "0", "max": "9", "path": "$", "consistency": "local_quorum"}
WORDS = sorted(
    {b"%ff", b"%2F", b"\\ud800", b"1e999", b"9223372036854775808"}
    | {f"&{each.name}=1".encode() for operation in OPERATIONS for each in operation.spec.query}
    | {f"\n{each.name}: 1".encode() for operation in OPERATIONS for each in operation.spec.headers}
)


def _request_for(operation):
    key = [*operation.path.split("/")[4:], "value"][0]
    path = re.sub(r"{\w+}", "a", operation.path.replace("{key}", key)).removeprefix("/v1/")
    query = "&".join(f"{each.name}={VALUES[each.name]}" for each in operation.spec.query if each.name in VALUES)
    body = BODIES[operation.spec.body.__name__] if operation.spec.body else b""
    return [operation.method.encode(), path.encode(), query.encode(), b"", body]


def seeds():
    requests = sorted(map(_request_for, OPERATIONS), reverse=True)  # writes, reads, deletes
    return [msgpack.packb(requests)]


def mutate(data, random, mutate_bytes):
    """Change many requests at once, because starting a node costs more than serving them."""
    requests = [list(each) for each in structures.unpack_as(data, INPUT) or structures.unpack(seeds()[0])]
    for request in requests:
        if random.random() < 0.5:
            request[:] = _request_for(random.choice(OPERATIONS))
        at = random.randrange(1, 5)
        request[at] = mutate_bytes(request[at] + random.choice([b"", random.choice(WORDS)]))
    return msgpack.packb(requests)


def _status(port, method, path, query, headers, body):
    # Other routes administer the node, and some of them contact the address that a request names.
    path = path if path == b"batch" else b"keys/" + path.removeprefix(b"keys/")
    start = b"%s /v1/%s?%s HTTP/1.1" % tuple(b"".join(part.split()) for part in (method, path, query))
    lines = [start, b"Host: localhost", b"Connection: close", b"Content-Length: %d" % len(body), *headers.splitlines()]
    with socket.create_connection(("127.0.0.1", port), timeout=60) as client, client.makefile("rb") as response:
        client.sendall(b"\r\n".join([*filter(None, lines), b"", body]))
        return int(response.readline().split()[1])


def check(data):
    if not (requests := structures.unpack_as(data, INPUT)):
        return False
    with no_logged_errors(), scratch_directory() as directory, running(directory) as server:
        statuses = {_status(server.node.ports["http"], *request) for request in requests}
    assert 500 not in statuses
    return statuses <= {200, 201, 204, 404}
