"""Fixtures of the server's tests."""

from __future__ import annotations

import socket
import sys
from collections.abc import Iterator

import pytest

from tests.omissions import SUBSTITUTE
from tests.support import eventually
from tests.support.differential import Both, Redis, optional_redis
from tests.support.recordings import Reference, how_to_record, reference_for
from tests.support.serving import Serving, served

SO_TIMESTAMPNS = 35


@pytest.fixture(scope="session", autouse=True)
def receive_timestamps() -> Iterator[None]:
    """Keep the kernel stamping received packets, for the tests of how long a request has waited.

    Linux turns stamping on from a work queue, some time after the first socket of the machine asks for it. TCP data
    that arrives before then has no timestamp.
    """
    with (
        socket.create_server(("127.0.0.1", 0)) as listener,
        socket.create_connection(listener.getsockname()) as sender,
        listener.accept()[0] as receiver,
    ):
        if sys.platform == "linux":
            receiver.setsockopt(socket.SOL_SOCKET, SO_TIMESTAMPNS, 1)
            eventually(lambda: sender.send(b"x") and receiver.recvmsg(1, 128)[1])
        yield


@pytest.fixture(scope="session")
def real_redis(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Redis | None]:
    """This worker's redis-server, if there is one."""
    with optional_redis(tmp_path_factory.mktemp("redis")) as server:
        yield server


@pytest.fixture(scope="session")
def shared_host(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Serving]:
    """This worker's in-process server."""
    with served(tmp_path_factory.mktemp("store")) as host:
        yield host


@pytest.fixture
def reference(request: pytest.FixtureRequest, real_redis: Redis | None) -> Iterator[Reference]:
    """Redis 7.4, or its recorded replies to this test."""
    with reference_for(request.node, real_redis) as redis:
        yield redis


@pytest.hookimpl(wrapper=True)
def pytest_runtest_call(item: pytest.Function) -> Iterator[None]:
    """Tell the `reference` that its test has passed, and report the use of recorded replies."""
    redis = item.funcargs.get("reference")
    if not isinstance(redis, Reference):
        return (yield)
    if not redis.real:
        item.add_report_section("call", "note", f"Redis's replies are recorded ones. {how_to_record(item)}")
    before = len(redis.replies)
    result = yield
    redis.passed = True
    if not redis.real and len(redis.replies) > before:
        item.user_properties.append((SUBSTITUTE, "passed against recorded replies instead of a running Redis 7.4"))
    return result


@pytest.fixture(params=[2, 3], ids=["RESP2", "RESP3"])
def both(request: pytest.FixtureRequest, reference: Reference, shared_host: Serving) -> Iterator[Both]:
    """Connections to an empty server and to an empty Redis 7.4, once in RESP2 and once in RESP3."""
    with Both(shared_host, reference, request.param) as pair:
        pair.clear()
        yield pair
