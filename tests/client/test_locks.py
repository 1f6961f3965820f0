"""What a lock of the client makes of answers that were lost."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any

import pytest

from everwrite.client import locks
from everwrite.client.commands import Command
from everwrite.client.locks import Lock
from everwrite.errors import LockLostError, Outcome, ReadTimeout, WriteTimeout


class Register:
    """The key, as commands at SERIAL find it. `losses` says of each command whether its answer is lost."""

    def __init__(self, losses: Iterator[str]) -> None:
        self.value: bytes | None = None
        self.losses = losses

    async def send(self, command: Command[Any]) -> Any:
        fate = next(self.losses, "")
        reply = None if fate == "refused" else self.answer(*command.args)
        if fate:
            failure = (ReadTimeout if fate == "refused" else WriteTimeout)(fate, received=0, required=2)
            failure.outcome = Outcome.NOT_APPLIED if fate == "refused" else Outcome.UNKNOWN
            raise failure
        return command.read(reply)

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
def test_whoever_has_the_lock_knows_it(losses: list[str], monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(locks, "POLL_SECONDS", 0.0)
    register = Register(iter(losses))
    lock = Lock(register.send, b"k", 60.0)
    assert lock.acquire(5.0)
    assert register.value == lock._owner
    register.losses = iter(["lost", "refused", "refused"])
    lock.extend()
    register.losses = iter(["lost", "refused"])
    lock.release()
    assert register.value is None
    with pytest.raises(LockLostError):
        lock.release()


def test_each_time_it_is_taken_by_another_name() -> None:
    register = Register(iter([]))
    lock = Lock(register.send, b"k", 60.0)
    assert lock.acquire(0.0)
    first = register.value
    lock.release()
    assert lock.acquire(0.0)
    assert register.value not in (first, None)
    assert not Lock(register.send, b"k", 60.0).acquire(0.0)
