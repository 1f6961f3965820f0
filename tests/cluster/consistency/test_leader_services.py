"""What Python executes respects the leader: HTTP, sessions, resolvers, WAIT, and the quorums that span regions."""

from __future__ import annotations

import json
import os
import signal
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from typing import Any

import pytest

from tests.cluster.links import Links, running_links
from tests.cluster.processes import READY_SECONDS, Node, Region, http_get
from tests.cluster.quorum_load import Client
from tests.support import eventually

pytestmark = pytest.mark.slow

OPTIONS = ("--bucket=made:=+merging:join", "--request-timeout-ms=4000", "--partitions=16")
LINK_BYTES_PER_SECOND = 20_000
ONE = ("EW.CONSISTENCY", "ONE")
LOCAL = ("EW.CONSISTENCY", "LOCAL_QUORUM")


class Cluster:
    """The region `near` of three nodes, and the node `far` of another region, whose log is slow."""

    def __init__(self, near: Region, far: Node, links: Links, client: Client) -> None:
        self.near, self.far, self.links, self.client = near, far, links, client

    def wait_whole(self) -> None:
        """Wait until all nodes are connected and take part in quorums."""

        def connected() -> bool:
            peers = [peer for status in self.near.statuses() for peer in status["peers"]]
            return all(peer["connected" if peer["region"] == "near" else "sending"] for peer in peers)

        eventually(connected, seconds=10, what="all nodes are connected")
        self.near.wait_whole()

    def leader_first(self, *, caught_up: bool = True) -> list[Node]:
        """The nodes of `near`, once all are up and the first one leads and has caught up."""

        def leads(node: Node) -> bool:
            metrics = http_get(node.http_port, "/metrics")[1]
            return b"_partitions_led 16" in metrics and (b"_partitions_catching_up 0" in metrics or not caught_up)

        self.wait_whole()
        [leader] = eventually(lambda: [*filter(leads, self.near.nodes)], seconds=READY_SECONDS, what="a leader")
        return [leader, *(node for node in self.near.nodes if node is not leader)]

    def run(self, node: Node, *commands: tuple[Any, ...]) -> Any:
        """The reply to the last command, on a new connection; none may fail."""
        with closing(Client()) as client:
            replies = client.call(node, *commands)
        assert not any(isinstance(reply, Exception) for reply in replies), replies
        return replies[-1]


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Cluster]:
    folder = tmp_path_factory.mktemp("leader")
    (folder / "merging.py").write_text("def join(siblings): return b','.join(sorted(each.value for each in siblings))")
    with pytest.MonkeyPatch.context() as patch, running_links() as links, closing(Client()) as client:
        patch.setenv("PYTHONPATH", str(folder), prepend=os.pathsep)
        near = Region(folder, 3, *OPTIONS, name="near", links=links)
        slow = f"--link-bytes-per-second={LINK_BYTES_PER_SECOND}"
        far = Region(folder, 1, *OPTIONS, slow, name="far", links=links, beside=[near])
        try:
            far.nodes[0].launch()
            near.start()
            far.nodes[0].wait_ready()
            yield Cluster(near, far.nodes[0], links, client)
        finally:
            near.end()
            far.end()


def test_writes_through_a_follower_run_at_the_leader(cluster: Cluster) -> None:
    leader, follower, _ = cluster.leader_first()
    http = cluster.client.http

    def check(key: str) -> None:
        why = json.loads(http(leader, "GET", f"/v1/keys/{key}/why")[1])
        assert why["visible"]["node"] == leader.name, key

    assert http(follower, "PUT", "/v1/keys/http", "v") == (204, b"")
    assert http(follower, "PUT", "/v1/keys/typed?type=set", '[[{"text": "m"}, {"text": ""}]]') == (204, b"")
    cluster.run(follower, ("EW.TOKEN", ""), ("MSET", "session", "v", "session2", "v"))
    cluster.run(follower, ("EW.CONSISTENCY", "GLOBAL_QUORUM"), ("SET", "global", "v"))
    for key in ("http", "typed", "session", "session2", "global"):
        check(key)
    assert http(follower, "GET", "/v1/keys/http") == (200, b"v")
    status, body = http(follower, "GET", "/v1/keys/typed")
    assert (status, json.loads(body)["error"]["type"]) == (409, "set")


def test_sessions_at_every_node_increment_one_at_a_time(cluster: Cluster) -> None:
    def count(node: Node) -> list[Any]:
        with closing(Client()) as client:
            return client.call(node, ("EW.TOKEN", ""), *[("INCR", "tickets")] * 40)[1:]

    with ThreadPoolExecutor(3) as pool:
        replies = [reply for each in pool.map(count, cluster.leader_first()) for reply in each]
    assert sorted(replies) == list(range(1, 121))


def test_a_resolved_read_does_not_show_a_write_that_only_the_leader_has(cluster: Cluster) -> None:
    leader, one, other = cluster.leader_first()
    for node in cluster.near.nodes:
        cluster.links.cut(node.name, cluster.far.name)
    cluster.run(leader, ("SET", "made:1", "near"))
    cluster.run(cluster.far, ("SET", "made:1", "far"))
    cluster.links.heal()
    for node in (leader, one, other):
        eventually(lambda node=node: cluster.run(node, ONE, ("GET", "made:1")) == b"far,near", what="both values")
    assert cluster.client.http(one, "GET", "/v1/keys/made%3A1") == (200, b"far,near")
    nothing_seen = cluster.near.token({})
    for node in (one, other):
        cluster.links.cut(leader.name, node.name)
    try:
        cluster.run(leader, ONE, ("EW.RESOLVE", "made:1", nothing_seen, "alone"))
        [reply] = cluster.client.call(leader, ("GET", "made:1"))
        assert str(reply).startswith(("UNAVAILABLE", "READTIMEOUT"))
    finally:
        cluster.links.heal()


def test_reads_and_wait_outlast_a_frozen_leader(cluster: Cluster) -> None:
    leader, one, other = cluster.leader_first()
    with closing(Client()) as writer:
        assert writer.call(one, ("SET", "frozen", "v"), ("WAIT", 1, 10_000)) == [b"OK", 1]
        leader.process.send_signal(signal.SIGSTOP)
        try:
            with ThreadPoolExecutor(2) as pool:
                in_session = pool.submit(cluster.run, one, ("EW.TOKEN", ""), ("GET", "frozen"))
                over_http = pool.submit(cluster.client.http, other, "GET", "/v1/keys/frozen")
                assert (in_session.result(), over_http.result()) == (b"v", (200, b"v"))
            assert writer.call(one, ("SET", "frozen", "w"), ("WAIT", 1, 10_000)) == [b"OK", 1]
        finally:
            leader.process.send_signal(signal.SIGCONT)


@pytest.mark.soak
def test_writes_from_another_region_are_read_at_local_quorum_ahead_of_the_log(cluster: Cluster) -> None:
    leader, one, other = cluster.leader_first()
    far, links = cluster.far, cluster.links
    # Minutes of backlog, behind which nothing arrives by the log.
    cluster.run(far, *(("SET", f"backlog:{number}", os.urandom(LINK_BYTES_PER_SECOND)) for number in range(300)))
    cluster.run(far, ("SET", "behind", "v"))

    def write(value: bytes) -> None:
        for level in ("GLOBAL_QUORUM", "SERIAL"):
            cluster.run(far, ("EW.CONSISTENCY", level), ("SET", level, value))

    def check(value: bytes, *nodes: Node) -> None:
        for node in nodes:
            values = cluster.run(node, LOCAL, ("MGET", "GLOBAL_QUORUM", "SERIAL", "behind"))
            assert values == [value, value, None], node.name

    def alive(node: Node) -> int:
        return int(json.loads(http_get(node.http_port, "/v1/status")[1])["replication"]["region_alive"])

    write(b"first")
    check(b"first", leader, one, other)

    # The majority that takes the states is without the leader, which `one` reaches only through `other`.
    for node in (leader, other):
        links.cut(far.name, node.name)
    links.cut(one.name, leader.name)
    eventually(lambda: alive(one) == 2, what="the cut is noticed")
    cluster.run(far, ("EW.CONSISTENCY", "GLOBAL_QUORUM"), ("SET", "around", "v"))
    assert cluster.run(leader, LOCAL, ("GET", "around")) == b"v"
    links.heal()
    cluster.wait_whole()

    # The cut may have caused a handover, to a node that catches up only with the backlog.
    leader, one, other = cluster.leader_first(caught_up=False)
    # Whichever follower takes over, one of the two keys is only at the other.
    for follower, key in ((one, "without:one"), (other, "without:other")):
        for node in (far, *cluster.near.nodes):
            links.cut(follower.name, node.name)
        cluster.run(far, ("EW.CONSISTENCY", "GLOBAL_QUORUM"), ("SET", key, "v"))
        links.heal()
        cluster.wait_whole()
    write(b"second")
    leader.end()
    check(b"second", one, other)
    for node in (one, other):
        assert cluster.run(node, ("MGET", "without:one", "without:other")) == [b"v", b"v"]
