"""The trio shell over real sockets and real TLS on loopback."""

from __future__ import annotations

import logging
import random
import socket
import ssl
import struct
import threading
import time
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import AsyncExitStack, ExitStack, asynccontextmanager
from functools import partial
from pathlib import Path
from typing import Any

import pytest
import trio
import trustme

from everwrite.api.database import Database
from everwrite.bindings.access import keep_system_resident
from everwrite.errors import StorageError
from everwrite.replica.repair.leaf_scan import rebuild
from everwrite.server.commands.handlers.internal.windowed import run_windowed
from everwrite.server.common.placement.ring import PARTITIONS_MIN, RingNode, initial_ring
from everwrite.server.common.settings import certs
from everwrite.server.replication.protocol.effects import Delivered, SendFrame
from everwrite.server.replication.protocol.peer import PeerAddress
from everwrite.server.replication.protocol.protocol import Identity
from everwrite.server.replication.protocol.ring.membership import RingSetup
from everwrite.server.replication.protocol.settings import ReplicationSettings
from everwrite.server.replication.protocol.wire.codec import HELLO_BYTES_MAX, encode_frame
from everwrite.server.replication.protocol.wire.messages import Pull
from everwrite.server.replication.protocol.wire.send_window import WINDOW_BYTES_FIRST
from everwrite.server.replication.replicator.network.transport import HANDSHAKES_MAX, Transport
from everwrite.server.replication.replicator.replication import Replicator
from tests.server.requests.reactor.test_restarts import draw_command
from tests.support import eventually_async, free_port
from tests.support.cold_disk import ColdDisk
from tests.support.doubles.fake_store import FakeStore
from tests.support.native import FaultyFiles
from tests.support.sampling import seeds
from tests.support.serving import Serving, request

SETTINGS = ReplicationSettings(
    heartbeat_interval=0.2, dead_after=2.0, backoff_min=0.02, backoff_max=0.2, dial_timeout=2.0, report_interval=0.2
)


def wall_ms() -> int:
    return time.time_ns() // 1_000_000


class Shell:
    """A transport with all that it needs, on a port of loopback."""

    def __init__(
        self, folder: Path, region: str, store: int | Database, port: int, peers: dict[str, int], tunnel: Any = None
    ) -> None:
        self.store: Any = FakeStore(store, wall_ms) if isinstance(store, int) else store
        database = None if isinstance(store, int) else store
        ring = initial_ring(region, [RingNode(f"{region}-0")], PARTITIONS_MIN, 1)
        self.port = port
        self.resolved: dict[int, int] = {}
        self.replicator = Replicator(
            self.store,
            Identity("test", region, f"{region}-0"),
            [PeerAddress(name, tunnel and f"{name}-0", f"127.0.0.1:{number}") for name, number in peers.items()],
            rng=random.Random(self.store.store_id),
            settings=SETTINGS,
            ring=RingSetup(ring, PARTITIONS_MIN, database=database),
        )
        files = certs.node_certs(folder, f"{region}-0")
        self.server_context = certs.server_context(files)
        self.client_context = certs.client_context(files)
        self.transport = Transport(
            self.replicator,
            commit=self.store.commit,
            commit_blocks=database is not None,
            server_context=self.server_context,
            client_context=self.client_context,
            on_resolve=self.resolved.__setitem__,
            tunnel=tunnel,
        )

    def set(self, key: bytes, value: bytes) -> int:
        timestamp = self.store.set(key, value)
        self.transport.local_write()
        return timestamp

    def errors(self) -> dict[str, int]:
        return {name: value for name, value in self.replicator.statistics().items() if name.startswith("errors_")}


@pytest.fixture(scope="module")
def authority(tmp_path_factory: pytest.TempPathFactory) -> Path:
    folder = tmp_path_factory.mktemp("certs")
    certs.init_authority(folder, cluster="test")
    for region in ("us", "eu"):
        certs.make_node(folder, region=region, node=f"{region}-0")
    return folder


@asynccontextmanager
async def running(*shells: Shell) -> AsyncIterator[None]:
    async with trio.open_nursery() as nursery:
        for shell in shells:
            listeners = await trio.open_tcp_listeners(shell.port, host="127.0.0.1")
            await nursery.start(shell.transport.run, listeners)
        yield
        nursery.cancel_scope.cancel()


def pair(folder: Path) -> tuple[Shell, Shell]:
    ports = {"us": free_port(), "eu": free_port()}
    return (
        Shell(folder, "us", 1, ports["us"], {"eu": ports["eu"]}),
        Shell(folder, "eu", 2, ports["eu"], {"us": ports["us"]}),
    )


async def connected(*shells: Shell) -> None:
    await eventually_async(
        lambda: all(peer["connected"] for shell in shells for peer in shell.replicator.statuses(trio.current_time())),
        what="connected",
    )


def run(test: Callable[[], Awaitable[None]]) -> None:
    async def limited() -> None:
        with trio.fail_after(60):  # a bound for a hang
            await test()

    trio.run(limited)


async def answer_to(stream: trio.SSLStream[trio.SocketStream], data: bytes) -> bytes:
    """What a TLS client gets that sends `data`, up to the end of the connection."""
    answer = b""
    try:
        await stream.send_all(data)
        while piece := await stream.receive_some():
            answer += piece
    except trio.BrokenResourceError:
        pass
    await trio.aclose_forcefully(stream)
    return answer


@pytest.mark.slow
def test_two_nodes_replicate_over_tls(authority: Path) -> None:
    async def main() -> None:
        us, eu = pair(authority)
        async with running(us, eu):
            await connected(us, eu)
            for number in range(500):
                us.set(b"us%d" % number, b"x" * 100)
                eu.set(b"eu%d" % number, b"y" * 100)
            token = us.transport.wait(us.store.last_timestamp, 1, 20.0)
            await eventually_async(lambda: token in us.resolved)
            assert us.resolved[token] == 1
            await eventually_async(lambda: us.store.visible() == eu.store.visible(), what="converged")
            assert len(us.store.visible()) == 1000

    run(main)


def test_large_batches_are_decoded_on_a_thread_and_keep_their_order(authority: Path, tmp_path: Path) -> None:
    async def test() -> None:
        async with running(us, eu):
            await connected(us, eu)
            for number in range(20):
                first.put_many((b"%d" % each, b"%d" % number) for each in range(600 if number % 2 else 10))
                first.commit()
                us.transport.local_write()
                await trio.sleep(0.005)
            await eventually_async(lambda: second.digest() == first.digest(), what="all has arrived")
            assert "everwrite-decode" in {thread.name for thread in threading.enumerate()}
            assert us.errors() == eu.errors() == {}
        assert "everwrite-decode" not in {thread.name for thread in threading.enumerate()}

    ports = {"us": free_port(), "eu": free_port()}
    with Database(tmp_path / "us") as first, Database(tmp_path / "eu") as second:
        us = Shell(authority, "us", first, ports["us"], {"eu": ports["eu"]})
        eu = Shell(authority, "eu", second, ports["eu"], {"us": ports["us"]})
        run(test)


def test_a_batch_that_is_with_the_decoder_outlives_its_connection(authority, tmp_path, monkeypatch) -> None:
    def late(thread: threading.Thread) -> None:
        if thread.name == "everwrite-decode":
            submitted.set()
            released.wait()
        run_thread(thread)

    async def test() -> None:
        async with running(eu):
            try:
                async with running(us):
                    await connected(us, eu)
                    first[b"0"] = b""
                    us.transport.local_write()
                    await eventually_async(lambda: b"0" in second, what="the log is streamed")
                    first.put_many((b"%d" % each, b"") for each in range(600))
                    first.commit()
                    us.transport.local_write()
                    await eventually_async(submitted.is_set, what="the decoder has the batch")
                    assert second.key_count() == 1
                await eventually_async(lambda: second.key_count() >= 256, what="the batch is applied")
            finally:
                released.set()

    submitted, released, run_thread = threading.Event(), threading.Event(), threading.Thread.run
    monkeypatch.setattr(threading.Thread, "run", late)
    ports = {"us": free_port(), "eu": free_port()}
    with Database(tmp_path / "us") as first, Database(tmp_path / "eu") as second:
        us = Shell(authority, "us", first, ports["us"], {"eu": ports["eu"]})
        eu = Shell(authority, "eu", second, ports["eu"], {"us": ports["us"]})
        run(test)


@pytest.mark.slow
@pytest.mark.parametrize("is_backlog", [False, True])
def test_batches_wait_for_their_blocks_off_the_loop(authority: Path, tmp_path: Path, is_backlog: bool) -> None:
    def execute(store: Database, text: str) -> None:
        """A "*" repeats the words behind it 1,200 times, with a counter in place of "#"."""
        fixed, _, repeated = text.partition(" * ")
        words = fixed.split() + [word.replace("#", str(n)) for n in range(1200) for word in repeated.split()]
        assert not run_windowed(store, [word.encode() for word in words], 2)[0].startswith(b"-")

    async def replicate(*commands: str) -> None:
        for command in commands:
            execute(first, command)
        us.transport.local_write()
        await eventually_async(lambda: second.digest() == first.digest(), what="it has arrived")

    async def test() -> None:
        async with running(us, eu):
            await connected(us, eu)
            await replicate(
                "mset * k# v", "hset hash * f# v", "zadd scores * # m#", "rpush list * v#", "sadd deleted * m#",
                "sadd small a b", "xadd stream 1 f v", "hexpire hash 900 fields 1 f7",
            )  # fmt: skip
            await replicate("del deleted")
            execute(second, "zrank scores m600")
            execute(second, "lindex list 600")
            writes = (
                "incr counter", "append k77 more", "mset * k# w", "hset hash f7 new", "zadd scores 900.5 m3",
                "zadd scores * 7 n#", "linsert list before v600 new", "sadd deleted again", "del small",
                "xadd stream 2 f v", "ltrim list 500 900", "del scores hash list",
            )  # fmt: skip
            for commands in [writes] if is_backlog else zip(writes):
                second.compact(keep_log=True)
                disk.evict()
                await replicate(*commands)
                disk.warm_up()
                assert disk.stalls == [], commands
            assert disk.misses > 0
            assert rebuild(second) == second.digest_leaves()

    ports, disk = {"us": free_port(), "eu": free_port()}, ColdDisk()
    options: dict[str, Any] = {"mapped_reads": False, "block_cache_bytes": 0, "pack_bytes": 0}
    with (
        Database(tmp_path / "us") as first,
        Database(tmp_path / "eu", files=disk.files, background=False, **options) as second,
    ):
        second.defer_freeing()
        keep_system_resident(second)
        us = Shell(authority, "us", first, ports["us"], {"eu": ports["eu"]})
        eu = Shell(authority, "eu", second, ports["eu"], {"us": ports["us"]})
        run(test)


@pytest.mark.slow
@pytest.mark.parametrize("seed", seeds(40, 2))
def test_rehearsed_merges_leave_no_trace(authority: Path, tmp_path: Path, seed: int) -> None:
    async def test() -> None:
        async with running(us, eu):
            await connected(us, eu)
            for step in range(25):
                for number in range(20):
                    host, client = clients[rng.random() < 0.3]
                    client.send(request(*draw_command(rng, 100 * step + number + 1)))
                    while not client.arrived():
                        host.frontend.tick()
                second.compact(keep_log=True)
                disk.evict()
                for shell in us, eu:
                    shell.transport.local_write()
                await eventually_async(lambda: second.digest() == first.digest(), what="converged")
                disk.warm_up()
            assert disk.misses > 25
            assert rebuild(second) == second.digest_leaves()
            assert second.verify().ok

    ports, disk, rng = {"us": free_port(), "eu": free_port()}, ColdDisk(), random.Random(seed)
    options: dict[str, Any] = {"mapped_reads": False, "block_cache_bytes": 0, "pack_bytes": None if seed % 2 else 0}
    with (
        Database(tmp_path / "us", "os") as first,
        Database(tmp_path / "eu", "os", files=disk.files, background=False, **options) as second,
        ExitStack() as stack,
    ):
        clients = [(host, stack.enter_context(host.connect())) for host in map(Serving, (first, second))]
        for host, _ in clients:
            stack.callback(host.frontend.close_all)
        us = Shell(authority, "us", first, ports["us"], {"eu": ports["eu"]})
        eu = Shell(authority, "eu", second, ports["eu"], {"us": ports["us"]})
        run(test)


@pytest.mark.slow
def test_values_of_many_megabytes_pass(authority: Path) -> None:
    async def main() -> None:
        us, eu = pair(authority)
        async with running(us, eu):
            await connected(us, eu)
            for number in range(8):
                us.set(b"big%d" % number, bytes([number]) * (5 << 20))
            await eventually_async(lambda: eu.store.visible() == us.store.visible(), what="converged")
            await eventually_async(us.replicator.drained)

    run(main)


def test_a_large_value_travels_in_fragments_and_waits_for_receipts(authority: Path) -> None:
    async def main() -> None:
        us, eu = pair(authority)
        async with running(us, eu):
            await connected(us, eu)
            value, receipts = random.Random(1).randbytes(2 << 20), []
            us.transport.subscribe(Delivered, receipts.append)
            us.set(b"big", value)
            # The socket may not take a whole window at once, so the window is measured by what has arrived.
            await eventually_async(lambda: receipts and receipts[-1].position >= WINDOW_BYTES_FIRST)
            sent = len(value) - us.transport.statistics()["outbox_bytes"]
            assert sent == pytest.approx(WINDOW_BYTES_FIRST, abs=1000)
            del us.transport.pump.subscribers[Delivered]
            us.transport.perform(receipts)
            await eventually_async(lambda: eu.store.get(b"big") == value)

    run(main)


def test_a_peer_that_starts_later_is_found(authority: Path) -> None:
    async def main() -> None:
        us, eu = pair(authority)
        async with running(us):
            us.set(b"key", b"value")
            await eventually_async(lambda: us.errors().get("errors_unreachable", 0) >= 2)
            async with running(eu):
                await eventually_async(lambda: eu.store.get(b"key") == b"value")

    run(main)


def test_stop_pushes_the_log_and_says_goodbye(authority: Path) -> None:
    async def main() -> None:
        us, eu = pair(authority)
        async with running(us, eu):
            await connected(us, eu)
            for number in range(3000):
                us.store.set(b"%d" % number, b"value")
            us.transport.local_write()
            await us.transport.stop(20.0)
            assert len(eu.store.visible()) == 3000
            await eventually_async(lambda: eu.errors().get("errors_peer_stopping", 0) > 0)

    run(main)


def test_a_client_without_a_certificate_is_refused(authority: Path, caplog: pytest.LogCaptureFixture) -> None:
    async def main() -> None:
        us, _ = pair(authority)
        context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
        context.check_hostname = False
        context.load_verify_locations(authority / "ca.pem")
        async with running(us):
            for _ in range(3):
                stream = trio.SSLStream(await trio.open_tcp_stream("127.0.0.1", us.port), context)
                assert await answer_to(stream, b"hello") == b""
            await eventually_async(lambda: us.transport.statistics()["tls_failures"] == 3)
            assert us.replicator.statistics()["connections"] == 0

    with caplog.at_level(logging.WARNING):
        run(main)
    refusals = [record.getMessage() for record in caplog.records if "refused a connection" in record.getMessage()]
    assert len(refusals) == 1
    assert "certificate" in refusals[0]


def test_a_certificate_of_another_authority_is_refused(authority: Path, tmp_path: Path) -> None:
    certs.init_authority(tmp_path, cluster="test")
    certs.make_node(tmp_path, region="eu", node="eu-0")

    async def main() -> None:
        us, _ = pair(authority)
        stranger = Shell(tmp_path, "eu", 2, free_port(), {"us": us.port})
        async with running(us, stranger):
            await eventually_async(lambda: stranger.errors().get("errors_unreachable", 0) >= 2)
            assert us.replicator.statistics()["connections"] == 0

    run(main)


def test_a_certificate_that_names_no_node_is_refused(authority: Path, tmp_path: Path) -> None:
    ca = trustme.CA()
    issued = ca.issue_cert("localhost")
    ca.cert_pem.write_to_path(str(tmp_path / "ca.pem"))
    issued.cert_chain_pems[0].write_to_path(str(tmp_path / "us-0.pem"))
    issued.private_key_pem.write_to_path(str(tmp_path / "us-0.key"))

    async def main() -> None:
        us = Shell(tmp_path, "us", 1, free_port(), {})
        us_again = Shell(tmp_path, "us", 2, free_port(), {"eu": us.port})
        async with running(us, us_again):
            await eventually_async(lambda: us_again.errors().get("errors_unreachable", 0) >= 1)
            status = us_again.replicator.statuses(trio.current_time())[0]
            assert "certificate must have one URI" in status["last_error"]["message"]

    run(main)


def test_the_wrong_node_at_an_address_is_refused(authority: Path) -> None:
    async def main() -> None:
        _, eu = pair(authority)
        lost = Shell(authority, "us", 3, free_port(), {"ap": eu.port})
        async with running(lost, eu):
            await eventually_async(lambda: lost.errors().get("errors_identity", 0) >= 1)
            message = lost.replicator.statuses(trio.current_time())[0]["last_error"]["message"]
            assert "should be peer ap but shows the certificate of eu/eu-0" in message

    run(main)


GARBAGE = [
    b"GET / HTTP/1.1\r\n\r\n",
    struct.pack("<I", 0xFFFFFFFF),
    struct.pack("<I", HELLO_BYTES_MAX + 1) + b"x" * 100,
    struct.pack("<I", 5) + b"\xc1\xc1\xc1\xc1\xc1",
    struct.pack("<I", 0),
    struct.pack("<I", 3) + b"\x93\x03\x01\x80",
]


def test_garbage_after_the_handshake_ends_one_connection(authority: Path) -> None:
    async def main() -> None:
        us, eu = pair(authority)
        async with running(us, eu):
            await connected(us, eu)
            for data in GARBAGE:
                stream = trio.SSLStream(await trio.open_tcp_stream("127.0.0.1", us.port), eu.client_context)
                await stream.do_handshake()
                assert b"eu/eu-0 sent" in await answer_to(stream, data), data
            stream = trio.SSLStream(await trio.open_tcp_stream("127.0.0.1", us.port), eu.client_context)
            await stream.do_handshake()
            await stream.send_all(b"\x00")  # a part of a length, and nothing more
            await trio.aclose_forcefully(stream)
            us.set(b"still", b"there")
            await eventually_async(lambda: eu.store.get(b"still") == b"there")
            assert us.errors()["errors_oversized"] >= 3
            assert us.errors()["errors_garbage"] >= 2

    run(main)


def test_silent_connections_of_one_host_keep_no_peer_from_its_handshake(authority: Path) -> None:
    async def main() -> None:
        us, eu = pair(authority)
        async with running(us), AsyncExitStack() as silent:
            for _ in range(HANDSHAKES_MAX + 1):
                stream = await trio.open_tcp_stream("127.0.0.1", us.port, local_address="127.0.0.2")
                await silent.enter_async_context(stream)
            await eventually_async(lambda: us.transport.statistics()["handshakes_refused"] == 1)
            async with running(eu):
                await connected(us, eu)
                assert us.transport.statistics()["handshakes"] >= HANDSHAKES_MAX - 2, "they have not timed out"

    run(main)


@pytest.mark.slow
def test_a_reset_connection_is_made_again(authority: Path) -> None:
    async def main() -> None:
        us, eu = pair(authority)
        async with running(us, eu):
            await connected(us, eu)
            for number in range(3):
                for connection in list(us.transport._connections.values()):
                    # Linger 0: the close becomes a reset, as of a load balancer's probe.
                    tls = connection.tls
                    tls.socket.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
                    us.transport.pump.stop_reading(connection)
                    tls.close()
                    connection.end_input()
                us.set(b"%d" % number, b"again")
                await eventually_async(lambda number=number: eu.store.get(b"%d" % number) == b"again")  # type: ignore[misc]

    run(main)


def test_a_failed_commit_ends_the_node(authority: Path) -> None:
    async def main() -> None:
        us, eu = pair(authority)
        async with running(us, eu):
            await connected(us, eu)
            eu.store.fail_commits = True
            us.set(b"key", b"value")
            await trio.sleep_forever()

    with pytest.RaisesGroup(StorageError, allow_unwrapped=True, flatten_subgroups=True):
        run(main)


def test_a_defect_met_on_a_connection_ends_only_that(authority: Path, caplog: pytest.LogCaptureFixture) -> None:
    async def main() -> None:
        us, eu = pair(authority)
        async with running(us, eu):
            await connected(us, eu)
            original = eu.store.apply_batch

            def broken(batch: bytes) -> None:
                raise AssertionError("a defect")

            eu.store.apply_batch = broken
            us.set(b"key", b"value")
            await eventually_async(lambda: eu.transport.statistics()["internal_errors"] >= 2)
            eu.store.apply_batch = original
            await eventually_async(lambda: eu.store.get(b"key") == b"value")

    run(main)
    assert any("an internal error" in record.getMessage() or record.exc_info for record in caplog.records)


def test_messages_that_have_come_do_not_wait_for_a_turn_each(authority: Path) -> None:
    """Where turns are long, answers of other nodes would come too late that way."""
    messages, turns = 500, 0

    class Turns(trio.abc.Instrument):
        def before_io_wait(self, _timeout: float) -> None:
            nonlocal turns
            turns += 1

    async def test() -> None:
        us, eu = pair(authority)
        async with running(us, eu):
            await connected(us, eu)
            [ours], [theirs] = us.replicator.peers, eu.replicator.peers
            over = trio.Event()
            eu.transport.pump.turn_seconds = 3600.0
            eu.transport.pump.on_received = lambda: theirs.totals()["sent_pulls_served"] == messages and over.set()
            trio.lowlevel.add_instrument(Turns())
            # After each pull the machine asks to be resumed.
            pulls = encode_frame(Pull(b"key", 1, 1)) * messages
            us.transport.perform([SendFrame(ours.receiver.session.connection, pulls, urgent=True)])
            await over.wait()

    run(test)
    assert turns < messages // 5


def test_a_turn_takes_more_than_one_read(authority: Path) -> None:
    """Else heartbeats would wait for many turns behind a batch."""
    reads = [0]

    class Turns(trio.abc.Instrument):
        def before_io_wait(self, _timeout: float) -> None:
            reads.append(0)

    async def test() -> None:
        us, eu = pair(authority)
        async with running(us, eu):
            await connected(us, eu)

            def count() -> None:
                reads[-1] += 1

            eu.transport.pump.turn_seconds, eu.transport.pump.on_received = 3600.0, count
            trio.lowlevel.add_instrument(Turns())
            us.set(b"key", random.Random(1).randbytes(8 << 20))
            await eventually_async(lambda: eu.store.visible() == us.store.visible(), what="converged")

    run(test)
    assert max(reads) >= 3


@pytest.mark.slow
def test_heartbeats_go_on_while_an_fsync_hangs(authority: Path, tmp_path: Path) -> None:
    """It takes none of the threads that all share: these may be taken by names that no server resolves."""
    device = threading.Event()
    device.set()
    syncs: list[str] = []

    def decide(call: str, _size: int) -> None:
        if call == "fdatasync":
            syncs.append(threading.current_thread().name)
            device.wait(30.0)

    async def main(source: Database, target: Database) -> None:
        ports = {"us": free_port(), "eu": free_port()}
        us = Shell(authority, "us", source, ports["us"], {"eu": ports["eu"]})
        eu = Shell(authority, "eu", target, ports["eu"], {"us": ports["us"]})
        async with running(us, eu):
            await connected(us, eu)
            await eventually_async(us.replicator.drained)
            threads = trio.to_thread.current_default_thread_limiter()
            threads.total_tokens = 1
            await threads.acquire_on_behalf_of(eu)
            device.clear()
            syncs.clear()
            source[b"key"] = b"value"
            us.transport.local_write()
            await eventually_async(lambda: target.get(b"key") == b"value")
            [peer] = us.replicator.peers
            assert peer.receiver is not None
            session, hung_at = peer.receiver.session, trio.current_time()
            # Long enough for a report, too.
            await eventually_async(lambda: session.heard_at > hung_at + 2 * SETTINGS.heartbeat_interval)
            assert (us.replicator.drained(), syncs) == (False, ["everwrite-sync"])
            device.set()
            await eventually_async(us.replicator.drained, what="acknowledged")
            threads.release_on_behalf_of(eu)

    files = FaultyFiles(decide, durable=False)
    with Database(tmp_path / "us", "os") as source, Database(tmp_path / "eu", files=files) as target:
        run(partial(main, source, target))


@pytest.mark.slow
def test_a_peer_that_takes_a_large_value_shows_that_it_lives(authority: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    async def main() -> None:
        us, eu = pair(authority)
        async with running(us, eu):
            await connected(us, eu)
            signs: list[int] = []
            monkeypatch.setattr(us.replicator, "taken", lambda _now, number: signs.append(number))
            us.set(b"key", random.Random(1).randbytes(32 << 20))
            await eventually_async(lambda: eu.store.visible() == us.store.visible(), what="converged")
            assert signs

    run(main)
