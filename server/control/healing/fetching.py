"""Runs a table repair under trio: its steps in worker threads, and its connections to other replicas."""

import itertools
import logging
from collections.abc import Awaitable, Callable, Generator, Sequence
from contextlib import closing
from dataclasses import dataclass
from functools import partial
from typing import Final

import trio

from everwrite.errors import ClosedError, EverwriteError, StorageError
from everwrite.integrity.scrub import Finding
from everwrite.integrity.table_repair import TableRepair
from everwrite.server.common.settings.node_config import NodeConfig
from everwrite.server.replication.protocol.peer import PeerAddress
from everwrite.server.replication.protocol.wire.codec import FRAME_BYTES_MAX, FrameDecoder, encode_frame
from everwrite.server.replication.protocol.wire.messages import Message, Refetch
from everwrite.server.replication.replicator.network.connection import CONNECTION_ERRORS
from everwrite.server.replication.replicator.network.exchanges import dial, next_message
from everwrite.server.replication.replicator.network.tls_socket import TlsSocket
from everwrite.server.replication.replicator.repair.refetch import LOG_TOO_SHORT, refetch
from everwrite.util.backoff import Backoff

__all__ = ["RepairRun", "ask_peer"]

logger = logging.getLogger("everwrite.healing")

# Outlasts a short outage. A peer that is gone must not delay the next one for long.
REDIALS: Final = 4
REDIAL_SECONDS: Final = 0.5
SILENCE_SECONDS: Final = 15.0
BACKOFF: Final = Backoff(0.5, 30.0)
NEXT_STEP: Final = (
    "start or reconnect a replica that has them, and the repair goes on by itself; if there is none, restore a backup, "
    "or stop the node and save the other keys with `everwrite doctor DIRECTORY --salvage NEW`"
)


@dataclass
class RepairRun:
    """Repairs all damaged tables of one store, with retries.

    Args:
        begin: Makes the `TableRepair` of an attempt.
        sources: The peers that may be asked.
        stalled: Gets why an attempt has failed, and the seconds to wait. Returns whether to go on.
        before_install: Gets a vector that covers the fetched states.
        fetched: Called when all lost keys have a copy.
    """

    config: NodeConfig
    begin: Callable[[], TableRepair]
    sources: Callable[[], Sequence[PeerAddress]]
    stalled: Callable[[str, float], Awaitable[bool]]
    before_install: Callable[[dict[int, int]], Awaitable[object]] | None = None
    fetched: Callable[[], object] = lambda: None

    def __post_init__(self) -> None:
        self._stalls, self._logged = 0, ""
        self.log_too_short = False  # the cause of the current stall: a peer has a copy that this log cannot bridge

    async def run(self) -> list[Finding] | None:
        """Returns the files that were repaired, or None if `stalled` has given up."""
        for attempt in itertools.count():
            repair, lost = self.begin(), "its keys"
            try:
                if not await _in_thread(repair, repair.diagnose):
                    return repair.findings
                await _in_thread(repair, repair.plan)
                lost, damage = repair.describe(), "; ".join(map(str, repair.findings))
                if attempt == 0:
                    logger.error("%s; rebuilding %s [event=table_damaged]", damage, lost)
                if not await self._fetch_all(repair, attempt, damage):
                    return None
                await _in_thread(repair, repair.scan)
                # During a long scan the log may be cut past the copies.
                await _in_thread(repair, repair.plan)
                if not await self._fetch_all(repair, attempt, damage):
                    return None
                if self.before_install is not None:
                    await self.before_install(repair.positions)
                await _in_thread(repair, repair.install)
            except (StorageError, ClosedError) as error:
                problem = f"a table is damaged, and rebuilding {lost} has failed ({error}): fix that, or {NEXT_STEP}"
            else:
                logger.warning("rebuilt %s [event=table_repaired]", lost)
                return repair.findings
            finally:
                with trio.CancelScope(shield=True):
                    await trio.to_thread.run_sync(repair.close)
            if not await self._stall(problem):
                break
        return None

    async def _fetch_all(self, repair: TableRepair, attempt: int, damage: str) -> bool:
        """Returns False if `stalled` has given up."""
        while refusals := await self._fetch(repair, attempt):
            if not await self._stall(f"{damage}; no good copy of {repair.describe()} ({refusals}): {NEXT_STEP}"):
                return False
            await _in_thread(repair, repair.plan)
        self.fetched()
        return True

    async def _stall(self, problem: str) -> bool:
        if problem != self._logged:
            logger.error("%s [event=repair_stalled]", problem)
        goes_on = await self.stalled(problem, BACKOFF.delay(self._stalls))
        self._stalls, self._logged = self._stalls + 1, problem
        self.log_too_short = False
        return goes_on

    async def _fetch(self, repair: TableRepair, attempt: int) -> str:
        """Ask the peers until nothing is missing, the own region first. Returns their refusals if that fails."""
        sources = sorted(self.sources(), key=lambda peer: peer.region != self.config.region)
        # The log may not have fitted the copy of the previous attempt.
        first, refusals = attempt % max(len(sources), 1), []
        for peer in sources[first:] + sources[:first]:
            if not repair.missing():
                break
            reason = await ask_peer(self.config, peer, refetch(repair))
            self.log_too_short |= reason == LOG_TOO_SHORT
            refusals.append(f"{peer.node or peer.address}: {reason}")
        self.log_too_short &= not repair.ready
        return "" if repair.ready else "; ".join(refusals) or "no other replica can be asked"


async def ask_peer(config: NodeConfig, peer: PeerAddress, exchange: Generator[Refetch, Message, str]) -> str:
    """Run `exchange`, on a new connection whenever one is lost after the peer has begun to answer.

    Returns its result, or why it broke off. Raises a local `StorageError`.
    """
    request: Refetch | str = next(exchange)
    redials = 0
    while isinstance(request, Refetch):
        first = request
        try:
            with closing(await dial(config, peer)) as tls:
                decoder = FrameDecoder(FRAME_BYTES_MAX)
                while isinstance(request, Refetch):
                    tls.write(encode_frame(request))
                    request = await trio.to_thread.run_sync(partial(_step, exchange, await _answer(tls, decoder)))
        except StorageError:
            raise  # an OSError, but a local one
        except (*CONNECTION_ERRORS, trio.TooSlowError):
            if request is not first:
                redials = REDIALS
            elif redials:
                redials -= 1
                await trio.sleep(REDIAL_SECONDS)
            else:
                return "it is unreachable"
        except EverwriteError as error:
            return str(error) or "it has closed the connection"
    return request


async def _answer(tls: TlsSocket, decoder: FrameDecoder) -> Message:
    with trio.fail_after(SILENCE_SECONDS):
        await tls.flush()
    return await next_message(tls, decoder, SILENCE_SECONDS)


def _step(exchange: Generator[Refetch, Message, str], answer: Message) -> Refetch | str:
    try:
        return exchange.send(answer)
    except StopIteration as end:
        return str(end.value)


async def _in_thread[T](repair: TableRepair, step: Callable[[], T]) -> T:
    """Run a step in a thread. A cancellation interrupts it, so that a stopping node does not wait for a scan."""
    results: list[T | EverwriteError] = []
    done = trio.Event()

    async def work() -> None:
        try:
            results.append(await trio.to_thread.run_sync(step))
        except EverwriteError as error:
            results.append(error)
        done.set()

    async with trio.open_nursery() as nursery:
        nursery.start_soon(work)
        try:
            await done.wait()
        except trio.Cancelled:
            repair.cancel()
            raise
    if isinstance(result := results[0], EverwriteError):
        raise result
    return result
