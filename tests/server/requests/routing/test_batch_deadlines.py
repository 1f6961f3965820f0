"""The timeout of a forwarded batch covers all of its commands, at the leader and at a relay."""

import time

import pytest

from everwrite.server.common.settings.consistency import Level
from everwrite.server.replication.protocol.wire.messages import Forward
from everwrite.server.replication.protocol.wire.request_flags import RELAY
from everwrite.server.replication.protocol.wire.request_kinds import COMMANDS
from everwrite.server.requests.rpc.command_links import CommandLinks
from tests.support import eventually
from tests.support.doubles.leased import Leased
from tests.support.serving import request, ticking

EXPIRED = b"-UNAVAILABLE no node started this write"
HOUR_NS = 3600 * 10**9


@pytest.fixture
def node(tmp_path):
    with ticking(tmp_path) as host:
        yield Leased(host)


@pytest.mark.parametrize(("expires", "answer"), [(True, EXPIRED), (False, b"+OK")])
def test_a_write_that_starts_late_is_refused(node, expires, answer):
    node.frontend.batches.serve_forward(
        7, Level.ONE, 2, 1, request("GET", "k") + request("SET", "k", "v"), expires=expires
    )
    node.tick(lambda: node.served)
    assert node.served[0][1].startswith(b"$-1\r\n" + answer)
    assert (b"k" in node.host.store) is not expires


def test_writes_behind_a_quorum_timeout_are_not_run(node):
    node.lead()
    served, count = [], 3000  # more than one turn runs
    text = b"".join(request("SET", number, "v") for number in range(count))
    links = CommandLinks(node.frontend, node.host.peers.batches, None)
    node.host.peers.on_served = node.host.peers.batches.on_served
    links.serve(1, Forward(1, COMMANDS, Level.LOCAL_QUORUM, 2, 50, count, text, 0), lambda *got: served.append(got))
    node.tick(lambda: served and not served[-1][1])
    replies = b"".join(piece for piece, *_ in served)
    assert len(node.host.store) == replies.count(b"-WRITETIMEOUT") == count - replies.count(EXPIRED) < count


def test_a_command_that_expires_before_its_batch_leaves_is_not_sent(node):
    node.follow(1)
    node.frontend.batches.serve_forward(7, Level.LOCAL_QUORUM, 2, 1, request("SET", "k", "v"), flags=RELAY)
    node.tick(lambda: node.served)
    assert node.served[0][1].startswith(b"-UNAVAILABLE")
    assert not node.sent


def test_a_relay_passes_on_only_the_remaining_time(node):
    node.follow(1)
    text = request("SET", "k", "v") * 300  # more than the first run takes
    node.frontend.batches.serve_forward(7, Level.LOCAL_QUORUM, 2, HOUR_NS, text, flags=RELAY, expires=True)
    node.tick(lambda: node.sent)
    answer_at = time.monotonic() + 0.05
    eventually(lambda: time.monotonic() > answer_at)
    first = node.sent.pop()
    node.frontend.batches.forwarded(first.number, b"+OK\r\n" * first.count)
    node.tick(lambda: node.sent)
    assert node.sent[0].count == 300 - first.count
    assert node.sent[0].timeout_ns < 0.9 * (HOUR_NS - 0.04e9)
