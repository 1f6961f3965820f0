"""Everything that a witness decides. Sans-I/O, apart from its store and its file of votes.

It runs the voters' sides of the existing protocols: `Council` for the configuration, `HomeGrantor` for home leases,
and `Health` for its opinion of the regions. It only answers: it proposes nothing, and stands for nothing.

Invariants:
- No request that it serves has a field for a key or a value.
- Its votes have no log positions, so it adds nothing to a cut.
"""

import logging
import random
from collections.abc import Callable

import msgspec
from msgspec.structs import replace

from everwrite.api.database import Database
from everwrite.errors import ProtocolError, translating
from everwrite.server.common.settings.global_config import WITNESS_NODE, Council, Document, Letter, Roll, voter
from everwrite.server.common.settings.version import software_version
from everwrite.server.control.region_health.health import Health, HealthReport
from everwrite.server.control.witness.messages import Poll, PollReply, VoteCount, digest_of
from everwrite.server.replication.protocol.wire.request_kinds import CONFIG, HEALTH, HOME_BROADCAST
from everwrite.server.requests.homes.home_table import HomeTable
from everwrite.server.requests.homes.lease_grantor import HomeGrantor, HomeLeaseRequest, HomeVote

__all__ = ["Witness"]

logger = logging.getLogger("everwrite.witness")

_decode_poll = msgspec.msgpack.Decoder(Poll).decode
_decode_lease_request = msgspec.msgpack.Decoder(HomeLeaseRequest).decode
_encode = msgspec.msgpack.Encoder().encode


class Witness:
    """The witness `region`, started at `now`. Times are seconds of a monotonic clock.

    `store` keeps moves and promises. `votes` is what `save_votes` was given last; that must return once it is durable.
    """

    def __init__(
        self, store: Database, region: str, now: float, votes: bytes | None, save_votes: Callable[[bytes], None]
    ) -> None:
        self.certificate_expires: int | None = None
        self._store_id = store.store_id
        self._table = HomeTable(store, region, {})
        self._table.needs_leases = False
        # No majority of neighbours outvotes it after a rollback.
        self._grantor = HomeGrantor(store, self._table, now, self._table.refresh, trusts_store=False)
        self._health, self._regions = Health(region, WITNESS_NODE, now), {region}
        self._outbox: list[Letter] = []
        self._council = Council(
            voter(region, WITNESS_NODE, store.store_id), votes, save_votes, self._outbox.append, self._adopted,
            lambda: Roll(()), random.Random(),
        )  # fmt: skip

    def answer(self, now: float, sender: tuple[str, str], kind: int, payload: bytes) -> bytes:
        """Serve a request of a region and node. Raises `ProtocolError`, or what writing to the disk raises."""
        with translating(msgspec.MsgspecError, ProtocolError, f"a request of kind {kind} is malformed: "):
            if kind == HEALTH:
                return _encode(self._poll(now, sender, _decode_poll(payload)))
            if kind == HOME_BROADCAST:
                return _encode(self.vote_on_leases(now, _decode_lease_request(payload)))
            if kind == CONFIG:
                self._outbox.clear()
                self._council.receive(now, msgspec.msgpack.decode(payload, type=Letter))
                return _encode(self._outbox)
        raise ProtocolError(f"a witness serves no requests of kind {kind}")

    def vote_on_leases(self, now: float, request: HomeLeaseRequest) -> HomeVote:
        """As `HomeGrantor.answer`. No region gets this store's log, so its positions must not enter a cut."""
        return replace(self._grantor.answer(now, request, [WITNESS_NODE]), applied={})

    def tick(self, now: float) -> None:
        """Call this every `LOOK_SECONDS`. `Health` takes a longer gap for a pause, and not for the others' silence."""
        self._health.sees(now)

    def _poll(self, now: float, sender: tuple[str, str], poll: Poll) -> PollReply:
        self._check_rollback(poll.votes)
        if poll.document is not None:
            self._council.learn(poll.document)
        for move in poll.moves:
            if move.order > self._table.newest(move.prefix).order:
                self._grantor.adopt(move)
                self._grantor.vacant_at(now, move)  # its age counts from now
        if not self._regions.issuperset(poll.regions):
            self._regions.update(poll.regions)
            self._health.look(now, self._regions)
        self._health.heard(now, HealthReport(*sender, True, poll.finding, (), 0.0, {}, {}))
        document = self._council.document
        is_newer = document.founded == poll.founded and document.epoch > poll.epoch
        moves = self._table.known()
        return PollReply(
            self._health.sees(now), document.founded, document.epoch, self._vote_count(),
            document if is_newer else None, software_version(), self.certificate_expires,
            [] if digest_of(moves) == poll.digest else moves, self._grantor.stale(),
        )  # fmt: skip

    def _vote_count(self) -> VoteCount:
        return VoteCount(self._store_id, (self._council.saves or {}).get(0, 0), self._council.bound_epoch)

    def _check_rollback(self, seen: VoteCount | None) -> None:
        """Abstain from the epochs for which a data node has seen votes that the file lacks."""
        if seen is not None and seen.store_id == self._store_id and seen.saves > self._vote_count().saves:
            self._council.abstain(seen.epoch, {0: seen.saves})
            logger.warning(
                "a rollback of the data directory has lost votes on the configuration; the witness abstains until "
                "epoch %d is decided [event=votes_lost]",
                seen.epoch,
            )

    def _adopted(self, document: Document, _chosen: bool) -> None:
        logger.info("configuration %d is current [event=configured epoch=%d]", document.version, document.epoch)
