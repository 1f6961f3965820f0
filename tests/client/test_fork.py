"""Clients that were used before a fork: the child gets its own connections and leaves the parent's alone."""

from __future__ import annotations

import ctypes
import os
import pickle
import random
import socket
import threading
from collections.abc import Iterator
from contextlib import ExitStack
from functools import partial
from pathlib import Path
from typing import Any

import anyio
import pytest

import everwrite
from everwrite.client.addresses import Address
from everwrite.client.news import News, Told
from everwrite.client.router import Router
from tests.client.test_client import Twin
from tests.cluster.processes import running_node
from tests.support import free_port
from tests.support.forking import forked, open_files


@pytest.fixture(scope="module")
def address(tmp_path_factory: pytest.TempPathFactory) -> Iterator[str]:
    with running_node(tmp_path_factory.mktemp("node"), "--durability=os") as node:
        yield f"127.0.0.1:{node.redis_port}"


def sockets() -> set[str]:
    return {name for name in open_files().values() if name.startswith("socket:")}


def connections() -> set[str]:
    """The TCP sockets of this process."""
    rows = Path("/proc/self/net/tcp").read_text().splitlines()[1:]
    return sockets() & {f"socket:[{row.split()[9]}]" for row in rows}


@pytest.mark.parametrize("fork", [os.fork, ctypes.PyDLL(None).fork], ids=["python", "without hooks"])
def test_workers_get_their_own_replies_and_request_ids(address: str, fork: Any) -> None:
    with everwrite.Client(address) as client, ExitStack() as children:
        client.put_many({b"user:%d" % number: b"%d" % number for number in range(3)})
        counter, session = client.counter(b"hits"), client.session()
        before = counter.increment()
        session.put(b"seen", b"yes")
        connection = client.execute("CLIENT", "ID")

        def work(number: int) -> int:
            pipeline = client.pipeline()
            for _ in range(20):
                assert client.get(b"user:%d" % number) == b"%d" % number
                counter.increment()
                pipeline.counter(b"hits").increment()
            pipeline.run()
            assert session.get(b"seen") == b"yes"
            assert client.execute("CLIENT", "GETNAME") == b"everwrite-%d" % os.getpid()
            own: int = client.execute("CLIENT", "ID")
            client.close()
            return own

        results = [children.enter_context(forked(partial(work, number), fork)) for number in range(3)]
        assert len({connection, *(result() for result in results)}) == 4
        assert counter.increment() == before + 3 * 40 + 1
        assert client.execute("CLIENT", "ID") == connection
        assert client.statistics()["retries"] == 0


@pytest.mark.parametrize("backend", ["asyncio", "trio"])
def test_an_async_client_works_in_the_childs_own_loop(address: str, backend: str) -> None:
    with ExitStack() as stack:
        before = connections()
        twin = Twin(backend, stack, address)
        connection = twin.do(lambda client: client.execute("CLIENT", "ID"))
        parents = connections() - before
        assert parents

        async def work() -> int:
            assert not parents & sockets()
            async with twin.client as client:
                own: int = await client.execute("CLIENT", "ID")
                return own

        with forked(lambda: anyio.run(work, backend=backend)) as result:
            assert result() != connection
        assert twin.do(lambda client: client.execute("CLIENT", "ID")) == connection


def test_a_call_in_another_thread_leaves_nothing_in_the_child() -> None:
    with socket.create_server(("127.0.0.1", 0)) as listener:
        listener.settimeout(60)
        client = everwrite.Client(f"127.0.0.1:{listener.getsockname()[1]}", connections_max=1, timeout=60)

        def call() -> None:
            with pytest.raises(everwrite.ClosedError):
                client.ping()

        thread = threading.Thread(target=call)
        before = connections()
        thread.start()
        with listener.accept()[0] as accepted:
            assert accepted.recv(1)
            [parents] = connections() - before - {open_files()[accepted.fileno()]}
            with forked(lambda: (parents in sockets(), client.statistics()["connections_used"])) as result:
                assert result() == (False, 0)
            assert client.statistics()["connections_used"] == 1
            client.close()
        thread.join()


@pytest.mark.slow
def test_a_child_cannot_release_its_parents_lock(address: str) -> None:
    with everwrite.Client(address) as client, client.lock(b"nightly", ttl="5m") as lock:

        def work() -> bool:
            for call in (lock.extend, lock.release):
                with pytest.raises(everwrite.LockLostError, match=f"belongs to process {os.getppid()}"):
                    call()
            lock.__exit__(None, None, None)
            return lock.acquire(wait=0)

        with forked(work) as result:
            assert result() is False
        lock.extend()


@pytest.mark.slow
def test_a_child_cannot_release_its_parents_async_lock(address: str) -> None:
    with ExitStack() as stack:
        twin = Twin("asyncio", stack, address)
        lock = twin.client.lock(b"hourly", ttl=300)
        assert twin.do(lambda _: lock.acquire())
        with forked(lambda: anyio.run(lock.__aexit__)) as result:
            result()
        twin.do(lambda _: lock.release())


def test_a_closed_client_stays_closed() -> None:
    client = everwrite.Client(f"127.0.0.1:{free_port()}")
    client.close()
    with forked(client.ping) as result, pytest.raises(AssertionError, match="the client is closed"):
        result()


def test_a_child_knows_the_nodes_that_its_parent_learned() -> None:
    given, learned = Address("given"), Address("learned")
    parent, child = (Router({"": [given]}, "", random.Random(seed), learns=True) for seed in range(2))
    parent.learn(given, News("eu", (Told("eu", given, "healthy", 0), Told("us", learned, "healthy", 0.1))), 100.0)
    child.inherit(parent)
    assert child.choose(0.0) == given
    child.failed(given, 0.0)
    assert child.choose(0.0) == learned


def test_a_client_can_be_pickled(address: str) -> None:
    with everwrite.Client(address, name="worker") as client:
        client.ping()
        with pickle.loads(pickle.dumps(client)) as copy:
            assert copy.execute("CLIENT", "GETNAME") == b"worker"
            assert copy.execute("CLIENT", "ID") != client.execute("CLIENT", "ID")
        counter = client.counter(b"pickled")
        increment = pickle.loads(pickle.dumps(counter.increment))
        with increment.__self__._client:
            assert (counter.increment(), increment(2)) == (1, 3)
