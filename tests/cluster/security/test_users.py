"""Users and their revocation on real nodes."""

from __future__ import annotations

import os
import shutil
from contextlib import ExitStack
from pathlib import Path

import pytest

from tests.cluster.links import running_links
from tests.cluster.processes import Node, Region, http_get
from tests.support import eventually
from tests.support.serving import Peer, request

OK = b"+OK\r\n"
READ = "return redis.call('get', ARGV[1])"


@pytest.mark.slow
def test_users_and_their_revocation_reach_every_node(tmp_path: Path) -> None:
    (tmp_path / "password").write_text("root-secret\n")
    options = "--durability=os", "--partitions=16", f"--password-file={tmp_path / 'password'}"
    region = Region(tmp_path, 3, *options, api=1)
    nodes = region.nodes + region.api
    with ExitStack() as stack:
        stack.callback(region.end)

        def connect(node: Node) -> Peer:
            return stack.enter_context(Peer(node.redis_port))

        for node in nodes:
            node.launch()
        admins = [connect(node.wait_ready()) for node in nodes]
        for admin in admins:
            assert admin.ask("AUTH", "root-secret") == OK
            eventually(lambda admin=admin: admin.ask("SET", "other", "hidden") == OK)
        assert admins[-1].ask("ACL", "SETUSER", "shop", "on", ">shop-secret", "~shop:*", "&shop:*", "+@all") == OK

        peers = [connect(node) for node in nodes]
        for peer in peers:
            eventually(lambda peer=peer: peer.ask("AUTH", "shop", "shop-secret") == OK)
            assert peer.ask("EVAL", READ, 0, "shop:absent") == b"$-1\r\n"  # the leader knows the user too
            assert b"No permissions to access a key" in peer.ask("EVAL", READ, 0, "other")
            # At a follower, the denied command is in the middle of a forwarded run.
            peer.send(request("SET", "shop:1", "v") + request("GET", "other") + request("GET", "shop:1"))
            assert [peer.reply()[:7] for _ in range(3)] == [OK, b"-NOPERM", b"$1\r\nv\r\n"]

        peers[1].send(request("BLPOP", "shop:queue", 0))
        assert peers[2].ask("SUBSCRIBE", "shop:news").startswith(b"*3")
        assert admins[0].ask("ACL", "DELUSER", "shop") == b":1\r\n"
        assert [peer.sock.recv(1) for peer in peers] == [b""] * len(nodes)
        assert not [node.name for node in nodes if "-secret" in node.background.output()]


@pytest.mark.slow
def test_edits_on_both_sides_of_a_partition_merge(tmp_path: Path) -> None:
    with running_links() as links, ExitStack() as stack:
        us = Region(tmp_path, 1, name="us", links=links)
        eu = Region(tmp_path, 1, name="eu", links=links, beside=[us])
        nodes = us.nodes + eu.nodes
        for node in nodes:
            stack.callback(node.end)
            node.launch()
        one, other = (stack.enter_context(Peer(node.wait_ready().redis_port)) for node in nodes)

        def logins(node: Node) -> list[bool]:
            attempts = ("gone", "old"), ("shop", "old"), ("shop", "new"), ("twice", "same")
            with Peer(node.redis_port) as peer:
                return [peer.ask("AUTH", *attempt) == OK for attempt in attempts]

        for name in "gone", "shop":
            assert one.ask("ACL", "SETUSER", name, "on", ">old", "+@all") == OK
        eventually(lambda: b"shop" in other.ask("ACL", "USERS"))
        links.cut("us-0", "eu-0")
        assert one.ask("ACL", "DELUSER", "gone") == b":1\r\n"
        assert one.ask("ACL", "SETUSER", "shop", "<old", ">new") == OK
        for name in "gone", "shop":
            assert other.ask("ACL", "SETUSER", name, "~report:*") == OK
        for peer, key in (one, "us"), (other, "eu"):
            assert peer.ask("ACL", "SETUSER", "twice", "reset", "on", ">same") == peer.ask("SET", key, 1) == OK
        links.heal()
        for node, peer in zip(nodes, (one, other), strict=True):
            eventually(lambda peer=peer: peer.ask("EXISTS", "us", "eu") == b":2\r\n")
            assert logins(node) == [False, False, True, True]
            assert peer.ask("ACL", "DRYRUN", "shop", "GET", "report:1") == OK


@pytest.mark.soak
def test_an_emptied_node_is_never_open_if_its_password_was_set_by_acl(tmp_path: Path) -> None:
    with ExitStack() as stack:
        us = Region(tmp_path, 1, name="us")
        eu = Region(tmp_path, 1, name="eu", beside=[us])
        [source], [emptied] = us.nodes, eu.nodes
        for node in source, emptied:
            stack.callback(node.end)
            node.launch()
        with Peer(source.wait_ready().redis_port) as peer:
            assert peer.ask("SET", "large", os.urandom(1 << 20)) == OK  # the user follows it in the log
            assert peer.ask("ACL", "SETUSER", "default", ">stored") == OK
        us.stop()
        emptied.end()
        shutil.rmtree(emptied.folder / "data")

        with Peer(emptied.start().redis_port) as peer:
            for words in ("ACL", "SETUSER", "other", "on", "nopass"), ("CONFIG", "SET", "maxmemory", 1), ("MONITOR",):
                assert peer.ask(*words).startswith(b"-NOPERM")
            assert peer.ask("GET", "large").startswith(b"-LOADING")
        assert http_get(emptied.http_port, "/v1/config")[0] == 403

        source.launch("--link-bytes-per-second=5000")
        eventually(lambda: http_get(emptied.http_port, "/v1/config")[0] == 401, seconds=60)
        with Peer(emptied.redis_port) as peer:
            assert peer.ask("GET", "large").startswith(b"-NOAUTH")
            assert peer.ask("AUTH", "stored") == OK
            assert peer.ask("GET", "large").startswith(b"-LOADING")
