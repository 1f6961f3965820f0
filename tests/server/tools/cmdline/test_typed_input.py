"""Settings and commands as people type them, and users' text on a terminal."""

from __future__ import annotations

import logging
import sys
from collections.abc import Callable, Iterator
from pathlib import Path

import pytest

from everwrite.errors import ConfigError
from everwrite.server.common.settings.config import SETTINGS, Bucket, NodeConfig, load
from everwrite.server.common.settings.global_settings import parse_pairs
from everwrite.server.tools.cmdline import cli
from everwrite.server.tools.cmdline.support.logs import log_to_stderr
from everwrite.util.quantities import unit_of
from tests.cluster.processes import Node, running_node
from tests.server.services.web.test_app import call, raw
from tests.support import eventually
from tests.support.doubles.fake_node import FakeNode

Run = Callable[..., tuple[int, str]]

HOSTILE = "a\x1b[2J\x1b]0;title\x07\r\nb"
ESCAPED = r"a\x1b[2J\x1b]0;title\x07\r\nb"
TYPED = {
    "durability": ("Interval", "interval"),
    "consistency": ("global_quorum", "GLOBAL_QUORUM"),
    "topology": ("Hub: local", "hub: local"),
    "memtable_bytes": ("128MB", 128 << 20),
    "block_cache_bytes": ("1GiB", 1 << 30),
    "link_bytes_per_second": ("2MB/s", 2 << 20),
    "request_timeout_ms": ("3s", 3000),
    "log_keep_seconds": ("5m", 300),
    "client_address": ("redis://db1:7000/0", "db1:7000"),
}


def test_flags_variables_and_files_accept_the_same(tmp_path: Path) -> None:
    typed = {name: text for name, (text, _) in TYPED.items()}
    expected = NodeConfig(**{name: value for name, (_, value) in TYPED.items()})
    file = tmp_path / "node.toml"
    file.write_text("".join(f'{name} = "{text}"\r\n' for name, text in typed.items()), encoding="utf-8-sig")
    assert load(file).config == expected
    assert load(flags=typed).config == expected
    assert load(environment={f"EVERWRITE_{name.upper()}": text for name, text in typed.items()}).config == expected


def test_choices_in_lists_and_tables(tmp_path: Path) -> None:
    buckets = (Bucket("A:", "LOCAL_QUORUM", policy="siblings"),)
    config = load(flags={"buckets": "A:=local-quorum+Siblings", "roles": "Data, API", "admit_all": "Yes"}).config
    assert (config.buckets, config.roles, config.admit_all) == (buckets, ("data", "api"), True)
    file = tmp_path / "node.toml"
    file.write_text('[[buckets]]\nprefix = "A:"\nconsistency = "local_quorum"\npolicy = "SIBLINGS"\n')
    assert load(file).config.buckets == buckets


def test_every_size_and_duration_setting_takes_its_own_units_only() -> None:
    for setting in SETTINGS:
        if (unit := unit_of(setting.path)) is None or "." in setting.path:
            continue
        right, wrong = ("32MB", "2s") if unit.metavar == "SIZE" else ("2s", "32MB")
        assert getattr(load(flags={setting.path: right}).config, setting.path) in (32 << 20, 2, 2000)
        with pytest.raises(ConfigError, match=f'{setting.flag} = "{wrong}": must be .*{unit.example}'):
            load(flags={setting.path: wrong})
    with pytest.raises(ConfigError, match="whole number"):
        load(flags={"log_keep_seconds": "500ms"})


def test_cluster_settings_are_stored_in_the_spelling_that_older_nodes_know() -> None:
    pairs = ["buckets.A.consistency=local_quorum", "buckets.A.policy=LWW", "features.alerts=No"]
    pairs += ["replication.topology=HUB: eu", "nodes.eu/a.roles=Data+API"]
    assert list(parse_pairs(pairs).values()) == ["LOCAL_QUORUM", "lww", False, "hub: eu", "data+api"]


def test_http_parameters() -> None:
    node = FakeNode()
    assert call(node, "PUT", "/v1/keys/a?ttl=5m&consistency=Local-Quorum", b"v") == (204, None)
    assert node.intake.commands[0][0] == [b"SET", b"a", b"v", b"EX", b"300"]
    assert raw(node, "GET", "/v1/keys/a?max_staleness=2s")[0] == 200
    assert call(node, "PUT", "/v1/keys/a?ttl=500ms", b"v")[0] == 400


@pytest.fixture
def run(monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]) -> Run:
    def command(*words: str) -> tuple[int, str]:
        monkeypatch.setattr(sys, "argv", ["everwrite", *words])
        with pytest.raises(SystemExit) as caught:
            cli.main()
        return int(str(caught.value.code)), "".join(capsys.readouterr())

    return command


def test_kubernetes_links_are_ignored_and_a_guessed_port_is_reported(run: Run, monkeypatch: pytest.MonkeyPatch) -> None:
    for service in ("", "HTTP_", "REDIS_", "PEER_", "DNS_", "US_EAST_"):
        monkeypatch.setenv(f"EVERWRITE_{service}PORT", "tcp://10.0.0.1:7000")
    status, plain = run("config", "show")
    assert (status, "http_port = 7380" in plain, "warning" in plain) == (0, True, False)
    monkeypatch.setenv("EVERWRITE_PORT", "7379")
    status, text = run("config", "show")
    assert status == 0
    assert 'warning: environment: EVERWRITE_PORT = "7379" is ignored' in text
    assert "EVERWRITE_REDIS_PORT" in text


@pytest.mark.parametrize(
    ("address", "message"),
    [
        ("redis://127.0.0.1:1/0", "not its Redis port"),
        ("user:secret@127.0.0.1:1", "***@127.0.0.1:1"),
        ("ftp://127.0.0.1:1", "must be HOST:PORT or http://HOST:PORT"),
        ("http://user:secret@127.0.0.1:1", "no user, password or path"),
        ("http://127.0.0.1:1/v1", "no user, password or path"),
    ],
)
def test_a_wrong_node_url_is_a_usage_error(run: Run, address: str, message: str) -> None:
    status, text = run("status", "--node", address)
    assert (status, message in text, "secret" in text) == (2, True, False)


def test_logs_escape_messages_and_tracebacks(
    monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    level = logging.root.level
    with monkeypatch.context() as patch:
        patch.setattr(logging.root, "handlers", [])
        log_to_stderr()
        logging.getLogger("everwrite").error("reason: %s", HOSTILE, exc_info=ValueError("\x1b[2J"))
    logging.root.setLevel(level)
    first, second = capsys.readouterr().err.splitlines()
    assert first.endswith(f"reason: {ESCAPED}")
    assert second == r"ValueError: \x1b[2J"


@pytest.fixture
def node(tmp_path: Path) -> Iterator[Node]:
    with running_node(tmp_path, "--durability=OS", "--memtable-bytes=8MB") as node:
        yield node.wait_ready()


@pytest.mark.slow
def test_prefixes_and_reasons_are_printed_escaped(run: Run, node: Node) -> None:
    def output(*words: str) -> str:
        status, text = run(*words, "--node", f"http://127.0.0.1:{node.http_port}/")
        assert text.replace("\n", "").isprintable(), text
        return text if status == 0 else f"failed: {text}"

    assert f"{ESCAPED}  siblings" in output("bucket", "set", HOSTILE, "policy=Siblings")
    for words in (("config", "get"), ("config", "history"), ("config", "diff"), ("home", "move", HOSTILE, "local")):
        assert ESCAPED in output(*words)
    assert ESCAPED in output("bucket", "set", HOSTILE, "policy=custom")
    assert "counts as unhealthy" in output("region", "fail", "local", "--force", "--reason", HOSTILE)
    eventually(lambda: ESCAPED in output("status"))
    assert "\\u001b" in output("ownership", "--output", "JSON")
    assert "\x1b" not in node.background.output()
