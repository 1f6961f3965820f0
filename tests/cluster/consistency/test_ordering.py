"""With default settings, commands that need an order have one across regions. Real processes."""

import json
import time
import urllib.error
import urllib.request
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress

import pytest
import redis

from tests.cluster.processes import HOST, everwrite, http_get, running_lab
from tests.support import eventually

pytestmark = pytest.mark.slow

ROUNDS = 10


@pytest.fixture(scope="module")
def lab(tmp_path_factory):
    with running_lab(tmp_path_factory.mktemp("ordering"), wan=True) as lab:
        eventually(lambda: [each["failover"] for each in homes(lab, lab.regions[0])] == ["automatic"], seconds=30)
        yield lab


def homes(lab, region):
    return json.loads(http_get(lab.port(region, "http"), "/v1/homes/ordered")[1])


def operate(lab, region, *words, check=True):
    return everwrite(*words, f"--node={HOST}:{lab.port(region, 'http')}", cwd=lab.folder, check=check)


def in_all(lab, action):
    with ThreadPoolExecutor() as pool:
        return list(pool.map(action, lab.clients()))


def test_a_lock_has_one_holder_who_sees_the_last_holders_writes(lab):
    def count(client):
        for _ in range(3):
            while not client.set("lock", 1, nx=True, px=20_000):
                time.sleep(0.01)
            client.set("count", int(client.get("count") or 0) + 1)
            client.delete("lock")

    in_all(lab, count)
    eventually(lambda: [client.get("count") for client in lab.clients()] == [b"9"] * 3)


def test_each_job_is_popped_once(lab):
    lab.clients()[1].rpush("jobs", *range(ROUNDS))
    eventually(lambda: all(client.llen("jobs") == ROUNDS for client in lab.clients()))
    popped = in_all(lab, lambda client: [int(job) for _, job in iter(lambda: client.blpop("jobs", 0.5), None)])
    assert sorted(job for jobs in popped for job in jobs) == [*range(ROUNDS)]


def test_a_script_and_a_watch_keep_their_limits(lab):
    script = "local n = redis.call('incr', KEYS[1]) return n <= 5 and 1 or 0"
    assert sum(in_all(lab, lambda client: sum(client.eval(script, 1, "limit") for _ in range(4)))) == 5

    def add_one(pipe):
        value = int(pipe.get("sum") or 0)
        pipe.multi()
        pipe.set("sum", value + 1)

    in_all(lab, lambda client: client.transaction(add_one, "sum"))
    eventually(lambda: [client.get("sum") for client in lab.clients()] == [b"3"] * 3)


def test_http_pops_a_job_once(lab):
    def pop(region):
        url = f"http://{HOST}:{lab.port(region, 'http')}/v1/keys/single/list/pop"
        try:
            with urllib.request.urlopen(urllib.request.Request(url, method="POST")) as response:
                return response.read().count(b"only-job")
        except urllib.error.HTTPError as error:
            with error:
                assert error.code == 404
                return 0

    lab.clients()[0].rpush("single", "only-job")
    eventually(lambda: all(client.llen("single") for client in lab.clients()))
    with ThreadPoolExecutor() as pool:
        assert sorted(pool.map(pop, lab.regions)) == [0, 0, 1]


def test_ordered_writes_do_not_undo_the_plain_writes_of_an_isolated_region(lab):
    region = homes(lab, lab.regions[0])[0]["region"]
    isolated = next(each for each in lab.regions if each != region)
    home, away = lab.client(region), lab.client(isolated)
    push = "return redis.call('rpush', KEYS[1], 'new')"

    def read(client):
        lists = [client.lrange(key, 0, -1) for key in ("purged", "drained")]
        return client.mget("session", "price", "lease"), lists, client.hgetall("user")

    assert away.set("lease", "first", nx=True, px=60_000)
    away.mset({"session": "old", "price": "old"})
    away.pipeline().rpush("purged", "old").rpush("drained", "old").hset("user", "name", "old").execute()
    eventually(lambda: all(client.exists("user") for client in lab.clients()))
    for other in set(lab.regions) - {isolated}:
        lab.control("cut", isolated, other)
    try:
        away.delete("session", "purged", "lease")
        away.set("price", "plain")
        away.ltrim("drained", 1, -1)
        away.hset("user", "role", "plain")

        assert home.set("session", "renewed", xx=True)
        assert home.set("price", "ordered", xx=True)
        assert home.eval(push, 1, "purged") == home.eval(push, 1, "drained") == 2
        assert home.pipeline().hsetnx("user", "role", "ordered").hset("user", "seen", 1).execute() == [1, 1]
        home.pexpire("lease", 1)
        eventually(lambda: home.set("lease", "second", nx=True))
    finally:
        lab.heal()
    user = {b"name": b"old", b"role": b"plain", b"seen": b"1"}
    expected = [None, b"plain", b"second"], [[], [b"new"]], user
    eventually(lambda: [read(client) for client in lab.clients()] == [expected] * 3, seconds=30)


@pytest.mark.parametrize("level", ["LOCAL_QUORUM", "GLOBAL_QUORUM"])
def test_wait_counts_only_the_regions_that_have_an_ordered_write(lab, level):
    home = homes(lab, lab.regions[0])[0]["region"]
    sender, third = (region for region in lab.regions if region != home)
    with redis.Redis(HOST, lab.port(sender), single_connection_client=True) as client:
        client.execute_command("EW.CONSISTENCY", level)
        eventually(lambda: client.set("awaited", 0, get=True) and client.wait(2, 1000) == 2, seconds=30)
    with redis.Redis(HOST, lab.port(sender), single_connection_client=True) as client:
        client.execute_command("EW.CONSISTENCY", level)
        lab.control("cut", home, third)
        try:
            assert client.set("awaited", level, xx=True)
            count = client.wait(2, 300)
            assert count == 1 or lab.client(third).get("awaited") == level.encode()
        finally:
            lab.heal()


@pytest.mark.soak
def test_status_names_the_cost_and_its_advice_ends_it(lab):
    away = next(region for region in lab.regions if region != homes(lab, lab.regions[0])[0]["region"])
    client, setting = lab.client(away), "buckets.login:.ordering=local"

    def advised():
        client.set("login:1", 1, nx=True)
        return setting in " ".join(json.loads(http_get(lab.port(away, "http"), "/v1/cluster")[1])["ordering"])

    eventually(advised, seconds=60)
    operate(lab, away, "config", "set", setting, "--yes")
    try:
        lab.cut_all()
        assert client.set("login:2", 1, nx=True)
        assert client.set("plain", 1)
        # Until the cut is noticed, the command is sent, and its outcome is unknown.
        with pytest.raises(redis.RedisError, match="home region"):
            client.set("lock:2", 1, nx=True)
    finally:
        lab.heal()


@pytest.mark.parametrize(
    ("sender", "use", "reply"),
    [
        (0, "redis.call('SELECT', 5) return redis.call('LPOP', KEYS[1])", b"ticket"),
        (2, "return redis.call('MOVE', KEYS[1], 5)", 0),
    ],
)
def test_a_script_that_writes_an_undeclared_key_of_another_home_is_ordered_with_it(lab, sender, use, reply):
    (first, second, _), client, key = lab.regions, lab.clients()[sender], f"tickets:{sender}"
    for which, region in (("all", first), ("5", second)):
        words = "home", "move", "--ordered", which, region
        eventually(lambda words=words: operate(lab, first, *words, check=False).returncode == 0, seconds=60)
    with redis.Redis(HOST, lab.port(second), db=5) as other:
        other.rpush(key, "ticket")
    assert client.eval(f"redis.call('INCR', KEYS[1]) {use}", 1, key) == reply
    assert {each["region"] for each in homes(lab, first)} == {first}
    assert client.get(key) == b"1"


def test_the_home_keeps_an_excluded_region_from_restricted_keys(lab):
    home, other, excluded = lab.regions
    rules = f"buckets.secret:.regions={home},{other}", f"databases.3.regions={home},{other}"
    for words in (["home", "move", "--ordered", "all", home], ["config", "set", *rules, "--yes"]):
        eventually(lambda words=words: operate(lab, home, *words, check=False).returncode == 0, seconds=60)
    client = lab.client(excluded)
    assert lab.client(other).set("secret:1", "value", nx=True)
    assert client.set("movable", 1, nx=True)
    with pytest.raises(redis.ResponseError, match="RESIDENCY"):
        client.eval("redis.call('SET', 'copy', redis.call('GET', ARGV[1])) return 1", 0, "secret:1")
    with pytest.raises(redis.ResponseError, match="RESIDENCY"):
        client.pipeline().move("movable", 3).execute()
    assert lab.client(home).mget("copy", "movable") == [None, b"1"]


def test_a_blocked_worker_outlives_the_homes_region(lab):
    lost, worker, producer = lab.regions
    eventually(lambda: operate(lab, worker, "home", "move", "--ordered", "all", lost, check=False).returncode == 0)
    eventually(lambda: lab.client(worker).set("probe", 1, get=True))

    def take():
        with redis.Redis(HOST, lab.port(worker)) as client:
            for _ in range(5):
                with suppress(redis.BusyLoadingError):
                    return client.blpop("work", 60)
        return None

    with ThreadPoolExecutor() as pool:
        taken = pool.submit(take)
        lab.control("kill", lost)
        lab.client(producer).rpush("work", "job")
        assert taken.result() == (b"work", b"job")
    assert homes(lab, worker)[0]["region"] != lost
