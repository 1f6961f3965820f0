"""The process of a witness: the I/O shell of control/witness/voter.py. It has none of a node's subsystems."""

import logging
import signal
import ssl
import threading
from contextlib import ExitStack, closing
from typing import Final

import trio

from everwrite.api.database import Database, open_database
from everwrite.errors import ConfigError, EverwriteError, PeerError, StorageError
from everwrite.server.common.placement.file import RingFile
from everwrite.server.common.process import systemd
from everwrite.server.common.process.ports import listen, trio_listeners
from everwrite.server.common.settings import certs
from everwrite.server.common.settings.cert_rotation import Rotation
from everwrite.server.common.settings.client_tls import ClientTls
from everwrite.server.common.settings.node_config import NodeConfig
from everwrite.server.common.util import accepting
from everwrite.server.common.util.cadence import next_beat
from everwrite.server.control.region_health.health import LOOK_SECONDS
from everwrite.server.control.witness.refusals import ClientRefusals
from everwrite.server.control.witness.voter import Witness
from everwrite.server.replication.protocol.wire.codec import FrameDecoder, encode_frame
from everwrite.server.replication.protocol.wire.messages import Forward, Forwarded, Goodbye
from everwrite.server.replication.replicator.network.connection import CONNECTION_ERRORS
from everwrite.server.replication.replicator.network.exchanges import DIAL_SECONDS, next_message
from everwrite.server.replication.replicator.network.tls_socket import TlsSocket

__all__ = ["run_witness"]

logger = logging.getLogger("everwrite.witness")

# Data nodes poll every second, and dial again after a longer stall of their own.
SILENCE_SECONDS: Final = 30.0
REQUEST_BYTES_MAX: Final = 16 << 20
# Of the memtable, the block cache and the retained log.
STORE_BYTES: Final = 1 << 20
MESSAGE_CHARACTERS_MAX: Final = 1000


class _Voting:
    """Serves the connections of data nodes."""

    def __init__(self, config: NodeConfig, store: Database) -> None:
        assert config.certs is not None, "a witness has certificates"
        self._config, self._store = config, store
        votes = RingFile(config.data, "config-votes")
        self._witness = Witness(store, config.region, trio.current_time(), votes.load(), votes.save)
        self._context = certs.server_context(config.certs)
        self.certificates = Rotation(config, self._use_certificates)
        self._note_expiry()

    def _use_certificates(self, server: ssl.SSLContext, _client: ssl.SSLContext) -> None:
        self._context = server
        self._note_expiry()

    def _note_expiry(self) -> None:
        self._witness.certificate_expires = self.certificates.statistics()["certificate_expires"]

    async def run(self) -> None:
        """Keep time, until cancelled. Raises `StorageError` when the store has failed."""
        while (failure := self._store.failed_with) is None:
            self._witness.tick(trio.current_time())
            await next_beat(LOOK_SECONDS)
        raise StorageError(f"the store in {self._config.data} has failed: {failure}") from failure

    async def serve(self, stream: trio.SocketStream) -> None:
        """Answer the requests of one connection."""
        try:
            with closing(TlsSocket(stream, self._context, server_side=True)) as tls:
                with trio.fail_after(DIAL_SECONDS):
                    await tls.handshake()
                cluster, region, node = certs.peer_identity(tls)
                if cluster != self._config.cluster:
                    raise PeerError(f"{region}/{node} has a certificate of the cluster {cluster!r}")
                await self._answer(tls, (region, node))
        except (*CONNECTION_ERRORS, trio.TooSlowError, EverwriteError) as error:
            # The data node reports the cause, once for all its attempts.
            logger.debug("a connection has ended: %s [event=disconnected]", error)

    async def _answer(self, tls: TlsSocket, sender: tuple[str, str]) -> None:
        decoder = FrameDecoder(REQUEST_BYTES_MAX)
        while isinstance(asked := await next_message(tls, decoder, SILENCE_SECONDS), Forward):
            try:
                data = self._witness.answer(trio.current_time(), sender, asked.kind, asked.requests)
                reply = Forwarded(asked.number, data, False)
            except EverwriteError as error:
                reply = Forwarded(asked.number, b"", False, str(error)[:MESSAGE_CHARACTERS_MAX])
            tls.write(encode_frame(reply))
            if tls.waiting:
                with trio.fail_after(SILENCE_SECONDS):
                    await tls.flush()
        text = f"{self._config.region} is a witness: name it in the setting witness, and not among the peers"
        tls.write(encode_frame(Goodbye("region_mismatch", text)))


async def run_witness(config: NodeConfig, *, task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED) -> None:
    """Run a witness until SIGTERM, SIGINT or cancellation.

    Raises what opening the store raises, `PortInUseError`, `ConfigError` for certificates or a data node's directory,
    and `StorageError` when the store fails later on.
    """
    if RingFile(config.data, "ring").path.exists():
        raise ConfigError(f"{config.data} belongs to a data node; nothing was changed. Give the witness an empty one")
    with ExitStack() as opened:
        store = open_database(
            config.data, "always", memtable_bytes=STORE_BYTES, block_cache_bytes=STORE_BYTES, log_keep_bytes=STORE_BYTES
        )
        opened.callback(store.close)
        if store.key_count():
            raise ConfigError(f"{config.data} has keys, and a witness stores none: give it an empty directory")
        store.disk.checks_local = False  # the reserve is for data, and would refuse votes on a small volume
        voting = _Voting(config, store)
        tls = None if config.tls is None else ClientTls(config.tls, lambda _seconds: None)
        refusals, ports = ClientRefusals(config.region, tls), []
        async with trio.open_nursery() as nursery:
            for host, setting, handler in (
                (config.peer_host, "peer_port", voting.serve),
                (config.host, "redis_port", refusals.redis),
                (config.host, "http_port", refusals.http),
            ):
                sockets = listen(opened, host, getattr(config, setting), setting)
                ports.append(sockets[0].getsockname()[1])
                nursery.start_soon(accepting.serve, handler, trio_listeners(sockets))
            for task in (voting.run, voting.certificates.run, *([tls.run] if tls else ())):
                nursery.start_soon(task)
            if threading.current_thread() is threading.main_thread():
                await nursery.start(_heed_signals, voting.certificates, nursery.cancel_scope)
            logger.info("the witness %s is ready: peers on port %d [event=ready]", config.region, ports[0])
            systemd.notify("READY=1")
            task_status.started()


async def _heed_signals(
    certificates: Rotation, running: trio.CancelScope, *, task_status: trio.TaskStatus[None]
) -> None:
    with trio.open_signal_receiver(signal.SIGTERM, signal.SIGINT, signal.SIGHUP) as signals:
        task_status.started()
        async for number in signals:
            if number == signal.SIGHUP:
                await certificates.look()
            else:
                logger.info("%s: stopping [event=draining]", signal.Signals(number).name)
                running.cancel()
