"""Exports to Redis behind a proxy with the limits of managed services."""

import dataclasses
import socket
import ssl
import threading
from contextlib import contextmanager, suppress

import hiredis
import pytest
import trustme

from everwrite.errors import ConfigError, EverwriteError
from everwrite.server.tools.transfer.connection import Endpoint, pack
from tests.server.commands.auth.conftest import running
from tests.server.tools.transfer.conftest import local
from tests.server.tools.transfer.live_export.test_mirror import Export
from tests.server.tools.transfer.samples import LATER, run
from tests.support import eventually, free_port
from tests.support.differential import decode, redis_server

pytestmark = pytest.mark.slow

ARGUMENTS_MAX = 3999


@contextmanager
def proxy(port):
    """Hides cluster mode, and refuses long requests. Yields its port."""

    def requests(near, far):
        reader = hiredis.Reader()
        while data := near.recv(1 << 16):
            reader.feed(data)
            while words := reader.gets():
                far.sendall(pack(tuple(words) if len(words) <= ARGUMENTS_MAX else (b"TOO-MANY-ARGUMENTS",)))

    def replies(far, near):
        while data := far.recv(1 << 16):
            near.sendall(data.replace(b"cluster_enabled:1", b"cluster_enabled:0"))

    def pump(copy, source, sink):
        with suppress(OSError):
            copy(source, sink)
        with suppress(OSError):
            sink.shutdown(socket.SHUT_RDWR)

    def accept():
        with suppress(OSError):
            while near := listener.accept()[0]:
                sockets.extend([near, far := socket.create_connection(("127.0.0.1", port))])
                for job in (requests, near, far), (replies, far, near):
                    threading.Thread(target=pump, args=job, daemon=True).start()

    sockets = []
    with socket.create_server(("127.0.0.1", 0)) as listener:
        (acceptor := threading.Thread(target=accept)).start()
        try:
            yield listener.getsockname()[1]
        finally:
            listener.shutdown(socket.SHUT_RDWR)
            acceptor.join()
            for each in sockets:
                each.close()


@pytest.fixture(scope="module")
def node(tmp_path_factory):
    with running(tmp_path_factory.mktemp("node")) as server:
        yield server


@pytest.fixture(scope="module")
def shard(tmp_path_factory):
    """One primary with all slots. Its certificate has only a name, and it announces an address."""
    folder, authority, secure = tmp_path_factory.mktemp("shard"), trustme.CA(), free_port()
    authority.issue_cert("localhost").private_key_and_cert_chain_pem.write_to_path(pem := str(folder / "shard.pem"))
    authority.cert_pem.write_to_path(trusted := str(folder / "ca.pem"))
    options = f"--cluster-enabled yes --cluster-port {free_port()} --cluster-announce-ip 127.0.0.1 --tls-port {secure}"
    options += f" --tls-cert-file {pem} --tls-key-file {pem} --tls-ca-cert-file {trusted} --tls-auth-clients no"
    with redis_server(folder, *options.split(), "--tls-cluster", "yes") as server, server.connect() as peer:
        run(peer, [["cluster", "addslotsrange", 0, 16383]])
        eventually(lambda: b"cluster_state:ok" in peer.ask("cluster", "info"))
        yield server, Endpoint("localhost", secure, ssl.create_default_context(cafile=trusted))


@pytest.fixture
def pair(node, shard):
    with Export(node, shard[0]) as pair, proxy(shard[0].port) as port:
        pair.run("flushall")
        for each in (records := node.node.web.transfers.records).all():
            records.forget(each)
        pair.to = local(port)
        yield pair


def test_a_proxy_that_hides_its_shards_gets_one_transaction_for_each_key(pair):
    run(pair.theirs, [["set", "old", 1]])
    run(pair.ours, [["hset", f"new:{number}", "f", number] for number in range(50)])
    report = pair.export(flush=True)
    assert (report.problems, "only within each key" in report.warnings[0]) == ([], True)
    assert pair.theirs.ask("dbsize") == b":50\r\n"


def test_a_flush_is_refused_if_the_target_lacks_a_database(pair):
    run(pair.theirs, [["set", "old", 1]])
    run(pair.ours, [["select", 3], ["set", "new", 1]])
    with pytest.raises(ConfigError, match="has no database 3"):
        pair.export(flush=True)
    assert decode(pair.theirs.ask("keys", "*")) == [b"old"]


def test_no_request_exceeds_the_limit_on_arguments(pair):
    many, ids = range(9500), [f"1-{at}" for at in range(4300)]
    run(pair.ours, [[name, name, *(word for at in many for word in (at, at))] for name in ("hset", "zadd", "sadd")])
    run(pair.ours, [["hpexpireat", "hset", LATER, "fields", 1, 9000], ["xgroup", "create", "log", "g", 0, "mkstream"]])
    pair.ours.ask("eval", "for at = 0, 4399 do redis.call('xadd', KEYS[1], '1-' .. at, 'f', 'v') end", 1, "log")
    pair.ours.ask("xreadgroup", "group", "g", "c", "streams", "log", ">")
    with pair.exporting():
        run(
            pair.ours,
            [[name, key, *many[:4100]] for name, key in (("hdel", "hset"), ("zrem", "zadd"), ("srem", "sadd"))],
        )
        run(pair.ours, [["xack", "log", "g", *ids], ["xdel", "log", *ids[1:]]])
    assert pair.export().problems == []
    pair.run("hlen hset / zcard zadd / scard sadd / xlen log")


def test_the_name_in_the_url_verifies_a_node_that_announces_an_address(pair, shard):
    run(pair.ours, [["mset", "a", 1, "b", 2]])
    pair.to = dataclasses.replace(shard[1], host="127.0.0.1")
    with pytest.raises(EverwriteError, match="certificate"):
        pair.export()
    pair.to = shard[1]
    assert (pair.export().problems, pair.theirs.ask("dbsize")) == ([], b":2\r\n")
