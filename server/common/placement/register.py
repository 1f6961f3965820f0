"""How nodes choose the next of a row of documents: one decree of Paxos for each epoch.

So a region settles its ring (ring.py), and all regions their configuration (global_config.py).

Lamport, *Paxos Made Simple*, 2001. The document of epoch E + 1 is chosen by a majority of the voters that the document
of epoch E names, so that who votes changes with what was voted for. Whoever has a next document may propose it; two
that do so at once, or one that comes back, can only end with one and the same document for an epoch. What is chosen is
learned by its being told on, as these documents are anyway.

Sans-I/O. Invariants: a promise and an acceptance are saved before anybody hears of them; a node votes only for the
epoch after the one that it goes by, and only beside those who go by the very same document.
"""

import random
from collections.abc import Callable, Collection
from typing import Annotated, Final, Protocol, Self

import msgspec

from everwrite.errors import ProtocolError
from everwrite.util.backoff import Backoff
from everwrite.util.quantities import plural

__all__ = ["Decree", "Register"]

ROUND_MAX: Final = 1 << 48  # of the first ballot
ROUND_LEAP_MAX: Final = 1 << 32  # at a start
BACKOFF: Final = Backoff(0.3, 5.0)


class Decree(Protocol):
    """One of the documents, as the register needs it: a `Ring`, for one."""

    @property
    def epoch(self) -> int:
        """Its number in the row."""
        ...

    def encode(self) -> bytes:
        """The document itself; equal ones have equal bytes."""
        ...

    def digest(self) -> bytes:
        """16 bytes that name the content."""
        ...

    def voters(self) -> Collection[str]:
        """The names of the nodes that choose the next one."""
        ...

    def settled_by(self, nodes: Collection[str]) -> bool:
        """Whether these voters are enough for that. Any two sets that are have a node in common."""
        ...

    def following(self, document: bytes) -> Self:
        """What a proposal holds, if it can follow this one. Raises `ProtocolError`."""
        ...


class Ballot(msgspec.Struct, array_like=True, frozen=True, order=True):
    """Orders proposals; no two proposers have one in common."""

    round: Annotated[int, msgspec.Meta(ge=0, lt=1 << 62)]
    node: str


class _Vote(msgspec.Struct, array_like=True, frozen=True, tag_field="kind"):
    """What all have in common: the epoch that is chosen for, the digest of the document before it, the ballot."""

    epoch: int
    base: bytes
    ballot: Ballot


class Prepare(_Vote, array_like=True, frozen=True, tag=1):
    """From a proposer: promise to take nothing older than this ballot, and say what you have accepted."""


class Promise(_Vote, array_like=True, frozen=True, tag=2):
    """To a proposer: promised; `accepted` is the ballot in which `document` was accepted before, if one was."""

    accepted: Ballot | None
    document: bytes


class Accept(_Vote, array_like=True, frozen=True, tag=3):
    """From a proposer that has promises of a majority."""

    document: bytes


class Accepted(_Vote, array_like=True, frozen=True, tag=4):
    """To a proposer: accepted."""


class Refused(_Vote, array_like=True, frozen=True, tag=5):
    """To a proposer: another ballot was promised."""

    promised: Ballot


_decoder: Final = msgspec.msgpack.Decoder(Prepare | Promise | Accept | Accepted | Refused)
_encode: Final = msgspec.msgpack.Encoder().encode


class _Held(msgspec.Struct, array_like=True):
    """What a voter has bound itself to, for one epoch. This is what is saved."""

    epoch: int = 0
    promised: Ballot | None = None
    accepted: Ballot | None = None
    document: bytes = b""


class _Attempt:
    """A proposal in one ballot."""

    def __init__(self, ballot: Ballot) -> None:
        self.ballot = ballot
        self.promises: dict[str, Promise] = {}
        self.document: bytes | None = None  # once there are promises enough
        self.accepted: set[str] = set()
        self.outvoted = False  # a voter has promised a higher ballot


class Register[D: Decree]:
    """One node's part. `stored` is what `save` was given last (None: nothing yet).

    If `save` returns before its data is on disk, later calls of `send` and `chosen` must not take effect until it is.
    `send(node, payload)` may lose what it is given. `chosen(now, document)` is called once this node knows the next
    document; it has to go by it, tell it on, and call `follow`. Times are seconds of the caller's clock.
    """

    def __init__(
        self,
        node: str,
        stored: bytes | None,
        save: Callable[[bytes], None],
        send: Callable[[str, bytes], None],
        chosen: Callable[[float, D], None],
        rng: random.Random,
        is_suspended: Callable[[], bool] = bool,
    ) -> None:
        """While `is_suspended()`, this node gives no vote. Raises `ProtocolError` for a malformed `stored`."""
        self._node: Final = node
        self._save = save
        self._send = send
        self._chosen = chosen
        self._rng = rng
        self.is_suspended: Final = is_suspended
        try:
            self._held = _Held() if stored is None else msgspec.msgpack.decode(stored, type=_Held)
        except (msgspec.MsgspecError, ValueError) as error:
            raise ProtocolError(f"this node's saved ring votes are unreadable: {error}") from None
        self._base: D | None = None
        self._base_digest = b""
        self._wanted: D | None = None
        self._attempt: _Attempt | None = None
        # A proposer that doesn't vote keeps nothing across restarts. It must not use a ballot again, for another
        # document, since what it sent before may still be under way.
        self._round = rng.randrange(ROUND_MAX)
        if self._held.promised is not None:
            # Nor may a voter whose file was rolled back: the rounds right after its promise may have been used.
            self._round = max(self._round, self._held.promised.round + self._round % ROUND_LEAP_MAX)
        self._failed = 0
        self._retry_at: float | None = None

    @property
    def bound_epoch(self) -> int:
        """The highest epoch for which this node may have voted."""
        return self._held.epoch - (self._held.promised is None)

    def abstain(self, epoch: int) -> None:
        """Vote for no epoch up to this one, because earlier votes are forgotten. `keep` saves that."""
        if self._held.epoch <= epoch:
            self._held = _Held(epoch + 1)
            self.withdraw()

    def follow(self, document: D) -> None:
        """This node goes by a newer document: what was under way for its epoch or an older one is over."""
        if self._base is not None and document.epoch <= self._base.epoch:
            return
        self._base, self._base_digest = document, document.digest()
        self.withdraw()
        # What is held may be of a later epoch, when a file with the document was lost. It binds all the same.
        if self._held.epoch <= document.epoch:
            self._held = _Held(document.epoch + 1)

    def propose(self, now: float, document: D) -> bool:
        """Try to have a document chosen until some one is; whether it follows the one that this node goes by."""
        if self._base is None or document.epoch != self._base.epoch + 1:
            return False
        if self._wanted != document:
            self._wanted, self._failed = document, 0
            self._begin(now)
        return True

    def withdraw(self) -> None:
        """Propose nothing more. It may be chosen all the same, if somebody has accepted it."""
        self._wanted = self._attempt = self._retry_at = None
        self._failed = 0

    def keep(self) -> None:
        """Save again what this node has bound itself to."""
        self._save(_encode(self._held))

    def next_time(self) -> float | None:
        """When to call `tick`."""
        return self._retry_at

    def tick(self, now: float) -> None:
        """Try again what got no answer.

        The ballot stays unless it is outvoted. A new one costs every voter two more saves, so on slow disks each retry
        would cause the next.
        """
        if self._retry_at is None or now < self._retry_at:
            return
        if (attempt := self._attempt) is None or attempt.outvoted:
            self._begin(now)
            return
        self._back_off(now)
        if attempt.document is None:
            self._spread(now, Prepare(*self._about(attempt)), attempt.promises)
        else:
            self._spread(now, Accept(*self._about(attempt), attempt.document), attempt.accepted)

    def receive(self, now: float, sender: str, payload: bytes) -> None:
        """Take a message of another node of the region. Raises `ProtocolError` for one that can't be."""
        try:
            vote = _decoder.decode(payload)
        except (msgspec.MsgspecError, ValueError, RecursionError) as error:
            raise ProtocolError(
                f"{plural(len(payload), 'byte is', 'bytes are')} not a valid ring vote: {error}"
            ) from None
        # Who is behind, or ahead, has been or will be told the document itself.
        if self._base is None or vote.epoch != self._base.epoch + 1 or vote.base != self._base_digest:
            return
        if isinstance(vote, Prepare | Accept):
            reply = self._answer(vote)
            if reply is not None:
                self._send(sender, _encode(reply))
        else:
            self._count(now, sender, vote)

    # -- the voter ----------------------------------------------------------------------------------

    def _answer(self, vote: Prepare | Accept) -> Promise | Accepted | Refused | None:
        held = self._held
        if held.epoch != vote.epoch or self.is_suspended():
            return None
        about = vote.epoch, vote.base, vote.ballot
        if held.promised is not None and vote.ballot < held.promised:
            return Refused(*about, held.promised)
        if isinstance(vote, Prepare):
            self._hold(_Held(vote.epoch, vote.ballot, held.accepted, held.document))
            return Promise(*about, held.accepted, held.document)
        assert self._base is not None
        self._base.following(vote.document)
        self._hold(_Held(vote.epoch, vote.ballot, vote.ballot, vote.document))
        return Accepted(*about)

    def _hold(self, held: _Held) -> None:
        if held != self._held:
            before, self._held = self._held, held  # `save` may ask for `bound_epoch`
            try:
                self.keep()
            except BaseException:
                self._held = before
                raise

    # -- the proposer -------------------------------------------------------------------------------

    def _begin(self, now: float) -> None:
        """Ask for promises in a ballot above all that were seen."""
        if self._held.promised is not None:
            self._round = max(self._round, self._held.promised.round)
        self._round += 1
        self._attempt = _Attempt(Ballot(self._round, self._node))
        self._back_off(now)
        self._spread(now, Prepare(*self._about(self._attempt)))

    def _back_off(self, now: float) -> None:
        # Doubled with each failure, and never the same twice: two that always meet would hinder each other for ever.
        self._retry_at = now + BACKOFF.delay(self._failed) * self._rng.uniform(0.5, 1.5)
        self._failed += 1

    def _about(self, attempt: _Attempt) -> tuple[int, bytes, Ballot]:
        assert self._base is not None
        return self._base.epoch + 1, self._base_digest, attempt.ballot

    def _spread(self, now: float, vote: Prepare | Accept, answered: Collection[str] = ()) -> None:
        assert self._base is not None
        payload = _encode(vote)
        voters = [name for name in self._base.voters() if name not in answered]
        for name in voters:
            if name != self._node:
                self._send(name, payload)
        if self._node in voters:
            reply = self._answer(vote)
            if reply is not None:
                self._count(now, self._node, reply)

    def _count(self, now: float, sender: str, vote: Promise | Accepted | Refused) -> None:
        assert self._base is not None
        attempt, voters = self._attempt, self._base.voters()
        if isinstance(vote, Refused):
            self._round = max(self._round, vote.promised.round)
            if attempt is not None and attempt.ballot < vote.promised:
                attempt.outvoted = True
            return
        if attempt is None or vote.ballot != attempt.ballot or sender not in voters:
            return
        if isinstance(vote, Promise):
            attempt.promises[sender] = vote
            if attempt.document is None and self._base.settled_by(attempt.promises):
                attempt.document = self._to_propose(attempt)
                self._spread(now, Accept(*self._about(attempt), attempt.document))
        elif attempt.document is not None:
            attempt.accepted.add(sender)
            if self._base.settled_by(attempt.accepted):
                self._attempt = None  # the rest says nothing new
                self._chosen(now, self._base.following(attempt.document))

    def _to_propose(self, attempt: _Attempt) -> bytes:
        """What was accepted in the highest ballot, since it may be chosen already; else what is wanted here."""
        assert self._wanted is not None
        earlier = [(each.accepted, each.document) for each in attempt.promises.values() if each.accepted is not None]
        return max(earlier)[1] if earlier else self._wanted.encode()
