"""The configuration of all regions: one document, its versions, and who may make the next one.

Sans-I/O. A document has a *version* of the settings, the region that *leads*, and the *term* in which it does. It
changes in steps (`epoch`): each is one decree of Paxos (placement/register.py), chosen by a majority of the regions
that the document before it names, each with a majority of the nodes named there. So there is one document of an epoch,
whoever proposes, whatever is cut, lost or restarted.

That two leaders never both commit follows: what a leader proposes comes after the very document that names it, and so
does what moves leadership; one of the two is chosen, and the other is void. Nodes vote for a change of settings only if
it comes from the region that leads, and for a new leader only if the term rises by one and the settings stay.

Nobody can name who votes for the first document: everybody that its proposer knows has to. Two that know each other, or
a third one, therefore can't both succeed. Clusters that were founded without any connection and are joined later go by
the one that has settings, and was founded first.

Voters that are gone for good, or have begun anew, can't choose who votes instead of them. An operator then has a
document *imposed*: it wins over all that they may choose yet, wherever it gets.

What was chosen is written in the log, in a register of the node that learned it, and so gets to every node; the highest
epoch counts. Who has no leader, or no majority, goes on with what it has.
"""

import hashlib
import random
from collections.abc import Callable, Collection, Iterable, Mapping
from contextlib import suppress
from dataclasses import dataclass
from functools import cached_property
from typing import Annotated, Final, NamedTuple

import msgspec
from msgspec.structs import replace

from everwrite.errors import ProtocolError, StorageError
from everwrite.server.common.placement.register import Register
from everwrite.server.common.placement.ring import quorum_of
from everwrite.server.common.settings.global_settings import Settings, Value
from everwrite.util.quantities import plural

__all__ = ["WITNESS_NODE", "Change", "Council", "Document", "Letter", "Roll", "is_quorum", "is_witness", "voter"]

Voter = Annotated[str, msgspec.Meta(pattern=r"^[^/]+/[^/]+/[0-9a-f]{12}\Z")]
# The node in the name of a witness as a voter. No data node can have this name.
WITNESS_NODE: Final = "@witness"
HISTORY_MAX: Final = 50
IMPOSED_EPOCHS: Final = 1 << 20
# Of the document; the oldest versions go first.
HISTORY_BYTES_MAX: Final = 512 << 10


class Change(msgspec.Struct, array_like=True, frozen=True):
    """A version of the settings: when it was made, and by which node (`region/node`)."""

    version: int
    at_ms: int
    by: str
    settings: dict[str, Value]


class Document(msgspec.Struct, array_like=True, frozen=True):
    """The cluster configuration. `founded` has the time and the store of the first document. `history` ends with the
    current version, and is empty before the first one."""

    epoch: int = 0
    founded: tuple[int, int] = (0, 0)
    term: int = 0
    leader: str = ""
    voters: tuple[str, ...] = ()
    history: tuple[Change, ...] = ()

    @property
    def version(self) -> int:
        """Of the settings; 0: nobody has set any."""
        return self.history[-1].version if self.history else 0

    @property
    def settings(self) -> Settings:
        """What holds."""
        return self.history[-1].settings if self.history else {}

    @classmethod
    def first(cls, at_ms: int, store_id: int, leader: str, voters: Iterable[str]) -> Document:
        """The one with which everything begins: it has no settings."""
        return cls(1, (at_ms, store_id), 1, leader, tuple(sorted(voters)))

    @property
    def order(self) -> tuple[bool, int, int, int]:
        """The highest one counts: any is above none, one with settings above one that never had any, then the first
        that was founded, then the newest."""
        founded = (-self.founded[0], -self.founded[1]) if self.epoch else (-(1 << 64), 0)
        return bool(self.history), *founded, self.epoch

    def with_settings(self, settings: Mapping[str, Value], at_ms: int, by: str) -> Document:
        """The next document, with these settings as its next version."""
        history = (*self.history, Change(self.version + 1, at_ms, by, dict(settings)))[-HISTORY_MAX:]
        while len(history) > 1 and len(msgspec.msgpack.encode(history)) > HISTORY_BYTES_MAX:
            history = history[1:]
        return replace(self, epoch=self.epoch + 1, history=history)

    def led_by(self, region: str) -> Document:
        """The next document, in which another region leads."""
        return replace(self, epoch=self.epoch + 1, term=self.term + 1, leader=region)

    def chosen_by(self, voters: Iterable[str]) -> Document:
        """The next document, after which other nodes vote."""
        return replace(self, epoch=self.epoch + 1, voters=tuple(sorted(voters)))

    def imposed(self, region: str, voters: Iterable[str]) -> Document:
        """One that holds without having been chosen, above all that the voters of this one may choose yet."""
        return replace(self.led_by(region), epoch=self.epoch + IMPOSED_EPOCHS, voters=tuple(sorted(voters)))


def voter(region: str, node: str, store_id: int) -> str:
    """What a node votes as: one that begins with an empty folder has forgotten its votes, and so is another one."""
    return f"{region}/{node}/{store_id:012x}"


def region_of(name: str) -> str:
    """The region of a voter."""
    return name.partition("/")[0]


def is_witness(name: str) -> bool:
    """Whether a voter of a document or a move is a witness, which never leads."""
    return f"/{WITNESS_NODE}/" in name


class Roll(NamedTuple):
    """Who there is: all nodes that store keys, as voters, the stores that were expelled with their regions, and of
    which nodes (`region/node`) no store is known yet."""

    everybody: tuple[str, ...]
    expelled: frozenset[str] = frozenset()
    unknown: tuple[str, ...] = ()


@dataclass(frozen=True)
class _Step:
    """A document as the register needs it. `roll` tells who there is now."""

    document: Document
    roll: Callable[[], Roll]

    @property
    def epoch(self) -> int:
        return self.document.epoch

    @cached_property
    def _encoded(self) -> bytes:
        return msgspec.msgpack.encode(self.document)

    def encode(self) -> bytes:
        return self._encoded

    def digest(self) -> bytes:
        return hashlib.blake2b(self._encoded, digest_size=16).digest()

    def voters(self) -> Collection[str]:
        roll = self.roll()
        return [name for name in self.document.voters or roll.everybody if name.rpartition("/")[2] not in roll.expelled]

    def settled_by(self, nodes: Collection[str]) -> bool:
        voters = self.voters()
        return is_quorum(nodes, voters) if self.document.voters else {*voters} <= {*nodes}

    def following(self, document: bytes) -> _Step:
        try:
            after = msgspec.msgpack.decode(document, type=Document)
        except (msgspec.MsgspecError, ValueError, RecursionError) as error:
            raise ProtocolError(
                f"the configuration document of {plural(len(document), 'byte')} is invalid: {error}"
            ) from None
        before = self.document
        founds = not before.epoch
        same = after.history == before.history
        moves = after.term == before.term + 1 and same
        leads = (after.term, after.leader) == (before.term, before.leader) and (
            same or (after.version == before.version + 1 and region_of(after.history[-1].by) == before.leader)
        )
        if not (founds or moves or leads):
            raise ProtocolError(
                f"configuration {after.epoch} was proposed by a non-leader: {before.leader} leads term {before.term}"
            )
        if after.epoch != before.epoch + 1 or not (founds or after.founded == before.founded) or not after.voters:
            raise ProtocolError(f"configuration {after.epoch} can't follow configuration {before.epoch}")
        return _Step(after, self.roll)


def is_quorum(nodes: Collection[str], voters: Collection[str]) -> bool:
    """Whether `nodes` include a majority of the voters in a majority of their regions."""
    regions = {region_of(name) for name in voters}
    return sum(_has_majority(region, voters, nodes) for region in regions) >= quorum_of(len(regions))


def _has_majority(region: str, voters: Iterable[str], nodes: Collection[str]) -> bool:
    own = [name for name in voters if region_of(name) == region]
    return sum(name in nodes for name in own) >= quorum_of(len(own))


class Letter(msgspec.Struct, array_like=True, frozen=True, tag_field="kind", tag=1):
    """From one voter to another: the document that it goes by, and a message of the register, unless that is empty."""

    sender: Voter
    to: Voter
    document: Document
    vote: bytes = b""


class _Kept(msgspec.Struct, array_like=True):
    """What a node must not forget: the votes of its register, and the document after which it has given them.

    `saves`: how often each incarnation of its store has saved this, by origin; None: by a release that doesn't count.
    """

    document: Document
    votes: bytes
    saves: dict[int, int] | None = None


class Council:
    """One node's part. `me` is what it votes as, `stored` what `save` was given last (None: nothing yet).

    `send` may lose what it is given. `adopted(document)` is called when this node goes by another document; `chosen`
    says that it was the one to learn it, and has to tell the others. Times are seconds of the caller's clock.
    `saves` counts for each incarnation (`origin`) of the node's store how often `save` was called; None: unknown.
    """

    def __init__(
        self,
        me: str,
        stored: bytes | None,
        save: Callable[[bytes], None],
        send: Callable[[Letter], None],
        adopted: Callable[[Document, bool], None],
        roll: Callable[[], Roll],
        rng: random.Random,
        origin: int = 0,
        is_suspended: Callable[[], bool] = bool,
    ) -> None:
        """Raises `ProtocolError` when `stored` isn't what was saved."""
        self._me = me
        self._save = save
        self._send = send
        self._adopted = adopted
        self._roll = roll
        self._rng = rng
        try:
            kept = _Kept(Document(), b"", {}) if stored is None else msgspec.msgpack.decode(stored, type=_Kept)
        except (msgspec.MsgspecError, ValueError) as error:
            raise ProtocolError(f"this node's saved configuration votes are unreadable: {error}") from None
        self.document = kept.document
        self.saves = kept.saves
        self._origin = origin
        self._is_suspended = is_suspended  # see `Register`
        self._register = self._make_register(kept.votes or None)

    def _make_register(self, votes: bytes | None) -> Register[_Step]:
        register = Register(self._me, votes, self._keep, self._send_vote, self._chosen, self._rng, self._is_suspended)
        register.follow(_Step(self.document, self._roll))
        return register

    def _keep(self, votes: bytes) -> None:
        saves = self.saves or {}
        self.saves = {**saves, self._origin: saves.get(self._origin, 0) + 1}
        self._save(msgspec.msgpack.encode(_Kept(self.document, votes, self.saves)))

    def _send_vote(self, to: str, vote: bytes) -> None:
        self._send(Letter(self._me, to, self.document, vote))

    def impose(self, document: Document) -> None:
        """Have a document hold that nobody has voted for: for when those who would have to are gone for good."""
        self._chosen(0.0, _Step(document, self._roll))

    def _chosen(self, _now: float, step: _Step) -> None:
        self._adopt(step.document, chosen=True)
        if self.document is step.document:
            self.keep()
        # The log brings it, too, a moment later.
        for name in step.document.voters:
            if name != self._me:
                self._send(Letter(self._me, name, step.document))

    def keep(self) -> None:
        """Have the document that this node goes by on disk: the log may be there only later, or come from elsewhere."""
        # On a full disk the log is all there is.
        with suppress(StorageError):
            self._register.keep()

    @property
    def bound_epoch(self) -> int:
        """The highest epoch for which this node may have voted."""
        return self._register.bound_epoch

    def abstain(self, epoch: int, saves: Mapping[int, int]) -> None:
        """Vote for no epoch up to this one, because the votes of these `saves` were lost in a rollback."""
        self._register.abstain(epoch)
        self.saves = {**(self.saves or {}), **saves}
        self.keep()

    def learn(self, document: Document) -> None:
        """Take a document that was chosen, from whomever; an older one changes nothing."""
        self._adopt(document, chosen=False)

    def _adopt(self, document: Document, *, chosen: bool) -> None:
        if document.order <= self.document.order:
            return
        another = self.document.epoch > 0 and document.founded != self.document.founded
        self.document = document
        if another:
            # Of that row of documents it has seen, and voted for, none.
            self._register = self._make_register(None)
        else:
            self._register.follow(_Step(document, self._roll))
        self._adopted(document, chosen)

    # -- votes ------------------------------------------------------------------------------------

    def propose(self, now: float, document: Document) -> bool:
        """Try to have a document chosen until one of its epoch is; whether it follows the one that holds."""
        return self._register.propose(now, _Step(document, self._roll))

    def withdraw(self) -> None:
        """Propose nothing more. It may be chosen all the same, if somebody has accepted it."""
        self._register.withdraw()

    def could_settle(self, regions: Collection[str], without: Collection[str] = ()) -> bool:
        """Whether the voters of these regions, `without` some, are enough for a next document."""
        step = _Step(self.document, self._roll)
        return step.settled_by([name for name in step.voters() if region_of(name) in regions and name not in without])

    def tick(self, now: float) -> None:
        """Try again what got no answer."""
        self._register.tick(now)

    def receive(self, now: float, letter: Letter) -> None:
        """Take what another voter has sent. Raises `ProtocolError` for what can't be."""
        self.learn(letter.document)
        if letter.document.order < self.document.order:
            if letter.vote:
                self._send(Letter(self._me, letter.sender, self.document))
        elif letter.vote and letter.to == self._me:
            self._register.receive(now, letter.sender, letter.vote)
