"""Sentinel and Cluster clients of other languages, with TLS and a password, through leader kills and a rebalance.

In each round a client sets and reads back `NAME:ROUND`, then sets `NAME` to the round, until the key `stop` exists.
After an error it prints FAILED and repeats the round. Its connections are called `NAME`.
"""

import shutil
import subprocess
from contextlib import ExitStack

import pytest

from tests.apps.running import HANG_SECONDS, PROGRAMS, installed, python_with, run, running
from tests.cluster.processes import HOST, everwrite, program
from tests.cluster.secured import PASSWORD, secured_region
from tests.support import eventually

pytestmark = [pytest.mark.slow, pytest.mark.soak]

LIBRARIES = {"node": ["ioredis"], "go": ["go"], "java": ["jedis", "lettuce", "redisson"]}
ROUNDS_PER_PHASE = 10


def urls_of(region):
    return [f"rediss://:{PASSWORD}@{HOST}:{node.redis_port}/0" for node in region.nodes]


def command_of(language, names, authority):
    folder = authority.parent
    if language == "go":
        return [installed("goredis-discovery"), authority]
    if language == "node":
        (folder / "node_modules").symlink_to(installed("node/node_modules"))
        return [program("node", "nodejs"), shutil.copy(PROGRAMS / "discovery.mjs", folder), authority]
    classes, store = installed("java/Discovery.class").parent, folder / "trusted.p12"
    keytool, java = (program(name, "default-jdk-headless") for name in ("keytool", "java"))
    trust = [keytool, "-importcert", "-noprompt", "-file", authority, "-keystore", store, "-storepass", PASSWORD]
    subprocess.run(trust, check=True)
    options = [f"-Djavax.net.ssl.trustStore={store}", f"-Djavax.net.ssl.trustStorePassword={PASSWORD}"]
    return [java, "-XX:TieredStopAtLevel=1", *options, "-cp", f"{classes}:{classes}/*", "Discovery", *names]


@pytest.mark.parametrize("language", LIBRARIES)
def test_clients_follow_the_leader(language, tmp_path):
    names = [f"{library}-{mode}" for library in LIBRARIES[language] for mode in ("sentinel", "cluster")]
    log = tmp_path / "clients.log"

    def rounds():
        return [int(value or 0) for value in observer.mget(names)]

    def wait_for_rounds():
        before = rounds()

        def all_advance():
            assert process.poll() is None, "the program has exited"
            return all(now >= then + ROUNDS_PER_PHASE for now, then in zip(rounds(), before, strict=True))

        eventually(all_advance, seconds=HANG_SECONDS)

    def wait_for_writes_at(node, writers=names):
        waiting = set(writers)
        with region.client(node) as client:

            def all_have_written():
                waiting.difference_update(
                    each["name"] for each in client.client_list() if each["cmd"] in ("set", "get", "exists")
                )
                return not waiting

            eventually(all_have_written, seconds=HANG_SECONDS)

    def group_leaders():
        primaries = {tuple(row[2][:2]) for row in observer.execute_command("CLUSTER", "SLOTS")}
        return [node for node in region.nodes if region.cluster_address(node) in primaries]

    with secured_region(tmp_path, "--redis-cluster=true", "--follower-role=replica") as region, ExitStack() as stack:
        leader = region.wait_leader(region.nodes)
        followers = [node for node in region.nodes if node is not leader]
        observer = stack.enter_context(region.client(followers[0]))
        process = stack.enter_context(running(command_of(language, names, region.authority), *urls_of(region), log=log))
        wait_for_rounds()
        wait_for_writes_at(leader)
        assert "FAILED" not in log.read_text()

        leader.end()
        successor = region.wait_leader(followers)
        wait_for_rounds()
        wait_for_writes_at(successor)
        leader.launch()
        region.wait_leader(region.nodes)
        wait_for_rounds()

        failures = log.read_text().count("FAILED")
        added = [region.launch_joining(f"local-{number}") for number in (3, 4, 5)]
        target = [f"--node={HOST}:{successor.http_port}", f"--tls-ca={region.authority}"]
        target.append(f"--password-file={region.password_file}")
        adds = [f"--add={node.name}={HOST}:{node.peer_port}" for node in added]
        everwrite("ring", "apply", *target, *adds, "--wait", cwd=tmp_path, seconds=5 * HANG_SECONDS)
        wait_for_rounds()
        assert log.read_text().count("FAILED") == failures

        leaders = eventually(lambda: len(found := group_leaders()) == 2 and found, seconds=HANG_SECONDS)
        for node in leaders:
            wait_for_writes_at(node, [name for name in names if name.endswith("cluster")])
        observer = stack.enter_context(region.client(next(node for node in region.nodes if node not in leaders)))
        leaders[-1].end()
        wait_for_rounds()

        observer.set("stop", 1)
        assert process.wait(HANG_SECONDS) == 0
        for name, last in zip(names, rounds(), strict=True):
            numbers = range(1, last + 1)
            assert observer.mget([f"{name}:{number}" for number in numbers]) == [*map(str, numbers)]


def test_a_celery_worker_follows_the_leader(tmp_path, monkeypatch):
    python = python_with("celery")
    with secured_region(tmp_path) as region:
        leader = region.wait_leader(region.nodes)
        monkeypatch.setenv("AUTHORITY", str(region.authority))
        urls = urls_of(region)
        with running([python, "-m", "celery", "-A", "celery_sentinel", "worker", "--concurrency=1"], *urls):
            run([python, "-c", "import celery_sentinel; celery_sentinel.main(0)"], *urls)
            leader.end()
            run([python, "-c", "import celery_sentinel; celery_sentinel.main(100)"], *urls)
