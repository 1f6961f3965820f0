"""Residency as an operator and a Redis client meet it."""

import pytest
import redis

from tests.cluster.processes import HOST, REGIONS, everwrite, running_lab
from tests.support import eventually
from tests.support.markers import files_with

pytestmark = pytest.mark.soak
OUTSIDE, FIRST, SECOND = REGIONS
MARKER = b"MARKER-4711"
KEY = b"eu:" + MARKER


@pytest.fixture
def lab(tmp_path):
    with running_lab(tmp_path) as running:
        yield running


def tool(lab, region, *words, check=True):
    done = everwrite(*words, f"--node={HOST}:{lab.port(region, 'http')}", cwd=lab.folder, check=check)
    return done.stdout + done.stderr


def marked_files(lab, region):
    return [name for name in files_with(lab.data, MARKER) if name.startswith(region)]


def configure(lab, *pairs):
    tool(lab, FIRST, "config", "set", *pairs)
    eventually(lambda: "residency holds" in tool(lab, OUTSIDE, "status", check=False))


def test_tools_say_what_an_excluded_region_lacks(lab):
    outside, first, second = lab.clients()
    first.mset({KEY: MARKER, "global": 1})
    eventually(lambda: marked_files(lab, OUTSIDE))
    configure(lab, f"buckets.eu:.regions={FIRST},{SECOND}", f"databases.3.regions={FIRST}")
    assert marked_files(lab, OUTSIDE) == []
    assert outside.keys() == [b"global"]
    with pytest.raises(redis.ResponseError, match="stored only in"):
        outside.get(KEY)
    with pytest.raises(redis.ResponseError, match="stored only in"):
        outside.eval("return redis.call('SET', ARGV[1], 1)", 0, KEY)
    assert ", ".join(sorted([FIRST, SECOND])) in tool(lab, OUTSIDE, "ownership")

    assert f"database 0: {KEY.decode()}" in tool(lab, SECOND, "erase", "--prefix=eu:", "--dry-run")
    said = tool(lab, OUTSIDE, "erase", "--prefix=eu:", "--dry-run")
    assert ("names not listed: 1 of" in said, MARKER.decode() in said) == (True, False)

    warning = f"database 3, bucket eu: out of {OUTSIDE}"
    exported = everwrite("export", "dump.rdb", f"--from=redis://{HOST}:{lab.port(OUTSIDE)}", cwd=lab.folder)
    assert warning in exported.stdout + exported.stderr
    assert warning in tool(lab, OUTSIDE, "region", "converged")
    assert "converged up to" in tool(lab, FIRST, "region", "converged")
    assert warning in tool(lab, OUTSIDE, "backup", "partial")
    assert warning in tool(lab, FIRST, "restore", "partial", "--existing=replace")
    assert first.get(KEY) == MARKER
    tool(lab, FIRST, "backup", "whole")
    assert "may not store" in tool(lab, OUTSIDE, "restore", "whole", "--existing=overwrite", check=False)

    configure(lab, "buckets.eu:.elsewhere=forward")
    assert outside.pipeline(transaction=False).append(KEY, "!").get("global").execute() == [len(MARKER) + 1, b"1"]
    assert outside.pipeline().get(KEY).exists(KEY).execute() == [MARKER + b"!", 1]
    with pytest.raises(redis.ResponseError, match="forwarding excludes scripts"):
        outside.eval("return redis.call('GET', KEYS[1])", 1, KEY)
    eventually(lambda: first.get(KEY) == second.get(KEY) == MARKER + b"!")
    assert marked_files(lab, OUTSIDE) == []

    configure(lab, "buckets.eu:.regions=", "buckets.eu:.elsewhere=")
    words = "restore", "whole", "--prefix=eu:", "--existing=overwrite"
    assert "would store such keys elsewhere" in tool(lab, FIRST, *words, check=False)
    tool(lab, FIRST, *words, "--no-config")
    assert first.get(KEY) == MARKER


def test_tokens_and_quorums_need_no_excluded_region(lab):
    def connect(region, *words):
        client = redis.Redis(HOST, lab.port(region), single_connection_client=True)
        client.execute_command(*words)
        return client

    configure(lab, f"buckets.eu:.regions={FIRST},{SECOND}", f"buckets.one:.regions={FIRST}")
    lab.control("kill", OUTSIDE)
    with connect(FIRST, "EW.TOKEN", "") as writer:
        writer.mset({KEY: 1, "one:key": 1})
        token = writer.execute_command("EW.TOKEN")
    with connect(SECOND, "EW.TOKEN", token) as reader:
        assert reader.get(KEY) == b"1"
    lab.control("kill", SECOND)
    with connect(FIRST, "EW.CONSISTENCY", "GLOBAL_QUORUM") as writer:
        assert writer.set("one:key", 2)
        with pytest.raises(redis.ResponseError):
            writer.set(KEY, 2)


def test_only_a_standby_takes_an_instance_over(lab):
    tool(lab, FIRST, "config", "set", "databases.1.scope=regional")
    configure(lab, f"databases.1.standby={FIRST}:{SECOND}")
    with redis.Redis(HOST, lab.port(FIRST), db=1) as owner:
        owner.rpush("jobs", MARKER)
    eventually(lambda: marked_files(lab, SECOND))
    lab.control("kill", FIRST)
    words = "database", "take-over", "1", FIRST, "--as=9"
    assert "is no standby" in tool(lab, OUTSIDE, *words, check=False)
    tool(lab, SECOND, *words)
    with redis.Redis(HOST, lab.port(SECOND), db=9) as standby:
        assert standby.rpush("jobs", MARKER) == 2
    lab.control("start", FIRST)
    eventually(lambda: "residency holds" in tool(lab, OUTSIDE, "status", check=False))
    assert marked_files(lab, OUTSIDE) == []
