"""The frontier that a home sends with its replies."""

from types import SimpleNamespace

import msgspec
import pytest
import trio
import trio.testing

from everwrite.server.common.settings.consistency import Level
from everwrite.server.replication.protocol.wire.request_kinds import AT_HOME, SESSION
from everwrite.server.requests.homes.forwarding.frontiers import Frontier
from everwrite.server.requests.homes.forwarding.messages import RESULTS, Inquiry, Origin, Run, Status
from everwrite.server.requests.homes.forwarding.server import HomeServer

OWN, WHOLE = Frontier({1: 10}), Frontier({1: 10, 2: 20})


class Logs:
    of_leaders, origin = None, 1

    def own(self):
        return OWN

    async def frontier(self, *_):
        return self.of_leaders

    async def reach(self, *_):
        return True


async def run_command(*_):
    return b"reply"


@pytest.mark.parametrize("is_sharded", [False, True])
def test_a_reply_waits_for_a_silent_leader_only_if_that_has_other_keys(is_sharded):
    logs, remote = Logs(), SimpleNamespace(servers={SESSION: run_command})
    coordination = SimpleNamespace(node="n", holds_all_keys=not is_sharded)
    server = HomeServer(None, coordination, remote, None, logs, None, None, lambda *_: False, None)

    async def ask(request):
        result = RESULTS.decode(await remote.servers[AT_HOME](msgspec.msgpack.encode(request), 5))
        return result.status, result.replies, result.frontier

    async def main():
        async with trio.open_nursery() as nursery:
            nursery.start_soon(server.run)
            await trio.testing.wait_all_tasks_blocked()
            first = await ask(Run("n", 7, "away", Level.LOCAL_QUORUM, Origin(), b"command", Frontier(), None, []))
            assert first == ((Status.RUNNING, b"", Frontier()) if is_sharded else (Status.RAN, b"reply", OWN))
            logs.of_leaders = WHOLE
            assert await ask(Inquiry("n", 7, 1.0, False, 0, 0, 0, 0, [])) == (Status.RAN, b"reply", WHOLE)
            nursery.cancel_scope.cancel()

    trio.run(main)


@pytest.mark.parametrize(("writer", "status"), [(Logs.origin, Status.RAN), (Logs.origin + 1, Status.NOT_RUN)])
def test_a_home_of_one_node_refuses_an_attempt_that_was_meant_for_its_earlier_process(writer, status):
    remote, leadership = (
        SimpleNamespace(servers={SESSION: run_command}),
        SimpleNamespace(shown=SimpleNamespace(leased=0)),
    )
    coordination = SimpleNamespace(
        node="n", holds_all_keys=True, leadership=leadership, partitions=1, partition_bits=0, shares=dict,
        living_neighbours=list,
    )  # fmt: skip
    server = HomeServer(None, coordination, remote, None, Logs(), None, None, lambda *_: False, None)
    run = Run("n", 7, "away", Level.LOCAL_QUORUM, Origin(), b"command", Frontier(), None, [], writer)

    async def main():
        async with trio.open_nursery() as nursery:
            nursery.start_soon(server.run)
            await trio.testing.wait_all_tasks_blocked()
            answer = await remote.servers[AT_HOME](msgspec.msgpack.encode(run), 5)
            nursery.cancel_scope.cancel()
        return RESULTS.decode(answer)

    assert trio.run(main).status is status
