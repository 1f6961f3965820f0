"""What monitoring tools and operators call: CONFIG, INFO, SLOWLOG, LATENCY, MONITOR, CLIENT, ACL and the refusals."""

from __future__ import annotations

import random
import re
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
import redis

from everwrite.server.commands.handlers.command_table import BY_NAME
from everwrite.server.common.util.stalls import Stalls
from everwrite.server.services.admin import keyspace_info
from everwrite.server.services.admin.diagnostics import LatencySpikes, redacted
from everwrite.server.services.admin.parameters import ALIASES, INERT
from everwrite.server.services.admin.server_commands import REFUSALS
from tests.support import eventually
from tests.support.differential import Both, Error, decode
from tests.support.regions import Region, regions
from tests.support.serving import request, served

SCRIPTS = {
    "config": """
        config set hash-max-ziplist-entries 7 ZSET-max-listpack-value 1kb / config get hash-max-listpack-entries
        ~~ config get zset-max-*-value hash-max-*-entries / config set hash-max-listpack-entries 9 hz x
        config get hash-max-listpack-entries / config set hash-max-listpack-entries 512 zset-max-listpack-value 64
        config set hz 10 hz 10 / config set nosuch 1 / config set hz 10 foo / config set hz / config set hz -1
        config set hash-max-listpack-value 1x / config set activedefrag maybe / config set slowlog-max-len x
        config set slowlog-log-slower-than -2 / config set latency-monitor-threshold -1 / config set save ""
        config set maxmemory 0 maxmemory-policy noeviction / config get databases / config rewrite / config resetstat
        config resetstat x / ~~ config get slowlog* latency-monitor-threshold / config get nosuch
        """,
    "logs": """
        slowlog reset / slowlog len / slowlog get / slowlog get -1 / slowlog get -2 / slowlog get x / slowlog foo
        slowlog / latency reset / latency reset a b / latency latest / latency history command / latency graph command
        latency histogram nosuch / latency foo / latency history
        """,
    "client": """
        client no-evict on / client no-evict off / client no-touch x / client reply on / client reply x / client unpause
        client kill id 0 / client kill id 99999999 / client kill type foo / client kill type master / client kill a:1
        client kill user nobody / client kill skipme maybe / client kill laddr a:1 user default / client kill foo bar
        client kill maxage 1000000 / client kill maxage x / client kill maxage 0 / client kill id 1 type
        client list type foo / client list type replica / client list id x / client list id 99999999 / client list foo
        client setinfo foo bar / client setinfo lib-name "a b"
        """,
    "server": """
        role / readonly / readwrite / asking / bgsave foo / acl whoami / acl users / acl cat nosuch
        acl getuser nobody / acl genpass 0 / acl genpass x / acl log reset / acl log / acl log x / acl foo
        acl dryrun default get k / acl dryrun default get / acl dryrun default nosuch / acl dryrun nobody get k
        waitaof 0 0 0 / waitaof 2 0 0 / waitaof 0 -1 0 / waitaof 0 0 -1 / ~ acl cat set
        """,
}


@pytest.mark.parametrize("subject", SCRIPTS)
def test_replies_are_those_of_redis(both: Both, subject: str) -> None:
    both.run(SCRIPTS[subject])


def test_encoding_thresholds_have_the_defaults_of_redis(both: Both) -> None:
    both.compare("config", "get", *INERT, *(name for name in ALIASES if "commandlog" not in name), unordered=2)


def test_slow_log_entries_are_those_of_redis(both: Both) -> None:
    both.run("client setname me / config set slowlog-log-slower-than 0 slowlog-max-len 5 / slowlog reset")
    try:
        both.compare("rpush", "l", *range(40))
        both.compare("set", "k", "v" * 200)
        both.run("auth default secret / ! hello 4 / get k")
        ours, theirs = both.ask("slowlog", "get", 6)
    finally:
        both.run("config set slowlog-log-slower-than 10000 slowlog-max-len 128 / slowlog reset")
    assert [(entry[3], entry[5]) for entry in ours] == [(entry[3], entry[5]) for entry in theirs]
    assert [entry[0] - ours[-1][0] for entry in ours] == [4, 3, 2, 1, 0]
    assert ours[0][4] == b"127.0.0.1:%d" % both.ours.sock.getsockname()[1]


def test_monitor_lines_are_those_of_redis(both: Both) -> None:
    monitor = both.another()
    monitor.compare("monitor")
    both.run("""
        set k "a\\"b\\\\c\\r\\n\\x00\\xff'" / nosuch / get / config get hz / auth default secret / select 3 / GeT k
        ! hello 2 auth default secret setname me
        """)
    for _ in range(5):
        lines = [peer.reply() for peer in (monitor.ours, monitor.theirs)]
        ours, theirs = (re.sub(rb"^\+\d+\.\d{6} \[\d+ 127\.0\.0\.1:\d+\]", b"", line) for line in lines)
        assert ours == theirs
    assert b" [3 " in lines[0]


@pytest.fixture
def node(tmp_path: Path) -> Iterator[Region]:
    with regions(tmp_path, 1) as (region,):
        yield region


def info(node: Region, *sections: str) -> dict[str, Any]:
    with redis.Redis(port=node.host.port) as client:
        return dict(client.info(*sections))


def test_a_monitor_costs_nothing_once_it_has_gone(node: Region) -> None:
    stats = node.host.frontend.command_stats
    with node.host.connect() as monitor:
        assert monitor.ask("monitor") == b"+OK\r\n"
        assert b"flags=O " in node("client", "list")
        monitor.send(request("reset"))
        while monitor.reply() != b"+RESET\r\n":
            pass
        assert not stats.monitored
        monitor.ask("monitor")
    eventually(lambda: node("ping") and not stats.monitored)


@pytest.mark.parametrize(
    "command",
    ["AUTH ? ?", "hello 3 AUTH ? ? setname n", "config set hz 1 requirepass ?", "acl setuser ? ?", "set auth auth"],
)
def test_passwords_are_redacted(command: str) -> None:
    assert b" ".join(redacted(command.encode().split())) == command.replace("?", "(redacted)").encode()


def test_statistics_by_command_and_error(node: Region) -> None:
    for words in (["set", "k", "v"], ["get", "k"], ["get"], ["incr", "k"], ["lpop", "k"], ["nosuch"], ["select", "x"]):
        node(*words)
    counts = {
        name.removeprefix("cmdstat_"): (each["calls"], each["rejected_calls"], each["failed_calls"])
        for name, each in info(node, "commandstats").items()
    }
    assert counts.items() >= {"set": (1, 0, 0), "get": (1, 1, 0), "incr": (1, 0, 1), "select": (1, 0, 1)}.items()
    errors = info(node, "errorstats")
    assert (errors["errorstat_ERR"]["count"] >= 4, errors["errorstat_WRONGTYPE"]) == (True, {"count": 1})
    assert set(info(node, "latencystats")["latency_percentiles_usec_get"]) == {"p50", "p99", "p99.9"}
    name, (_, calls, _, buckets) = node("latency", "histogram", "GET")
    assert (name, calls, buckets[1:]) == (b"get", 1, [1])
    processed = node.host.frontend.statistics()["commands_processed"]
    assert node("config", "resetstat") == b"OK"
    assert b"total_commands_processed:1\r\n" in node("info", "stats")
    assert b"cmdstat_get" not in node("info", "commandstats")
    assert node.host.frontend.statistics()["commands_processed"] > processed


def test_latency_spikes(node: Region) -> None:
    node.run("config set latency-monitor-threshold 1 slowlog-log-slower-than -1")
    node("rpush", "l", *range(20_000))
    [(event, _, latest, worst), *_] = sorted(node("latency", "latest"))
    assert (event, 1 <= latest <= worst, node("slowlog", "len")) == (b"fast-command", True, 0)
    assert node("latency", "graph", event).startswith(b"fast-command - high ")
    assert b"fast-command" in node("latency", "doctor")
    assert (node("latency", "reset", event), node("latency", "history", event)) == (1, [])


def test_a_second_keeps_its_worst_spike() -> None:
    spikes = LatencySpikes(Stalls())
    spikes.threshold_ms = 5
    for seconds, milliseconds in ((1, 9), (1, 6), (2, 4), (3, 5)):
        spikes.add("command", seconds, milliseconds)
    client: Any = None
    assert spikes.handlers()["latency|history"](client, [b"latency", b"history", b"command"]) == [[1, 9], [3, 5]]
    assert spikes.handlers()["latency|latest"](client, []) == [["command", 3, 5, 9]]


def test_keyspace_by_database(node: Region) -> None:
    node.run("set a 1 ex 100 / set b 1 ex 300 / sadd c 1 / set d 1 ex 9 / del d / select 5 / set a 1")
    found = info(node, "keyspace")
    assert {name: (each["keys"], each["expires"]) for name, each in found.items()} == {"db0": (3, 2), "db5": (1, 0)}
    assert 150_000 < found["db0"]["avg_ttl"] <= 200_000


def test_a_large_keyspace_is_counted_over_several_calls(node: Region, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(keyspace_info, "KEYS_PER_CALL", 10)
    monkeypatch.setattr(keyspace_info, "PAUSE_SECONDS", 0)
    node.pipeline([("set", f"{number:02}", 1, *(("ex", 1000) if number < 10 else ())) for number in range(25)])
    assert [info(node, "keyspace")["db0"]["expires"] for _ in range(4)] == [25, 12, 10, 10]


def test_large_values_are_counted_over_several_calls(node: Region, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(keyspace_info, "PAUSE_SECONDS", 0)
    node.pipeline([("set", number, bytes(2 << 20), *(("ex", 1000) if number < 2 else ())) for number in range(4)])
    assert [info(node, "keyspace")["db0"]["expires"] for _ in range(3)] == [4, 2, 2]


def test_fixed_parameters_say_why(node: Region) -> None:
    assert node("config", "set", "hz", 20, "appendonly", "no").endswith(b"always writes its log")
    assert node("config", "get", "hz") == [b"hz", b"10"]


def test_saving_syncs_the_log(node: Region, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("everwrite.server.services.admin.info.SAMPLE_SECONDS", 3600)

    def durable() -> bool:
        figures = node.store.stats()
        return figures["log_durable"] == figures["log_end"]

    running = "rdb_bgsave_in_progress", "aof_rewrite_in_progress"
    for command, reply in (("save", b"OK"), ("bgsave", b"Background saving started"), ("bgrewriteaof", b"Background")):
        node("set", "k", command)
        assert node(command).startswith(reply)
        eventually(lambda: not any(info(node)[name] for name in running))
        assert durable()
    assert node("lastsave") == info(node, "persistence")["rdb_last_save_time"]
    assert b"durability" in node("waitaof", 1, 0, 0)


def test_forced_compaction_returns_tables_and_log(node: Region) -> None:
    node("set", "kept", "value")
    node("set", "large", random.Random(1).randbytes(1 << 20))
    assert node("ew.compact") == b"OK"
    assert node.store.stats()["table_bytes"] > 1 << 20
    node("del", "large")
    assert node("ew.compact") == b"OK"
    assert node.store.stats()["table_bytes"] < 1 << 16
    assert node.store.stats()["log_bytes"] > 1 << 20
    assert node("ew.compact", "truncate") == b"OK"
    assert node.store.stats()["log_bytes"] < 1 << 16
    assert node("get", "kept") == b"value"
    assert b"syntax" in node("ew.compact", "everything")


def test_waitaof_with_synced_writes(tmp_path: Path) -> None:
    with served(tmp_path, "always") as host, host.connect() as peer:
        assert decode(peer.ask("waitaof", 1, 0, 0)) == [1, 0]


def test_what_makes_no_sense_here_says_so(node: Region) -> None:
    for name, text in REFUSALS.items():
        words = name.split("|")
        reply = node(*words, *["1"] * (abs(BY_NAME[name].arity) - len(words)))
        assert (type(reply), reply.decode()) == (Error, text)
    assert node("lolwut").startswith(b"Everwrite ")


def test_redis_py_parses_the_replies(node: Region) -> None:
    with redis.Redis(port=node.host.port, decode_responses=True) as client:
        assert client.config_set("slowlog-log-slower-than", 0)
        with client.monitor() as monitor:
            node("get", "k")
            assert monitor.next_command()["command"] == "get k"
        assert client.slowlog_get(1)[0]["duration"] >= 0
        assert client.client_info()["multi"] == -1
        assert client.acl_getuser("default")["enabled"]
        assert (client.acl_whoami(), len(client.acl_genpass(9)), "list" in client.acl_cat()) == ("default", 3, True)
        assert client.client_kill_filter(_type="normal") >= 1
        assert node.peer.ended()
        assert client.ping()
