"""Outcome recovery for forwarded commands whose leader failed before it replied.

A leader's replies replicate with its writes (`ReplyLog`). Once its tenure is sealed, the forwarding node collects them
from the replicas, and compares their timestamps with the cut: a command is committed and gets its recorded reply, or is
void and can run again, or its outcome stays unknown.
"""

from collections.abc import Collection, Iterable
from typing import Final, NamedTuple

from everwrite.server.replication.leadership.ledger import Ledger, Writes

__all__ = ["MESSAGES", "Doubt", "Recorded", "Verdict", "is_sealed", "judge", "messages_of"]

# Added to a command's index in the record that has its pub/sub messages.
MESSAGES: Final = 1 << 31
_READ_LOST: Final = b"-READTIMEOUT the reply was lost with the leader: try again (received 0, required 1)\r\n"


class Doubt(NamedTuple):
    """A forwarded batch whose outcome is unknown."""

    request: int  # the batch's id
    origin: int  # of the leader
    tenure: int  # the start of the leader's newest tenure that may have run it; any later one refuses it
    since: int  # a timestamp before which it cannot have run
    commands: Collection[tuple[int, int, bool]]  # (index in the batch, partitions, whether it writes)


class Recorded(NamedTuple):
    """The replies that one node has recorded from a leader."""

    # The records are complete for the leader's timestamps in (lost, upto]: a write without a record there did not
    # happen.
    lost: int
    upto: int
    records: list[tuple[int, int, int, bytes]]  # (request, index, timestamp, reply)


class Verdict(NamedTuple):
    """The outcome of a `Doubt`."""

    replies: dict[int, bytes]  # of the committed commands, by index
    complete: bool  # the other commands have no effect, now or later, so they can run again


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
    # A command without a record may still be committed in the `uncertain` partitions, where the records have gaps.
    covered = max((answer.upto for answer in answers if answer.lost <= doubt.since), default=0)
    uncertain = _unsealed(ledger, doubt)
    for seal, mask in ledger.seals.items():
        if seal.origin == doubt.origin and seal.start <= doubt.tenure:
            uncertain |= mask if seal.cut > max(covered, doubt.since, seal.start) else 0
    uncommitted, void = ledger.uncommitted(), ledger.void()
    replies: dict[int, bytes] = {}
    complete = True
    later_kept = 0  # the partitions in which a later command of the batch is committed
    for index, partitions, writes in sorted(doubt.commands, reverse=True):
        if index not in records:
            # A write that was refused must not run behind later ones.
            complete &= not (writes and (uncertain | later_kept) & partitions)
            continue
        timestamp, reply = records[index]
        kept, cuts = partitions, set()  # the partitions in which it is not void, and the cuts that void it elsewhere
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
    """The partitions in which a tenure that may have run the commands is not sealed."""
    found = 0
    for origin, start, mask in ledger.unsealed():
        found |= mask if origin == doubt.origin and start <= doubt.tenure else 0
    # After a downgrade, tenures end without a seal.
    return found | sum(mask for tenure, mask in ledger.tenures.items() if not tenure.origin)


def _covering(writes: Iterable[Writes], origin: int, timestamp: int, partitions: int) -> list[Writes]:
    """The ranges among `writes` that include the write of `origin` at `timestamp` in any of `partitions`."""
    return [
        each
        for each in writes
        if each.origin == origin and each.after < timestamp <= each.upto and each.partitions & partitions
    ]
