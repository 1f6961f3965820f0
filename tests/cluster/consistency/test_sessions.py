"""Sessions of the Python client, with real processes: nodes die, then regions, and no read goes back."""

from __future__ import annotations

import http.client
import re
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path

import pytest

import everwrite
from everwrite.errors import Outcome
from everwrite.server.common.settings import certs
from tests.cluster.processes import HOST, Node
from tests.support import eventually

pytestmark = pytest.mark.soak

TIMEOUT = 60.0  # a bound, far above what anything takes


class TwoRegions:
    """Three nodes of the region `home`, and one of `away`."""

    def __init__(self, folder: Path) -> None:
        certs.init_authority(folder / "certs")
        self.nodes: list[Node] = []
        names = ["home-0", "home-1", "home-2", "away-0"]
        for name in names:
            region = name.partition("-")[0]
            (folder / name).mkdir()
            files = certs.make_node(folder / "certs", region=region, node=name)
            keys = [f"--certs-ca={files.ca}", f"--certs-cert={files.cert}", f"--certs-key={files.key}"]
            self.nodes.append(Node(folder / name, f"--region={region}", f"--node={name}", *keys))
        for node in self.nodes:
            others = [other for other in self.nodes if other is not node]
            node.options += [
                f"--peer={other.name.partition('-')[0]}/{other.name}={HOST}:{other.peer_port}" for other in others
            ]
        self.home, self.away = self.nodes[:3], self.nodes[3]

    def client(self) -> everwrite.Client:
        """A client of both, at home in `home`."""
        regions = {"home": [address(node) for node in self.home], "away": [address(self.away)]}
        return everwrite.Client(regions=regions, home="home", timeout=TIMEOUT)

    def node_of(self, client: everwrite.Client) -> Node:
        """The node that a client asks at the moment."""
        shown = client.execute("CLIENT", "INFO").decode()
        port = re.search(r"laddr=[^ ]*:(\d+) ", shown)
        assert port is not None, shown
        return next(node for node in self.nodes if node.redis_port == int(port[1]))

    def end(self) -> None:
        for node in self.nodes:
            node.end()


def address(node: Node) -> str:
    return f"{HOST}:{node.redis_port}"


@pytest.fixture
def regions(tmp_path: Path) -> Iterator[TwoRegions]:
    made = TwoRegions(tmp_path)
    try:
        for node in made.nodes:
            node.start()
        yield made
    finally:
        made.end()


def step(session: everwrite.client.Session, number: int) -> None:
    """Write, and see that and all before it."""
    session.put(b"last", b"%d" % number)
    assert session.get(b"last") == b"%d" % number
    session.set(b"all").add(b"%d" % number)
    assert session.set(b"all").size() == number + 1


def test_a_session_survives_its_node_then_its_region_and_never_goes_back(regions: TwoRegions) -> None:
    with regions.client() as client:
        session = client.session()
        eventually(lambda: put(session), what="the region has a quorum")
        for number in range(60):
            if number == 20:
                regions.node_of(client).process.kill()
            step(session, number)

        # Another process goes on with the session, near the other region: it waits there for what it has seen.
        with everwrite.Client(address(regions.away), timeout=TIMEOUT) as other:
            assert eventually(lambda: held(other.session(session.token), b"last"), what="it has come") == b"59"

        for node in regions.home:
            node.end()
        assert session.get(b"last") == b"59"
        for number in range(60, 80):
            step(session, number)

        for node in regions.home:
            node.start()
        number = 80

        def at_home_again() -> bool:
            nonlocal number
            step(session, number)
            number += 1
            return regions.node_of(client) in regions.home

        eventually(at_home_again, seconds=120, what="the client is at home again")


def test_what_only_a_dead_region_has_is_never_taken_for_unwritten(regions: TwoRegions) -> None:
    with regions.client() as client:
        session = client.session()
        eventually(lambda: put(session), what="the region has a quorum")
        session.put(b"k", b"old")
        with everwrite.Client(address(regions.away), timeout=TIMEOUT) as other:
            assert eventually(lambda: held(other.session(session.token), b"k"), what="it has come") == b"old"
        regions.away.end()
        session.put(b"k", b"new")
        for node in regions.home:
            node.end()
        regions.away.start()
        assert eventually(lambda: client.get(b"k")) == b"old", "who has no session is told what the node has"
        with pytest.raises(everwrite.Behind) as caught:
            session.get(b"k", timeout=10)
        assert caught.value.outcome is Outcome.NOT_APPLIED
        with pytest.raises(everwrite.Behind):
            session.delete(b"k", timeout=10)
        assert client.get(b"k") == b"old"
        with closing(http.client.HTTPConnection(HOST, regions.away.http_port, timeout=TIMEOUT)) as connection:
            connection.request("GET", "/v1/keys/k", headers={"X-Everwrite-Token": session.token.decode()})
            response = connection.getresponse()
            assert (response.status, b'"behind"' in response.read()) == (504, True)
        for node in regions.home:
            node.start()
        assert eventually(lambda: held(session, b"k"), what="a node that has it can be asked") == b"new"


def put(session: everwrite.client.Session) -> bool:
    """Whether a write could be made by now."""
    try:
        session.put(b"begun", b"")
    except everwrite.EverwriteError:
        return False
    return True


def held(session: everwrite.client.Session, key: bytes) -> bytes | None:
    """A value, once a node has what the session has seen."""
    try:
        return session.get(key, timeout=5)
    except everwrite.EverwriteError:
        return None
