"""Which maintenance notices a client gets. tests/cluster/clients/test_failover_clients.py stops real nodes."""

from types import SimpleNamespace

import pytest
import trio

from everwrite.server.replication.protocol.effects import LeadersChanged
from everwrite.server.services.discovery.groups import Member
from everwrite.server.services.discovery.maintenance import FAILING_OVER_SECONDS, Maintenance
from tests.server.commands.auth.conftest import PASSWORD, running

LEADING = LeadersChanged(leased=True, tenure=1, valid=1, leading=1)
RESIGNING = LeadersChanged(leased=True, tenure=1, valid=1)
LEADERLESS = LeadersChanged(leased=True)
FOLLOWING = LeadersChanged(leased=True, leaders=(("other", 1),))
PLAIN_CLIENT = {
    "endpoint_type": "internal-ip", "protocol": 3, "address": "10.0.1.1:50000", "local_address": "10.0.0.1:7379",
    "subscribed": False, "blocked": False, "sentinel": False, "clustered": False, "tracking": False, "moving": False,
    "in_transaction": False, "database": 0, "lib_name": "", "lib_version": "", "idle_seconds": 0.0, "closed": True,
}  # fmt: skip


class Scene:
    """A node at 10.0.0.1:7379 with one client."""

    def __init__(self, successors=(("10.0.0.2", 7379),), handoff=True, **client):
        self.client, self.leaders, self.pushes = SimpleNamespace(**PLAIN_CLIENT | client), LEADING, []
        locator = SimpleNamespace(
            myself=lambda: Member("own", "", 7379), successors=lambda: [Member("id", *each) for each in successors]
        )
        frontend = SimpleNamespace(clients=lambda: [self.client], push=lambda _, data: self.pushes.append(data))
        self.maintenance = Maintenance(locator, frontend, lambda: self.leaders, handoff=handoff)

    def kinds_after(self, *changes):
        for self.leaders in changes:
            self.maintenance.review()
        return [push.split(b"\r\n")[2].decode() for push in self.pushes]


@pytest.mark.parametrize(
    ("scene", "told"),
    [
        ({}, b"10.0.0.2:7379"),
        ({"endpoint_type": ""}, b"10.0.0.2:7379"),
        ({"endpoint_type": "external-fqdn", "successors": [("db2.example", 7379)]}, b"db2.example:7379"),
        ({"successors": [("10.0.0.3", 7000), ("10.0.0.1", 7000)]}, b"10.0.0.1:7000"),
        ({"successors": [("127.0.0.2", 7379)], "address": "[::ffff:127.0.0.1]:50000"}, b"127.0.0.2:7379"),
        ({"database": 2, "lib_name": "redis-py"}, b"10.0.0.2:7379"),
        ({"endpoint_type": "none"}, b"_"),
        ({"endpoint_type": "none", "handoff": False}, b"_"),
        ({"lib_name": "go-redis(,go1.26)"}, b"10.0.0.2:7379"),
        ({"lib_name": "redis-py", "lib_version": "8.10.0", "idle_seconds": 5}, b"10.0.0.2:7379"),
        ({"lib_name": "redis-py", "lib_version": "8.1.0", "idle_seconds": 5}, None),
        ({"lib_name": "go-redis(,go1.26)", "idle_seconds": 5}, None),
        ({"handoff": False}, None),
        ({"endpoint_type": "none", "successors": []}, None),
        ({"endpoint_type": "external-ip"}, None),
        ({"successors": [("10.0.0.1", 7379)]}, None),
        ({"successors": [("127.0.0.1", 7379)]}, None),
        ({"successors": [("fd00::2", 7379)]}, None),
        ({"endpoint_type": None}, None),
        ({"protocol": 2}, None),
        ({"local_address": "local"}, None),
        ({"in_transaction": True}, None),
        ({"database": 2, "lib_name": "node-redis(tag)"}, None),
        ({"database": 2}, None),
        *(({state: True}, None) for state in ("subscribed", "blocked", "sentinel", "clustered", "tracking")),
    ],
    ids=str,
)
@pytest.mark.trio
async def test_where_a_client_is_sent(scene, told):
    node = Scene(**scene)
    await node.maintenance.move_clients()
    assert [push.split(b"\r\n")[-2] for push in node.pushes] == ([told] if told else [])


@pytest.mark.trio
async def test_a_move_waits_for_the_transaction(autojump_clock, nursery):
    node = Scene(in_transaction=True, closed=False)
    nursery.start_soon(node.maintenance.move_clients)
    await trio.sleep(1)
    assert (node.kinds_after(), node.client.moving) == ([], False)
    node.client.in_transaction = False
    await trio.sleep(1)
    assert (node.kinds_after(), node.client.moving) == (["MOVING"], True)


@pytest.mark.trio
async def test_a_handover_is_announced_and_a_lost_lease_is_not(autojump_clock):
    node = Scene()
    assert node.kinds_after(LEADING, LEADERLESS, FOLLOWING, RESIGNING, LEADING) == []
    assert node.kinds_after(RESIGNING, RESIGNING, LEADERLESS) == ["FAILING_OVER"]
    assert node.kinds_after(FOLLOWING, FOLLOWING) == ["FAILING_OVER", "FAILED_OVER"]


@pytest.mark.trio
async def test_a_library_that_names_itself_hears_of_a_handover_by_default_but_is_not_moved():
    node = Scene(handoff=False, lib_name="redis-py", lib_version="8.2.1")
    await node.maintenance.move_clients()
    assert node.kinds_after(LEADING, RESIGNING, FOLLOWING) == ["FAILING_OVER", "FAILED_OVER"]


@pytest.mark.parametrize("scene", [{"handoff": False}, {"lib_name": "go-redis"}, {"blocked": True}], ids=str)
@pytest.mark.trio
async def test_who_hears_of_no_handover(scene):
    assert Scene(**scene).kinds_after(LEADING, RESIGNING, FOLLOWING) == []


@pytest.mark.trio
async def test_timeouts_are_restored_also_without_a_successor(autojump_clock):
    node = Scene()
    node.maintenance.announce_stop()
    assert node.kinds_after(LEADING, RESIGNING, LEADERLESS) == ["FAILING_OVER"]
    node.client.blocked = True
    await trio.sleep(FAILING_OVER_SECONDS)
    assert node.kinds_after(LEADERLESS) == ["FAILING_OVER", "FAILED_OVER"]


@pytest.mark.trio
async def test_a_handover_ends_under_its_own_id_before_the_move():
    node = Scene()
    node.maintenance.announce_stop()
    node.kinds_after(RESIGNING, LEADERLESS)
    await node.maintenance.move_clients()
    assert node.kinds_after(FOLLOWING) == ["FAILING_OVER", "FAILED_OVER", "MOVING"]
    begin, end, _ = (push.split(b"\r\n")[3] for push in node.pushes)
    assert begin == end


@pytest.mark.slow
def test_the_command(tmp_path):
    with running(tmp_path) as server, server.connect() as peer:

        def switch(words):
            reply = peer.ask("CLIENT", "MAINT_NOTIFICATIONS", *words.split())
            return reply, server.call(server.node.redis.frontend.clients)[0].endpoint_type

        assert switch("ON") == (b"-ERR maintenance notifications need RESP3: send HELLO 3 first\r\n", None)
        peer.ask("HELLO", 3)
        assert switch("on") == (b"+OK\r\n", "")
        assert switch("OFF") == (b"+OK\r\n", None)
        assert switch("ON moving-endpoint-type NONE") == (b"+OK\r\n", "none")
        for wrong in ("maybe", "OFF now", "ON moving-endpoint-type", "ON type none", "ON moving-endpoint-type none x"):
            assert switch(wrong) == (b"-ERR syntax error\r\n", "none")
        assert switch("ON moving-endpoint-type ip")[0].startswith(b"-ERR unknown endpoint type 'ip': use one of")
        peer.ask("RESET")
        assert switch("maybe")[1] is None


@pytest.mark.slow
def test_a_user_without_the_right_causes_no_counted_error(tmp_path):
    (tmp_path / "password").write_text(PASSWORD)
    with running(tmp_path, password_file=tmp_path / "password") as server:
        server.set_user("app", "on >app-secret ~* +get")
        errors = server.node.redis.frontend.reply_counts.errors
        with server.connect("app") as peer:
            before = server.call(errors)
            assert peer.ask("CLIENT", "MAINT_NOTIFICATIONS", "ON").startswith(b"-NOPERM")
            assert server.call(errors) == before
            assert peer.ask("SET", "key", 1).startswith(b"-NOPERM")
            assert server.call(errors) != before
