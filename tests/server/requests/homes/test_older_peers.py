"""A node of a release without regional databases cannot join a cluster that has one."""

import pytest
from msgspec.structs import replace

from everwrite.server.common.placement.ring import bitmap_of
from everwrite.server.replication.protocol.messages import Hello
from everwrite.server.replication.protocol.request_kinds import DATABASE_SCOPE, INSTANCES, KINDS
from everwrite.server.requests.homes.regional_databases import check_peer
from tests.support.replication import Network, errors

OLDER = bitmap_of(KINDS - {DATABASE_SCOPE, INSTANCES}, 32)


@pytest.mark.parametrize(
    ("requests", "scope", "refused"),
    [(b"", "regional", True), (OLDER, "regional", True), (OLDER, "global", False), (None, "regional", False)],
)
def test_an_older_peer_is_refused_while_a_database_is_regional(requests, scope, refused) -> None:
    def check(hello: Hello) -> None:
        check_peer(hello if requests is None else replace(hello, requests=requests), {"databases.1.scope": scope})

    network = Network()
    us, eu = network.add("us", ["eu"]), network.add("eu", ["us"])
    us.replicator.hello_checks.append(check)
    network.run(2.0)
    assert bool(errors(us).get("release_too_old")) == bool(errors(eu).get("peer_release_too_old")) == refused
    assert [status["sending"] for status in us.replicator.statuses(network.now)] == [not refused]
