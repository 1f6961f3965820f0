"""What a lock of the client makes of answers that were lost."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any

import pytest

from everwrite.client.locks import Holder, Steps
from everwrite.errors import EverwriteError, LockLostError, Outcome, ReadTimeout, WriteTimeout


class Register:
    """The key, as commands at SERIAL find it. `losses` says of each command whether its answer is lost."""

    def __init__(self, losses: Iterator[str]) -> None:
        self.value: bytes | None = None
        self.losses = losses
        self.asked = 0

    def run(self, steps: Steps) -> Any:
        """What becomes of these steps."""
        result: Any = None
        failure: EverwriteError | None = None
        while True:
            try:
                step = steps.send(result) if failure is None else steps.throw(failure)
            except StopIteration as end:
                return end.value
            result = failure = None
            if not isinstance(step, float):
                self.asked += 1
                fate = next(self.losses, "")
                reply = None if fate == "refused" else self.answer(*step.args)
                if fate:
                    failure = (ReadTimeout if fate == "refused" else WriteTimeout)(fate, received=0, required=2)
                    failure.outcome = Outcome.NOT_APPLIED if fate == "refused" else Outcome.UNKNOWN
                else:
                    result = step.read(reply)

    def answer(self, name: str, key: bytes, *rest: Any) -> Any:
        found = self.value
        if name == "GET":
            return found
        if name == "DELIFEQ":
            self.value = None if found == rest[0] else found
            return int(found == rest[0])
        new, condition = rest[0], rest[3:]
        if found != (None if condition == ("NX",) else condition[1]):
            return None
        self.value = new
        return "OK"


@pytest.mark.parametrize(
    "losses", [["lost"], ["lost", "refused"], ["refused"], ["refused", "lost", "refused", "refused"]]
)
def test_whoever_has_the_lock_knows_it(losses: list[str]) -> None:
    register, holder = Register(iter(losses)), Holder(b"k", 60.0)
    assert register.run(holder.take(5.0))
    assert register.value == holder.owner
    register.losses = iter(["lost", "refused", "refused"])
    assert register.run(holder.keep())
    register.losses = iter(["lost", "refused"])
    assert register.run(holder.let_go())
    assert register.value is None
    with pytest.raises(LockLostError):
        register.run(holder.let_go())


def test_each_time_it_is_taken_by_another_name() -> None:
    register, holder = Register(iter([])), Holder(b"k", 60.0)
    assert register.run(holder.take(0.0))
    first = holder.owner
    assert register.run(holder.let_go())
    assert register.run(holder.take(0.0))
    assert holder.owner != first
    assert not register.run(Holder(b"k", 60.0).take(0.0))
