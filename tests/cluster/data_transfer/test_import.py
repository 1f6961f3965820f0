"""`everwrite import --follow` as a process: into a sharded region, with kills, and with passwords and TLS."""

import json
import signal

import pytest
import trustme

from tests.cluster.processes import HOST, Background, Node, everwrite, running_region
from tests.server.tools.transfer.conftest import SOURCE_OPTIONS
from tests.server.tools.transfer.samples import fill, run
from tests.server.tools.transfer.workload import write
from tests.support import eventually, free_port
from tests.support.differential import READERS, decode, in_order, redis_server
from tests.support.serving import Peer

pytestmark = pytest.mark.soak


def content(peer):
    found = {}
    for database in (15, 3, 2, 1, 0):
        peer.ask("select", database)
        for key in decode(peer.ask("keys", "*")):
            kind = decode(peer.ask("type", key))
            name, *more = ("pfcount",) if key == b"sketch" else READERS[kind]
            value = peer.ask(name, key, *more)
            found[database, key] = in_order(value, 1 + (kind == b"hash")) if kind in (b"set", b"hash") else value
    return found


def await_following(follower, source):
    # Writes before Redis's first replica have the offset 0, so WAIT alone can return while the snapshot is loading.
    eventually(lambda: "following the source" in follower.output())
    eventually(lambda: source.ask("incr", "fence") and source.ask("wait", 1, 100) == b":1\r\n")


def test_a_sharded_region_gets_each_write_once(tmp_path):
    with (
        redis_server(tmp_path, *SOURCE_OPTIONS) as redis,
        Peer(redis.port) as source,
        running_region(tmp_path, 4) as region,
    ):
        fill(source)
        arguments = ["import", f"redis://{HOST}:{redis.port}", f"--to={HOST}:{region.nodes[0].redis_port}"]
        for number in range(4):
            follower = Background([*arguments, "--follow"], tmp_path, f"import-{number}")
            try:
                await_following(follower, source)
                for seed in range(20):
                    write(source, number * 100 + seed, 200)
                    if seed == 10 and number in (1, 2):
                        # The importer's node, and then another leader, crashes and returns.
                        node = region.nodes[number - 1]
                        node.process.kill()
                        write(source, number, 2000)
                        node.start()
                if number in (1, 2):
                    assert follower.stop(signal.SIGINT) == 0, follower.output()
            finally:
                follower.end()
        result = json.loads(everwrite(*arguments, "--verify", "--output=json", cwd=tmp_path).stdout)
        assert (result["resumed"], result["problems"]) == (True, [])
        itself = ["import", f"redis://{HOST}:{region.nodes[1].redis_port}", arguments[2], "--flush"]
        assert "the same cluster" in everwrite(*itself, cwd=tmp_path, check=False).stderr
        with Peer(region.nodes[3].redis_port) as target:
            assert content(target) == content(source)
        everwrite("export", "out.rdb", f"--from={HOST}:{region.nodes[2].redis_port}", cwd=tmp_path)
        with redis_server(tmp_path, "--dbfilename", "out.rdb") as loaded, Peer(loaded.port) as copy:
            assert content(copy) == content(source)


def test_both_sides_may_need_a_password_and_tls(tmp_path):
    authority, pem, port = trustme.CA(), str(tmp_path / "server.pem"), free_port()
    authority.cert_pem.write_to_path(tmp_path / "ca.pem")
    authority.issue_cert(HOST).private_key_and_cert_chain_pem.write_to_path(pem)
    (tmp_path / "ours").write_text("first secret\n")
    (tmp_path / "theirs").write_text("second secret\n")
    tls = ["--tls-port", str(port), "--tls-cert-file", pem, "--tls-key-file", pem, "--tls-auth-clients", "no"]
    node = Node(tmp_path, f"--tls-cert={pem}", f"--tls-key={pem}", "--password-file=ours")
    ours = ["--password-file=ours", "--tls-ca=ca.pem"]
    arguments = ["import", f"rediss://mover@{HOST}:{port}", f"--to=rediss://{HOST}:{node.redis_port}"]
    theirs = ["--source-password-file=theirs", "--source-tls-ca=ca.pem"]
    with redis_server(tmp_path, *SOURCE_OPTIONS, *tls) as redis, Peer(redis.port) as source:
        fill(source)
        run(source, [["set", f"large {at}", "x" * 3_000_000] for at in range(4)])
        run(source, [["acl", "setuser", "mover", "on", ">second secret", "~*", "+@all"]])
        node.launch()
        follower = None
        try:
            export = ["export", "out.rdb", f"--from=rediss://{HOST}:{node.redis_port}", "--force", *ours]
            eventually(lambda: everwrite(*export, cwd=tmp_path, check=False).returncode == 0)
            for options, message in ((ours, "not trusted"), ([*theirs, ours[1]], "a password is required")):
                assert message in everwrite(*arguments, *options, cwd=tmp_path, check=False).stderr
            follower = Background([*arguments, *ours, *theirs, "--follow", "--verify"], tmp_path, "import")
            await_following(follower, source)
            write(source, 0, 2000)
            assert follower.stop(signal.SIGTERM) == 0, follower.output()
            assert ": 0 differ" in follower.output()
            assert "secret" not in follower.output()
            assert everwrite(*export, cwd=tmp_path).stdout.startswith("exported")
        finally:
            node.end()
            if follower:
                follower.end()
