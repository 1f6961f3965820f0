"""The CLI, the pollers and the Python clients against a node that requires a password and TLS."""

import json
import pickle
import ssl
import subprocess
import sys
from types import SimpleNamespace

import anyio
import click
import pytest
import trio
import trustme

from everwrite.client import AsyncClient, Client
from everwrite.errors import AuthenticationError, ConfigError, EverwriteError
from everwrite.server.common.settings.node_config import Tls
from everwrite.server.common.util.http_client import Endpoint
from everwrite.server.control.region_health.alert_delivery import Alerts
from everwrite.server.control.traffic import polling
from everwrite.server.control.traffic.health import told_by
from everwrite.server.control.traffic.polling import WEIGHTS, ask
from everwrite.server.control.traffic.weights import told_weights
from everwrite.server.tools.cmdline import cli
from everwrite.server.tools.cmdline.support.login import Login
from tests.cluster.processes import program
from tests.server.commands.auth.conftest import PASSWORD, running


@pytest.fixture(scope="module")
def node(tmp_path_factory):
    """A node with a password, TLS and client certificates, and the user `app`."""
    folder = tmp_path_factory.mktemp("tls tools")
    files = SimpleNamespace(**{name: folder / name for name in ("ca", "server", "cert", "key", "password", "other")})
    authority = trustme.CA()
    authority.cert_pem.write_to_path(files.ca)
    trustme.CA().cert_pem.write_to_path(files.other)
    authority.issue_cert("127.0.0.1").private_key_and_cert_chain_pem.write_to_path(files.server)
    client = authority.issue_cert("client.example")
    client.cert_chain_pems[0].write_to_path(files.cert)
    client.private_key_pem.write_to_path(files.key)
    files.password.write_text(f"{PASSWORD}\n")
    with running(folder, password_file=files.password, tls=Tls(cert=files.server, key=files.server, ca=files.ca)) as up:
        ports = up.node.ports
        found = SimpleNamespace(
            files=files,
            ports=ports,
            region=up.node.config.region,
            redis=f"127.0.0.1:{ports['redis']}",
            http=f"127.0.0.1:{ports['http']}",
            tls={"ssl_ca_certs": files.ca, "ssl_certfile": files.cert, "ssl_keyfile": files.key},
            flags=[f"--tls-ca={files.ca}", f"--tls-cert={files.cert}", f"--tls-key={files.key}"],
            denied=lambda: up.node.redis.access.audit.counts.copy(),
        )
        with Client(found.redis, password=PASSWORD, timeout=60, **found.tls) as admin:
            admin.execute("ACL", "SETUSER", "app", "on", ">a/b@c", "~app:*", "+@read", "+@write", "+@connection")
            admin.execute("ACL", "SETUSER", "poller", "on", "nopass", "+info")
        yield found


@pytest.fixture
def run(monkeypatch, capsys):
    """Run the CLI with the password in its environment. Returns the exit status and all output."""
    monkeypatch.setenv("EVERWRITE_PASSWORD", PASSWORD)

    def run(*words):
        monkeypatch.setattr(sys, "argv", ["everwrite", *map(str, words)])
        with pytest.raises(SystemExit) as ended:
            cli.main()
        text = "".join(capsys.readouterr())
        assert "-secret" not in text
        return ended.value.code, text

    return run


def test_every_command_that_calls_a_node_has_the_login_options():
    def commands(group):
        for command in group.commands.values():
            yield from commands(command) if isinstance(command, click.Group) else [command]

    callers = [each for each in commands(cli.cli) if {"address", "nodes"} & {option.name for option in each.params}]
    assert len(callers) > 30
    for command in callers:
        names = [option.name for option in command.params]
        assert [names.count(name) for name in ("user", "password_file", "tls_ca", "tls_cert", "tls_key")] == [1] * 5


def test_the_cli_logs_in_and_explains_refusals(node, run, monkeypatch):
    share = ["share", f"--node=https://{node.http}", *node.flags]
    assert run(*share)[0] == 0
    status, text = run("share", "50", *share[1:], "--user=poller")
    assert (status, "permission denied" in text) == (1, True)
    status, text = run(*share, f"--tls-ca={node.files.other}")
    assert (status, "certificate is not trusted" in text) == (1, True)
    status, text = run("share", f"--node={node.http}")
    assert (status, "https://" in text) == (1, True)
    status, text = run(*share, "--tls-ca=/missing.pem")
    assert (status, "/missing.pem" in text) == (2, True)
    monkeypatch.setenv("EVERWRITE_PASSWORD", "wrong-secret")
    assert "invalid user or password" in run(*share)[1]
    monkeypatch.delenv("EVERWRITE_PASSWORD")
    assert "a password is required" in run(*share)[1]
    monkeypatch.setenv("EVERWRITE_PASSWORD_FILE", str(node.files.password))
    assert run(*share)[0] == 0


@pytest.mark.slow
def test_users_are_managed(node, run, tmp_path):
    at = [f"--node=rediss://{node.redis}", *node.flags]
    (file := tmp_path / "new").write_text("new-secret\n")
    assert run("user", "set", "new", "on", "~n:*", "+@all", "-hset", "--add-password-file", file, *at)[0] == 0
    shown = json.loads(run("user", "show", "new", "--output=json", *at, "--user=new", "--password-file", file)[1])
    assert (shown["enabled"], shown["keys"], shown["commands"]) == (True, "~n:*", "+@all -hset")
    assert "~n:* +@all -hset" in run("user", "list", *at)[1]
    assert run("user", "set", "new", ">typed-secret", *at)[0] == 2
    assert run("user", "set", "new", "--password=typed-secret", *at)[0] == 2
    assert "NOPERM" in run("user", "list", "--user=poller", *at)[1]
    assert "would delete user new" in run("user", "delete", "new", "--dry-run", *at)[1]
    assert "no user other" in run("user", "delete", "other", "--dry-run", *at)[1]
    assert run("user", "delete", "new", *at) == (0, "deleted user new\n")
    assert run("user", "show", "new", *at)[0] == 1


@pytest.mark.slow
@pytest.mark.parametrize("scheme", ["", "https://"])
def test_commands_that_use_the_redis_port_take_the_http_address(node, run, tmp_path, scheme):
    at = [f"--node={scheme}{node.http}", *node.flags]
    assert run("user", "list", *at) == run("user", "list", f"--node={node.redis}", *node.flags)
    assert "poller" in run("user", "list", *at)[1]
    assert run("export", tmp_path / "dump.rdb", *at)[0] == 0
    assert run("import", tmp_path / "dump.rdb", *at)[0] == 0
    status, text = run("import", tmp_path / "dump.rdb", f"--to={node.redis}", *at)
    assert (status, "--node cannot be combined with --to" in text) == (2, True)


def test_generated_configurations_use_tls_and_hold_no_password(node, run, tmp_path):
    at = [f"--node={node.http}", *node.flags, f"--password-file={node.files.password}"]
    bgp = ["--neighbor=192.0.2.1", "--local-address=192.0.2.2", "--local-as=1", "--peer-as=2", "--prefix=192.0.2.9/32"]
    text = run("config", "exabgp", *at, *bgp)[1]
    assert all(f'"{word}"' in text for word in (f"--node=https://{node.http}", *at[1:]))
    status, text = run("config", "haproxy", *at)
    assert (status, text.count("check-ssl verify required"), "mode http" in text) == (0, 2, False)
    (file := tmp_path / "haproxy.cfg").write_text(text)
    subprocess.run([program("haproxy", "haproxy"), "-c", "-f", file], check=True, capture_output=True)


def test_pollers_need_only_info_and_log_a_refusal_once(node, run, caplog, monkeypatch):
    assert run("config", "set", f"regions.{node.region}.weight=3", f"--node={node.http}", *node.flags)[0] == 0
    monkeypatch.setattr(polling, "ANSWER_SECONDS", 60)
    monkeypatch.setattr(polling, "REFUSED_SECONDS", 60)
    pauses = []

    async def sleep(seconds):
        pauses.append(seconds)

    monkeypatch.setattr(polling, "trio", SimpleNamespace(sleep=sleep, open_nursery=trio.open_nursery))
    tls = Login(tls_ca=node.files.ca, tls_cert=node.files.cert, tls_key=node.files.key).tls
    poller = Endpoint("127.0.0.1", node.ports["http"], tls, Login(user="poller").credentials)
    _, weights = trio.run(ask, poller, "/v1/health", WEIGHTS)
    assert told_weights(weights)[1] == {node.region: 3}
    source = told_by(poller._replace(credentials=None))
    for _ in range(2):
        with pytest.raises(PermissionError):
            trio.run(source)
    assert caplog.text.count("event=node_refuses") == 1
    assert pauses == [60]


@pytest.mark.parametrize("setting", ["password_file", "tls.cert"])
def test_the_lab_refuses_settings_that_would_lock_it_out(run, tmp_path, setting):
    status, text = run("lab", "--data", tmp_path, "--set", f"{setting}=file")
    assert (status, "without a password or TLS" in text) == (2, True)


def test_a_rotated_password_file_is_followed(tmp_path):
    (file := tmp_path / "password").write_text("old\n")
    login = Login(password_file=file)
    assert login.credentials() == ("default", b"old")
    file.write_text("")
    assert login.credentials() == ("default", b"old")
    file.write_text("new\nold\n")
    assert login.credentials() == ("default", b"new")


def test_an_alert_command_does_not_inherit_the_password(monkeypatch, tmp_path):
    monkeypatch.setenv("EVERWRITE_PASSWORD", PASSWORD)
    assert trio.run(Alerts(f"sh -c 'env > {tmp_path}/env'", "").send, {})
    inherited = (tmp_path / "env").read_text()
    assert ("PATH=" in inherited, PASSWORD in inherited) == (True, False)


def test_a_limited_user_works_over_tls_also_after_pickling(node):
    value, before = bytes(range(256)) * 8192, node.denied()["command"]
    made = Client(f"rediss://app:a%2Fb%40c@{node.redis}", timeout=60, **node.tls)
    with made, pickle.loads(pickle.dumps(made)) as client:
        session = client.session()
        session.put(b"app:big", value)
        assert session.get(b"app:big") == value
        assert client.counter(b"app:count").increment() == 1
        with pytest.raises(AuthenticationError, match="NOPERM"):
            client.get(b"other")
    assert node.denied()["command"] == before + 1  # INFO


@pytest.mark.parametrize("backend", ["trio", "asyncio"])
def test_the_async_client_sends_and_receives_at_once_over_tls(node, backend):
    async def main():
        async with AsyncClient(node.redis, username="app", password="a/b@c", timeout=60, **node.tls) as client:
            pipeline, value = client.pipeline(), b"v" * 500_000
            for _ in range(8):
                pipeline.put(b"app:async", value)
                pipeline.get(b"app:async")
            assert (await pipeline.run())[1::2] == [value] * 8

    anyio.run(main, backend=backend)


@pytest.mark.parametrize("password", [None, "wrong-secret"])
def test_a_failed_login_is_not_retried(node, password):
    with Client(node.redis, password=password, timeout=60, **node.tls) as client:
        with pytest.raises(AuthenticationError, match="WRONGPASS" if password else "NOAUTH"):
            client.get(b"key")
        assert client.statistics()["retries"] == 0


@pytest.mark.slow
def test_an_untrusted_certificate_is_named(node):
    options = {"password": PASSWORD, "timeout": 1.5, **node.tls, "ssl_ca_certs": node.files.other}

    async def main():
        async with AsyncClient(node.redis, **options) as client:
            await client.get(b"key")

    with Client(node.redis, **options) as client, pytest.raises(EverwriteError, match="certificate is not trusted"):
        client.get(b"key")
    with pytest.raises(EverwriteError, match="certificate is not trusted"):
        trio.run(main)


@pytest.mark.parametrize(
    ("url", "options", "message"),
    [
        ("rediss://a", {"ssl": False}, "contradicts"),
        ("rediss://a?ssl_ca_certs=/missing.pem", {}, "/missing.pem"),
        ("a", {"ssl": "no"}, "expected True"),
        ("a", {"ssl": ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT), "ssl_certfile": "cert.pem"}, "load"),
    ],
)
def test_wrong_tls_settings_are_refused(url, options, message):
    with pytest.raises(ConfigError, match=message):
        Client(url, **options)
