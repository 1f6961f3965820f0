"""What must hold for transactions: the invariants of `lease_judge.py`, and strict serializability."""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Iterator

from tests.reference.history import History
from tests.simulation.checkers.lease_judge import Command, LeaseJudge, Run
from tests.simulation.harness.world import World
from tests.support.models.serializability import Call, violations
from tests.support.models.workloads import Request


class TransactionJudge(LeaseJudge):
    """A command's key is its workload's journal. Its last answered command must be a whole snapshot."""

    def __init__(self, world: World, history: History) -> None:
        super().__init__(world, history)
        self.requests: dict[Command, Request] = {}
        # By journal: every entry that the second region has ever shown, and how often at most.
        self.shipped: defaultdict[bytes, Counter[str]] = defaultdict(Counter)

    def _wrong_replies(self, key: bytes, runs: list[Run]) -> Iterator[str]:
        calls = [self._call(command) for command in self.commands if command.key == key]
        final = next(call for call in reversed(calls) if call.replies is not None)
        calls.remove(final)
        assert final.replies is not None
        for kind, detail in violations(calls, final):
            yield f"{key!r} is not serializable, {kind}: {detail}"
        self._world.count("committed transactions", final.replies[0])
        kept = Counter(run.command.words[1].decode() for run in runs if run.wrote is not None)
        if void := self.shipped[key] - kept:
            yield f"the second region has shown the void {list(void)} of {key!r}"

    def _call(self, command: Command) -> Call:
        transaction = self.requests[command].transaction
        assert transaction is not None
        return Call(transaction, command.start, command.end, command.run.found if command.run else None)
