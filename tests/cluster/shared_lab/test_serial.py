"""SERIAL in three regions: what several want at once, one gets."""

from __future__ import annotations

import http.client as http_client
import json
import threading
import urllib.error
import urllib.request
from collections import Counter
from collections.abc import Callable, Iterator
from pathlib import Path

import pytest
import redis
import trio

import everwrite
from everwrite.errors import LockLostError, ReadTimeout
from tests.cluster.processes import HOST, REGIONS, Lab, running_lab, running_node
from tests.cluster.serial_soak import run as soak
from tests.support import eventually
from tests.support.sampling import FIRST_SEED, sized

FIRST, SECOND, THIRD = REGIONS


@pytest.fixture
def healed(lab: Lab) -> Iterator[Lab]:
    def ready() -> bool:
        clients = [serially(lab, region) for region in REGIONS]
        return all(succeeds(client, f"ready:{number}") for number, client in enumerate(clients))

    eventually(ready, what="all regions take part")
    yield lab
    lab.heal()


def serially(lab: Lab, region: str) -> redis.Redis:
    client = lab.client(region)
    assert client.execute_command("EW.CONSISTENCY", "SERIAL") == b"OK"
    return client


def succeeds(client: redis.Redis, key: str) -> bool:
    """Whether a write is done."""
    try:
        return bool(client.set(key, "1"))
    except redis.ResponseError:
        return False


def in_all_regions(action: Callable[[str, int], object]) -> None:
    """Do something in two threads for each region at once. Raises what that raises."""
    failures: list[BaseException] = []

    def run(region: str, number: int) -> None:
        try:
            action(region, number)
        except BaseException as error:
            failures.append(error)

    threads = [threading.Thread(target=run, args=(region, number)) for region in REGIONS for number in range(2)]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join()
    if failures:
        raise failures[0]


def test_a_lock_has_one_holder(healed: Lab) -> None:
    won: Counter[int] = Counter()

    def take(region: str, number: int) -> None:
        client = serially(healed, region)
        for turn in range(10):
            if client.set(f"lock:{turn}", f"{region}/{number}", nx=True, px=60_000):
                won[turn] += 1
                # All levels show who has it.
                assert client.get(f"lock:{turn}") == f"{region}/{number}".encode()

    in_all_regions(take)
    assert won == dict.fromkeys(range(10), 1)


@pytest.mark.slow
def test_compare_and_set_loses_no_update(healed: Lab) -> None:
    def add(region: str, _number: int) -> None:
        with everwrite.Client(f"{HOST}:{healed.port(region)}") as client:
            done = 0
            while done < 5:
                try:
                    old = client.get(b"balance", consistency="SERIAL")
                    done += client.compare_and_set(b"balance", old, b"%d" % (int(old or 0) + 1))
                except ReadTimeout:
                    pass  # nothing was done

    in_all_regions(add)
    assert serially(healed, THIRD).get("balance") == b"30"
    with healed.client(FIRST) as client:
        # Whatever the connection's level is.
        assert client.execute_command("EW.CAS", "balance", "29", "0") is None
        assert client.execute_command("EW.CAS", "balance", "30", "31", "EX", "100") == b"OK"
        assert client.execute_command("EW.CONSISTENCY") == b"LOCAL_QUORUM"
        assert 0 < client.ttl("balance") <= 100


def http(lab: Lab, method: str, key: str, body: bytes | None = None, **headers: str) -> tuple[int, str | None, bytes]:
    """Status, entity tag and body."""
    url = f"http://{HOST}:{lab.port(SECOND, 'http')}/v1/keys/{key}?consistency=SERIAL"
    request = urllib.request.Request(url, body, {name.replace("_", "-"): text for name, text in headers.items()})
    request.method = method
    try:
        with urllib.request.urlopen(request, timeout=10) as response:
            return response.status, response.headers["etag"], response.read()
    except urllib.error.HTTPError as error:
        with error:
            return error.code, None, error.read()


def test_http_has_preconditions(healed: Lab) -> None:
    assert http(healed, "GET", "document")[0] == 404
    status, tag, _ = http(healed, "PUT", "document", b"one", If_None_Match="*")
    assert status == 204
    status, _, text = http(healed, "PUT", "document", b"two", If_None_Match="*")
    assert (status, json.loads(text)["error"]["code"]) == (412, "precondition_failed")
    assert http(healed, "GET", "document") == (200, tag, b"one")
    assert tag is not None
    assert http(healed, "PUT", "document", b"two", If_Match=tag)[0] == 204
    assert http(healed, "PUT", "document", b"three", If_Match=tag)[0] == 412
    assert http(healed, "DELETE", "document", If_Match=tag)[0] == 412
    assert http(healed, "DELETE", "document", If_Match="*")[0] == 204
    assert http(healed, "PUT", "document", b"three", If_Match="*")[0] == 412


@pytest.mark.soak
def test_two_regions_of_three_go_on_and_one_refuses(healed: Lab) -> None:
    alone, *others = (serially(healed, region) for region in REGIONS)
    healed.control("cut", FIRST, SECOND)
    healed.control("cut", FIRST, THIRD)
    eventually(lambda: succeeds(others[0], "serial:divided"), what="the others go on")
    assert others[1].get("serial:divided") == b"1"

    def refused() -> bool:
        with pytest.raises(redis.ResponseError) as caught:
            alone.set("serial:divided", "2", nx=True)
        return str(caught.value).startswith("UNAVAILABLE")

    eventually(refused, what="the region that is alone knows it")


def test_what_isnt_a_string_is_refused(healed: Lab) -> None:
    client = serially(healed, FIRST)
    for command in (("MGET", "a", "b"), ("SADD", "s", "x"), ("HGETALL", "h")):
        with pytest.raises(redis.ResponseError, match="the level SERIAL takes only basic string commands"):
            client.execute_command(*command)


@pytest.mark.slow
def test_a_lock_of_the_client_is_held_by_one(healed: Lab) -> None:
    inside: list[str] = []
    most = 0

    def work(region: str, _number: int) -> None:
        nonlocal most
        with everwrite.Client(f"{HOST}:{healed.port(region)}") as client:
            for _ in range(2):
                with client.lock(b"shared", ttl=60):
                    inside.append(region)
                    most = max(most, len(inside))
                    client.ping()
                    inside.remove(region)

    in_all_regions(work)
    assert most == 1
    with everwrite.Client(f"{HOST}:{healed.port(FIRST)}") as client:
        lock, other = client.lock(b"shared", ttl=60), client.lock(b"shared", ttl=60, wait=0.3)
        assert lock.acquire(wait=10)
        assert not other.acquire(wait=0.2)
        with pytest.raises(TimeoutError, match="wasn't free"), other:
            pass
        lock.extend()
        lock.release()
        with pytest.raises(LockLostError, match="is no longer held"):
            lock.release()


def test_the_asynchronous_client_has_locks(healed: Lab) -> None:
    async def main() -> None:
        async with everwrite.AsyncClient(f"{HOST}:{healed.port(SECOND)}") as client:
            async with client.lock(b"awaited", ttl=60) as lock:
                assert not await client.lock(b"awaited", ttl=60).acquire(wait=0.1)
                await lock.extend()
            assert await client.get(b"awaited", consistency="SERIAL") is None

    trio.run(main)


@pytest.mark.slow
def test_a_bucket_may_be_serial(tmp_path: Path) -> None:
    with running_node(tmp_path, "--bucket=lock:=SERIAL", "--bucket=far:=GLOBAL_QUORUM") as node:
        client = node.client()
        assert [client.execute_command("EW.CONSISTENCY", "GET", key) for key in ("lock:a", "far:a", "a")] == [
            b"SERIAL", b"GLOBAL_QUORUM", b"LOCAL_QUORUM",
        ]  # fmt: skip
        eventually(lambda: succeeds(client, "lock:ready"), what="the node takes part")
        pipeline = client.pipeline(transaction=False)
        for number in range(50):
            pipeline.set("plain", number).set("lock:a", number, nx=True).get("plain").set("far:a", number).get("far:a")
        replies = pipeline.execute()
        assert replies[:5] == [True, True, b"0", True, b"0"]
        assert replies[-5:] == [True, None, b"49", True, b"49"]
        with pytest.raises(redis.ResponseError, match="the level SERIAL takes only"):
            client.sadd("lock:set", "x")
        assert client.sadd("set", "x") == 1
        for method, status in (("PUT", 204), ("PUT", 412)):
            connection = http_client.HTTPConnection(HOST, node.http_port, timeout=10)
            connection.request(method, "/v1/keys/lock%3Ab", b"1", {"if-none-match": "*"})
            assert connection.getresponse().status == status
            connection.close()
        with everwrite.Client(f"{HOST}:{node.redis_port}") as python:
            assert python.counter(b"lock:n").increment(consistency="SERIAL") == 1
            assert client.get("lock:n") == b"1"


@pytest.mark.slow
@pytest.mark.parametrize("nodes", [1, pytest.param(3, marks=pytest.mark.soak)])
def test_an_order_explains_all_answers_whatever_nodes_go_through(tmp_path: Path, nodes: int) -> None:
    with running_lab(tmp_path, nodes=nodes) as lab:
        eventually(lambda: succeeds(serially(lab, FIRST), "ready"), what="the regions take part")
        history = soak(lab, sized(8.0, 30.0), FIRST_SEED + nodes)
    assert not history.unexplained()
    assert history.outcomes["done"] > 100
