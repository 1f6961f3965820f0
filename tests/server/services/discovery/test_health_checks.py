"""PING as a health check. tests/cluster/clients/test_failover_clients.py has whole regions and a real client."""

from types import SimpleNamespace

import pytest
import trio

from everwrite.server.control.region_health.health import FIRST_SECONDS, Finding, Health, HealthReport, State
from everwrite.server.services.discovery import health_checks
from everwrite.server.services.discovery.health_checks import HealthChecks, region_refusal
from tests.server.commands.auth.conftest import running
from tests.support import eventually
from tests.support.ports import free_base
from tests.support.serving import Peer

PONG = b"+PONG\r\n"
FAILED = b"-UNAVAILABLE health check failed: the disk hangs\r\n"
HEALTHY, DEGRADED, UNHEALTHY, RECOVERING = State


@pytest.mark.parametrize(
    ("own", "other", "drained", "refusal"),
    [
        (HEALTHY, UNHEALTHY, {}, ""),
        (DEGRADED, HEALTHY, {"b": "a"}, ""),
        (HEALTHY, HEALTHY, {"a": "b"}, "region a is drained to b"),
        (HEALTHY, UNHEALTHY, {"a": "b"}, "region a is drained to b"),
        (UNHEALTHY, UNHEALTHY, {}, "region a is unhealthy"),
        (RECOVERING, DEGRADED, {}, "region a is recovering"),
        (RECOVERING, UNHEALTHY, {}, ""),
        (RECOVERING, RECOVERING, {}, ""),
        (RECOVERING, HEALTHY, {"b": "a"}, ""),
    ],
)
def test_which_regions_send_their_clients_away(own, other, drained, refusal):
    assert region_refusal("a", {"a": own, "b": other}, drained) == refusal


def started_node():
    health = Health("a", "1", trio.current_time())
    health.look(trio.current_time(), ["a", "b"])

    def report(node, regions, **fields):
        health.heard(trio.current_time(), HealthReport("a", node, True, Finding.WELL, (), 0.0, regions, {}, **fields))

    def report_of_b(verdict, **fields):
        health.heard(trio.current_time(), HealthReport("b", "1", True, Finding.WELL, (), 0.0, {}, verdict, **fields))

    return SimpleNamespace(report=report, report_of_b=report_of_b, refusal=HealthChecks(health, dict, list).refusal)


@pytest.mark.trio
async def test_a_restarted_node_fails_until_it_knows_that_it_has_caught_up(autojump_clock):
    node = started_node()
    assert node.refusal() == "the node is starting"
    node.report("1", {})
    assert node.refusal().endswith("has not heard from b")
    node.report("1", {"b": Finding.WELL}, lacks=("b",))
    assert node.refusal().endswith("it still lacks writes from b")
    node.report("1", {"b": Finding.WELL})
    node.report_of_b({"a": Finding.DOWN})
    assert node.refusal().endswith("do not count a as healthy yet")
    node.report_of_b({"a": Finding.WELL}, recovering=("a",))
    assert node.refusal().endswith("do not count a as healthy yet")
    node.report_of_b({"a": Finding.WELL})
    assert node.refusal() == ""
    node.report("1", {"b": Finding.WELL}, lacks=("b",))
    assert node.refusal() == "", "from now on it is the other region that returns"


@pytest.mark.trio
async def test_a_dead_region_delays_a_node_only_until_a_neighbour_or_a_timeout_says_so(autojump_clock):
    alone, with_neighbour = started_node(), started_node()
    alone.report("1", {})
    with_neighbour.report("1", {})
    with_neighbour.report("2", {"b": Finding.DOWN})
    assert with_neighbour.refusal() == ""
    assert alone.refusal()
    await trio.sleep(FIRST_SECONDS)
    assert alone.refusal() == ""


@pytest.mark.trio
async def test_a_paused_node_refuses_the_client_whose_check_was_its_last_act(mock_clock):
    mock_clock.rate = 1.0
    health = Health("a", "1", trio.current_time())
    health.look(trio.current_time(), ["a", "b"])
    checks = HealthChecks(health, dict, list)
    client = SimpleNamespace(checks_health=True, address="10.0.0.9:50000", name="ew.failover", lib_name="")
    mock_clock.jump(FIRST_SECONDS)
    assert checks.ping(client, [b"PING"]) == "PONG"
    mock_clock.jump(60)
    assert "region a was cut off" in str(checks.ping(client, [b"PING"]))


@pytest.fixture(scope="module")
def unready(tmp_path_factory):
    with running(tmp_path_factory.mktemp("unready"), sentinel_port=free_base([1]) + 1) as server:
        with server.connect() as peer:
            peer.ask("CLIENT", "SETNAME", "ew.failover")
            eventually(lambda: peer.ask("PING") == PONG)
        server.call(server.node.failover.ready_checks.append, lambda: ["the disk hangs"])
        yield server


@pytest.mark.parametrize(
    ("name", "reply"),
    [("ew.failover", FAILED), ("ew.failover:shop", FAILED), ("", PONG), ("failover", PONG), ("ew.failovers", PONG)],
)
def test_only_a_connection_with_the_name_is_told(unready, name, reply):
    with unready.connect() as by_setname, unready.connect() as by_hello:
        by_setname.ask("CLIENT", "SETNAME", name)
        by_hello.ask("HELLO", 3, "SETNAME", name)
        assert by_setname.ask("PING") == by_hello.ask("PING") == reply


@pytest.mark.parametrize("command", ["RESET", "CLIENT SETNAME shop", "HELLO 2 SETNAME shop"])
def test_the_check_ends_with_the_name(unready, command):
    with unready.connect() as peer:
        peer.ask("CLIENT", "SETNAME", "ew.failover")
        peer.ask(*command.split())
        assert peer.ask("PING") == PONG


def test_other_commands_and_forms_of_ping_are_served(unready):
    with unready.connect() as peer, Peer(unready.node.ports["sentinel"]) as of_sentinel:
        errors = unready.call(unready.node.redis.frontend.reply_counts.errors)
        for each in (peer, of_sentinel):
            each.ask("CLIENT", "SETNAME", "ew.failover")
        assert of_sentinel.ask("PING") == PONG
        peer.send(b"SET key 1\r\nPING\r\nGET key\r\nPING text\r\nMULTI\r\nPING\r\nEXEC\r\n")
        expected = [b"+OK\r\n", FAILED, b"$1\r\n1\r\n", b"$4\r\ntext\r\n", b"+OK\r\n", b"+QUEUED\r\n", b"*1\r\n" + PONG]
        assert [peer.reply() for _ in expected] == expected
        assert peer.ask("EVAL", "return redis.call('PING')", 0) == PONG
        assert unready.call(unready.node.redis.frontend.reply_counts.errors) == errors


def library(server, name, version):
    peer = server.connect()
    for words in ("SETNAME", "ew.failover"), ("SETINFO", "LIB-NAME", name), ("SETINFO", "LIB-VER", version):
        peer.ask("CLIENT", *words)
    return peer


def test_jedis_is_told_on_its_checking_connection_and_not_before_a_pipeline(unready):
    with library(unready, "jedis", "8.0.2") as checking, library(unready, "jedis", "8.0.2") as pooled:
        assert [checking.ask("PING") for _ in range(3)] == [PONG, FAILED, FAILED]
        assert pooled.ask("PING") == PONG
        pooled.ask("GET", "key")
        assert [pooled.ask("PING") for _ in range(3)] == [PONG] * 3
    with library(unready, "jedis", "8.0.2") as idle:
        for _ in range(10):
            idle.ask("GET", "key")
        assert [idle.ask("PING") for _ in range(3)] == [PONG] * 3


@pytest.mark.parametrize(
    ("name", "version", "reply"),
    [("redis-py", "8.2.1", PONG), ("redis-py", "7.1.0", FAILED), ("node-redis", "6.4.0", FAILED)],
)
def test_a_data_connection_is_told_only_if_its_library_has_no_other(unready, monkeypatch, name, version, reply):
    monkeypatch.setattr(health_checks, "NEW_SECONDS", 3600)
    with library(unready, name, version) as checking:
        assert [checking.ask("PING") for _ in range(2)] == [FAILED] * 2
    monkeypatch.setattr(health_checks, "NEW_SECONDS", 0)
    with library(unready, name, version) as idle:
        for _ in range(2):
            idle.ask("GET", "key")
            assert idle.ask("PING") == reply


def test_a_resp3_subscriber_is_told_too(unready):
    with unready.connect() as peer:
        peer.ask("HELLO", 3, "SETNAME", "ew.failover")
        peer.ask("SUBSCRIBE", "news")
        assert peer.ask("PING") == FAILED
