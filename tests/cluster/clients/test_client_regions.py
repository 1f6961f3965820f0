"""The Python clients when the region dies of which they were given one address, with real processes."""

from __future__ import annotations

from contextlib import ExitStack

import psutil
import pytest
from anyio.from_thread import start_blocking_portal

import everwrite
from everwrite.errors import Behind, Outcome
from tests.cluster import processes
from tests.cluster.processes import HOST, REGIONS, Lab
from tests.support import eventually

pytestmark = pytest.mark.soak

TIMEOUT = 30.0  # a bound, far above what anything takes


class Shopper:
    """A session that counts up, of either client, and never reads less than it has written."""

    def __init__(self, stack: ExitStack, kind: str, port: int) -> None:
        self.key = kind.encode()
        self.written = 0
        address = f"{HOST}:{port}"
        if kind == "blocking":
            client = stack.enter_context(everwrite.Client(address, timeout=TIMEOUT))
            session = client.session()
            self.statistics = client.statistics
            self.put, self.get, self.execute = session.put, session.get, session.execute
            return
        portal = stack.enter_context(start_blocking_portal(backend=kind))
        other = everwrite.AsyncClient(address, timeout=TIMEOUT)
        stack.callback(portal.call, other.close)
        waited = other.session()
        self.statistics = other.statistics
        self.put = lambda *args: portal.call(waited.put, *args)
        self.get = lambda *args: portal.call(waited.get, *args)
        self.execute = lambda *args: portal.call(waited.execute, *args)

    def step(self) -> bool:
        """Write, and read it."""
        self.written += 1
        self.put(self.key, b"%d" % self.written)
        return self.reads()

    def reads(self) -> bool:
        """Read what was written last."""
        assert self.get(self.key) == b"%d" % self.written
        return True

    def region(self) -> str:
        """Which one answers."""
        lines = self.execute("INFO", "replication").decode().splitlines()
        return next(line for line in lines if line.startswith("region:")).removeprefix("region:")

    def knows(self, nodes: int) -> bool:
        """Whether it has learned of so many nodes; that takes a request now and then."""
        self.reads()
        return self.statistics()["nodes_known"] == nodes


def test_a_client_goes_to_another_region_and_back_with_all_it_has_written(lab: Lab) -> None:
    home = REGIONS[0]
    with ExitStack() as stack:
        shoppers = [Shopper(stack, kind, lab.port(home)) for kind in ("blocking", "trio", "asyncio")]
        for each in shoppers:
            each.step()
            assert each.region() == home
            eventually(lambda each=each: each.knows(len(REGIONS)), what="it has learned of the other regions")
            elsewhere = lab.client(REGIONS[1])
            eventually(lambda: elsewhere.get(each.key) == b"%d" % each.written, what="it is there, too")  # noqa: B023
        lab.control("kill", home)
        for each in shoppers:
            assert each.reads(), "what was written at home"
            for _ in range(50):
                each.step()
            assert each.region() != home
            assert each.statistics()["away"] == 1
        lab.control("start", home)
        for each in shoppers:
            eventually(lambda: each.step() and each.region() == home, seconds=120, what="it is back")  # noqa: B023
            assert each.reads(), "what was written elsewhere"
            assert each.statistics()["away"] == 0


def test_what_has_never_left_a_dead_region_is_named_and_not_passed_over(lab: Lab) -> None:
    home = REGIONS[1]
    with everwrite.Client(f"{HOST}:{lab.port(home)}", timeout=TIMEOUT) as client:
        session = client.session()
        session.put(b"seat", b"14C")
        eventually(
            lambda: client.get(b"seat") and client.statistics()["nodes_known"] == len(REGIONS), what="it has learned"
        )
        other = lab.client(REGIONS[0])
        eventually(lambda: other.get("seat") == b"14C", what="it is there, too")
        lab.cut_all()
        session.put(b"seat", b"15A")
        lab.control("kill", home)
        with pytest.raises(Behind, match="origin") as caught:
            session.get(b"seat", timeout=3)
        assert caught.value.outcome is Outcome.NOT_APPLIED
        assert caught.value.wanted > caught.value.held
        assert client.get(b"seat") == b"14C", "who is in no session gets what there is"
        lab.control("start", home)
        lab.heal()
        eventually(lambda: seat(session) == b"15A", seconds=120, what="it comes when the region does")


def test_regional_keys_wait_for_their_region(lab: Lab) -> None:
    home, other = REGIONS[:2]
    settings = "buckets.q:.scope=regional", "databases.1.scope=regional"
    processes.everwrite("config", "set", *settings, f"--node={HOST}:{lab.port(other, 'http')}", cwd=lab.folder)
    addresses = {region: [f"{HOST}:{lab.port(region)}"] for region in (home, other)}
    eventually(lambda: lab.client(other).execute_command("EW.REGIONAL") == [b"q:"])
    lab.control("kill", home)
    with ExitStack() as stack:
        stack.callback(lab.control, "start", home)
        first, second = (
            stack.enter_context(everwrite.Client(regions=addresses, home=home, database=number)) for number in (0, 1)
        )
        for client, key in (first, b"q:job"), (second, b"job"):
            with pytest.raises(everwrite.EverwriteError) as caught:
                client.put(key, b"misplaced", timeout=1)
            assert caught.value.outcome is Outcome.NOT_APPLIED
        first.put(b"global", b"fails over")
        assert lab.client(other).mget("q:job", "global") == [None, b"fails over"]


def seat(session: everwrite.Session) -> bytes | None:
    """What the session reads; None while nobody has it."""
    try:
        return session.get(b"seat", timeout=3)
    except Behind:
        return None


@pytest.mark.parametrize("kind", ["blocking", "trio"])
def test_a_region_that_stood_still_writes_over_nothing_newer(kind: str, lab: Lab) -> None:
    home, other = REGIONS[:2]
    addresses = {region: [f"{HOST}:{lab.port(region)}"] for region in (home, other)}
    nodes = [psutil.Process(each.pid) for each in lab.background.descendants()]
    (process,) = (each for each in nodes if lab.port(home) in {link.laddr.port for link in each.net_connections()})
    here, there = lab.client(home), lab.client(other)
    with ExitStack() as stack:
        if kind == "blocking":
            client = everwrite.Client(regions=addresses, home=home, timeout=4.0, learn_nodes=False)
            put = stack.enter_context(client).put
        else:
            portal = stack.enter_context(start_blocking_portal(backend=kind))
            waited = everwrite.AsyncClient(regions=addresses, home=home, timeout=4.0, learn_nodes=False)
            stack.callback(portal.call, waited.close)
            put = lambda *args: portal.call(waited.put, *args)  # noqa: E731
        put(b"seat", b"14C")
        process.suspend()
        try:
            with pytest.raises(everwrite.EverwriteError) as caught:
                put(b"seat", b"15A")  # the node that stands still has got it
            assert caught.value.outcome is Outcome.UNKNOWN
            put(b"seat", b"16B")
        finally:
            process.resume()
        # Whatever it still does, it does before this.
        eventually(lambda: here.set("after", 1) and there.get("after") == b"1", what="it goes on")
        eventually(lambda: there.set("back", 1) and here.get("back") == b"1", what="it has caught up")
        assert here.get("seat") == there.get("seat") == b"16B"
