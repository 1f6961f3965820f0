"""What became of forwarded commands whose leader has failed, by the ledger and the replicas' recorded replies."""

from __future__ import annotations

from collections.abc import Collection, Iterable
from typing import Final, NamedTuple

from everwrite.server.replication.leadership.ledger import Ledger, Writes

__all__ = ["MESSAGES", "Doubt", "Recorded", "Verdict", "is_sealed", "judge", "messages_of"]

# Added to a command's index in the record that has its pub/sub messages.
MESSAGES: Final = 1 << 31
_READ_LOST: Final = b"-READTIMEOUT the reply was lost with the leader: try again (received 0, required 1)\r\n"


class Doubt(NamedTuple):
    """A request that went to the leader `origin`, for its tenures up to the one that starts at `tenure`.

    It cannot have run before the timestamp `since`. `commands`: (index, partition mask, whether it writes).
    """

    request: int
    origin: int
    tenure: int
    since: int
    commands: Collection[tuple[int, int, bool]]


class Recorded(NamedTuple):
    """A node's records, as (request, index, timestamp, reply). They cover the leader's writes in (lost, upto]."""

    lost: int
    upto: int
    records: list[tuple[int, int, int, bytes]]


class Verdict(NamedTuple):
    """The replies of the committed commands, by index. `complete`: the other commands have no effect, now or later."""

    replies: dict[int, bytes]
    complete: bool


def is_sealed(ledger: Ledger, doubt: Doubt) -> bool:
    """Whether every tenure in which the commands may have run is sealed."""
    unsealed = _unsealed(ledger, doubt)
    return not any(unsealed & partitions for _, partitions, _ in doubt.commands)


def judge(ledger: Ledger, doubt: Doubt, answers: Collection[Recorded]) -> Verdict | None:
    """The verdict that `answers` allow; None while a recorded command is neither committed nor void."""
    records = {
        index: (timestamp, reply)
        for answer in answers
        for request, index, timestamp, reply in answer.records
        if request == doubt.request
    }
    covered = max((answer.upto for answer in answers if answer.lost <= doubt.since), default=0)
    uncertain = _unsealed(ledger, doubt)
    for seal, mask in ledger.seals.items():
        if seal.origin == doubt.origin and seal.start <= doubt.tenure:
            uncertain |= mask if seal.cut > max(covered, doubt.since, seal.start) else 0
    uncommitted, void = ledger.uncommitted(), ledger.void()
    replies: dict[int, bytes] = {}
    complete, later_kept = True, 0
    for index, partitions, writes in sorted(doubt.commands, reverse=True):
        if index not in records:
            # A write that was refused must not run behind later ones.
            complete &= not (writes and (uncertain | later_kept) & partitions)
            continue
        timestamp, reply = records[index]
        kept, cuts = partitions, set()
        for each in sorted(_covering(void, doubt.origin, timestamp, partitions)):
            if kept & each.partitions:
                kept &= ~each.partitions
                cuts.add(each.after)
        # The timestamp is that of its last key. The cut of another replica set may include an earlier one.
        if not kept and len(cuts) == 1:
            continue
        if _covering(uncommitted, doubt.origin, timestamp, kept):
            return None
        later_kept |= partitions
        if reply and kept == partitions:
            replies[index] = reply
        elif writes:
            complete = False
        else:
            replies[index] = _READ_LOST
    return Verdict(replies, complete)


def messages_of(doubt: Doubt, verdict: Verdict, answers: Collection[Recorded]) -> list[bytes]:
    """The records with the messages of the committed commands, in their order."""
    records = {
        index - MESSAGES: record
        for answer in answers
        for request, index, _, record in answer.records
        if request == doubt.request and index - MESSAGES in verdict.replies
    }
    return [record for _, record in sorted(records.items())]


def _unsealed(ledger: Ledger, doubt: Doubt) -> int:
    found = 0
    for origin, start, mask in ledger.unsealed():
        found |= mask if origin == doubt.origin and start <= doubt.tenure else 0
    # After a downgrade, tenures end without a seal.
    return found | sum(mask for tenure, mask in ledger.tenures.items() if not tenure.origin)


def _covering(writes: Iterable[Writes], origin: int, timestamp: int, partitions: int) -> list[Writes]:
    return [
        each
        for each in writes
        if each.origin == origin and each.after < timestamp <= each.upto and each.partitions & partitions
    ]
