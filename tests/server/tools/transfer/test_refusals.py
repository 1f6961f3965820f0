"""Sources that refuse commands, cannot save, or have a newer format."""

import dataclasses
import subprocess

import pytest

from everwrite.errors import AuthenticationError, ConfigError
from everwrite.server.commands.rdb import values
from everwrite.server.tools.transfer.exporting import export_file
from everwrite.server.tools.transfer.report import Report
from tests.server.tools.transfer.conftest import SOURCE_OPTIONS, Transfer, local
from tests.server.tools.transfer.samples import fill, run
from tests.server.tools.transfer.test_servers import finish, restricted, stopped_at_a_checkpoint
from tests.server.tools.transfer.workload import write
from tests.support import eventually, free_port
from tests.support.differential import decode, redis_program, redis_server

pytestmark = pytest.mark.slow

# As in docs/reference/transfer.md.
READER = "-@all +@read +select +info +function|list"
FOLLOWER = f"{READER} +psync +replconf +multi +exec +command|getkeys"


@pytest.mark.parametrize(
    ("rules", "flag", "message"),
    [
        ("-@all +@read", "flush", r"\+select.*\+function"),
        ("-@all +@read +function|list +info", "verify_only", r"database 3 .*\+select"),
        ("-@all +@read +select", "verify", r"\+function\|list"),
        ("-@all +psync +replconf +ping", "follow", r"\+scan .*\+info .*\+multi \+exec"),
        ("-exec", "follow", r": \+exec$"),
        ("resetkeys ~text", "follow", r": ~\*$"),
        ("-psync resetkeys ~text", "flush", "NOPERM"),
    ],
)
def test_a_refusal_ends_the_import_before_it_writes(transfer, rules, flag, message):
    fill(transfer.theirs)
    run(transfer.ours, [["set", "mine", 1]])
    with restricted(transfer, *rules.split()), pytest.raises(AuthenticationError, match=message):
        transfer.from_server(allow_inexact=True, **{flag: True})
    assert decode(transfer.ours.ask("keys", "*")) == [b"mine"]


def test_the_documented_rights_at_the_cluster_suffice(transfer):
    fill(transfer.theirs)
    run(transfer.ours, [["acl", "setuser", "mover", "on", "nopass", "~*", "+@all", "-@admin"]])
    transfer.target = dataclasses.replace(transfer.target, credentials=lambda: ("mover", b"any"))
    with transfer.following(flush=True):
        write(transfer.theirs, 1, 100)
    finish(transfer)


def test_the_target_needs_select_only_for_other_databases(transfer):
    run(transfer.theirs, [["set", "key", 1]])
    run(transfer.ours, [["acl", "setuser", "zero", "on", "nopass", "~*", "+@all", "-select"]])
    transfer.target = dataclasses.replace(transfer.target, credentials=lambda: ("zero", b"any"))
    assert transfer.from_server().problems == []
    assert decode(transfer.ours.ask("get", "key")) == b"1"
    for flag in ("flush", "verify"):
        with pytest.raises(AuthenticationError, match=r"\+select"):
            transfer.from_server(**{flag: True})
    run(transfer.theirs, [["move", "key", 3]])
    for dry_run in (True, False):
        with pytest.raises(AuthenticationError, match=r"database 3 .*\+select"):
            transfer.from_server(dry_run=dry_run)


def test_the_rights_at_the_cluster_are_checked_too(transfer, tmp_path):
    fill(transfer.theirs)
    run(transfer.ours, [["set", "mine", 1], ["acl", "setuser", "weak", "on", "nopass", "~*", "+@all", "-hset"]])
    transfer.target = dataclasses.replace(transfer.target, credentials=lambda: ("weak", b"any"))
    with pytest.raises(AuthenticationError, match=r": \+hset$"):
        transfer.from_server(flush=True)
    run(transfer.ours, [["acl", "setuser", "weak", "-select"]])
    with pytest.raises(AuthenticationError, match=r"\+select"):
        export_file(transfer.target, tmp_path / "out.rdb", None, Report(print))
    assert (decode(transfer.ours.ask("keys", "*")), [*tmp_path.iterdir()]) == ([b"mine"], [])


@pytest.mark.parametrize("rules", [READER, FOLLOWER, f"{FOLLOWER} -dump"])
def test_the_documented_rights_suffice(transfer, rules):
    with restricted(transfer, *rules.split()):
        with transfer.following():
            fill(transfer.theirs)
            write(transfer.theirs, 1, 300)
        finish(transfer)


@pytest.mark.parametrize("following", [False, True])
def test_a_newer_format_is_read_with_ordinary_commands(transfer, monkeypatch, following):
    if following:
        stopped_at_a_checkpoint(transfer)
    fill(transfer.theirs)
    # The follower copies a key that gets its first TTL.
    run(transfer.theirs, [["pexpireat", key, 2**44] for key in decode(transfer.theirs.ask("keys", "*"))])
    with monkeypatch.context() as patch:
        patch.setattr(values, "REDIS_VERSION_MAX", 11)
        report = transfer.from_server()
    assert (report.method, report.problems) == ("psync" if following else "scan", [])
    assert transfer.from_server(verify_only=True).problems == []
    transfer.compare_databases()


@pytest.mark.parametrize("scan", [False, True])
def test_a_flush_starts_over_despite_a_checkpoint_and_a_dry_run_changes_nothing(transfer, scan):
    run(transfer.theirs, [["set", "theirs", 1]])
    with transfer.following(scan=scan):
        pass
    run(transfer.ours, [["set", "stray", 1]])
    before = transfer.host.store.last_timestamp
    assert transfer.from_server(scan=scan, dry_run=True).resumed
    report = transfer.from_server(scan=scan, flush=True, follow=True, dry_run=True, overwrite=True)
    assert (report.keys, report.would_delete, transfer.host.store.last_timestamp) == (1, 2, before)
    assert not transfer.from_server(scan=scan, flush=True, overwrite=True).resumed
    assert decode(transfer.ours.ask("keys", "*")) == [b"theirs"]


def test_scores_and_delivery_counts_are_exact_after_following(transfer):
    script = """zadd z 2 m 1e20 n / zincrby z 0.1 m / zincrby z 0.2 m / zincrby z -1e20 n / zadd z xx incr 0.1 n
        / zincrby z inf top / zincrby z 1 top / zadd z 1 incr 2 b / xadd x 1 f v / xgroup create x g 0
        / xreadgroup group g c streams x > / xreadgroup group g c streams x 0"""
    with transfer.following() as report:
        run(transfer.theirs, map(str.split, script.split("/")))
    assert (report.recopied, transfer.from_server(verify_only=True).problems) == (0, [])
    assert decode(transfer.ours.ask("xpending", "x", "g", "-", "+", 1))[0][3] == 2


@pytest.mark.parametrize(("diskless", "method"), [("yes", "psync"), ("no", "scan")])
def test_a_source_that_cannot_save_is_imported(transfer, tmp_path, diskless, method):
    options = *SOURCE_OPTIONS, "--save", "3600 1", "--repl-diskless-sync", diskless
    with redis_server(tmp_path, *options) as redis, Transfer(transfer.host, redis) as pair:
        (tmp_path / "dump.rdb").mkdir()
        run(pair.theirs, [["rpush", "key", 1], ["bgsave"]])
        eventually(lambda: pair.theirs.ask("ping").startswith(b"-MISCONF"))
        report = pair.from_server(verify=True)
        assert (report.method, report.keys, report.problems) == (method, 1, [])


def test_a_high_database_is_reported_also_without_info(transfer, tmp_path):
    with redis_server(tmp_path, "--databases", "50") as redis, Transfer(transfer.host, redis) as pair:
        run(pair.theirs, [["select", 49], ["set", "far", 1]])
        with restricted(pair, "-info"):
            with pytest.raises(ConfigError, match=r"does not count its commands.* add --verify"):
                pair.from_server(scan=True)
            assert [each["key"] for each in pair.from_server(scan=True, allow_inexact=True).problems] == ["far"]


def test_a_sentinel_is_no_source(transfer, tmp_path):
    transfer.redis.require_real()
    program = redis_program()
    transfer.source = local(free_port())
    config, log = tmp_path / "sentinel.conf", tmp_path / "log"
    config.write_text(f"bind 127.0.0.1\nport {transfer.source.port}\nlogfile {log}\n")
    run(transfer.ours, [["set", "mine", 1]])
    with subprocess.Popen([program, config, "--sentinel"], cwd=tmp_path) as sentinel:
        try:
            eventually(lambda: log.exists() and "Sentinel ID" in log.read_text())
            with pytest.raises(ConfigError, match="is a Sentinel"):
                transfer.from_server(flush=True)
        finally:
            sentinel.kill()
    assert transfer.ours.ask("exists", "mine") == b":1\r\n"
