"""Locks that one client holds at a time, in all regions: a register that is compared and set at the level SERIAL.

What is to be done is told by generators, which yield a command to send or how long to wait; `Lock`, and `AsyncLock` in
`async_locks`, are the two loops around them.
"""

from __future__ import annotations

import os
import random
import time
from collections.abc import Generator
from typing import TYPE_CHECKING, Any, Final, Self

from everwrite.client import commands
from everwrite.client.commands import Command
from everwrite.errors import EverwriteError, LockLostError, Outcome, ReadTimeout, shown_key
from everwrite.util.quantities import Duration, to_seconds

if TYPE_CHECKING:
    from everwrite.client.blocking import Client

__all__ = ["Holder", "Lock", "Steps"]

POLL_SECONDS: Final = 0.1

Steps = Generator[Command[Any] | float, Any, bool]


class Holder:
    """Who holds a lock, or wants to; `ttl` is in seconds."""

    def __init__(self, key: bytes, ttl: Duration) -> None:
        self.key = key
        self.ttl = to_seconds(ttl, "ttl")
        self.owner = b""
        self._pid = os.getpid()

    @property
    def inherited(self) -> bool:
        """Whether another process took the lock: a forked child must not extend or release its parent's lock."""
        return bool(self.owner) and self._pid != os.getpid()

    def change(self, expected: bytes | None, new: bytes | None) -> Steps:
        """Compare and set; whether it was done, which is found out if need be."""
        until = time.monotonic() + self.ttl
        while True:
            try:
                done = yield commands.compare_and_set(self.key, expected, new, ttl=None if new is None else self.ttl)
                return bool(done)
            except EverwriteError as error:
                if error.outcome is not Outcome.UNKNOWN:
                    raise
            held = yield from self._held(until)
            if held != expected:
                return bool(held == new)

    def _held(self, until: float) -> Generator[Command[Any] | float, Any, bytes | None]:
        """What the key holds, asked until that is answered; after `until` whatever keeps it from that is raised."""
        while True:
            try:
                held: bytes | None = yield commands.get(self.key, consistency="SERIAL")
                return held
            except EverwriteError:
                if time.monotonic() >= until:
                    raise
            yield POLL_SECONDS

    def take(self, wait: Duration | None) -> Steps:
        """Take the lock, waiting for at most so many seconds (None: for ever)."""
        # A new name each time: what is still under way of an earlier one must not touch this one.
        self.owner = os.urandom(16).hex().encode()
        self._pid = os.getpid()
        until = None if wait is None else time.monotonic() + to_seconds(wait, "wait")
        while True:
            try:
                if (yield from self.change(None, self.owner)):
                    return True
            except ReadTimeout:
                pass  # many want it: nothing was done
            # Those who wait mustn't all ask at the same moment.
            pause = POLL_SECONDS * random.uniform(0.5, 1.5)
            if until is not None and time.monotonic() + pause > until:
                return False
            yield pause

    def keep(self) -> Steps:
        if self.inherited or not (yield from self.change(self.owner, self.owner)):
            raise self.lost()
        return True

    def let_go(self) -> Steps:
        if self.inherited or not (yield from self.change(self.owner, None)):
            raise self.lost()
        return True

    def lost(self) -> LockLostError:
        if self.inherited:
            return LockLostError(
                f"the lock {shown_key(self.key)} belongs to process {self._pid}; a forked child does not inherit it"
            )
        return LockLostError(
            f"the lock {shown_key(self.key)} is no longer held: its TTL of {self.ttl:g} s expired, and another "
            "client may have acquired it; use a longer ttl, or call extend() before it expires"
        )


class Lock:
    """A lock of a `Client`: `with client.lock(b"nightly", ttl=30): ...`.

    It ends by itself `ttl` seconds after it was taken, or extended, by the clocks of the nodes, which may differ by
    half a second. Who stands still for so long doesn't notice: what it does then must bear that another does it.
    """

    def __init__(self, client: Client, key: bytes, ttl: Duration, wait: Duration | None = None) -> None:
        self._client = client
        self._wait = None if wait is None else to_seconds(wait, "wait")
        self._holder = Holder(key, ttl)

    def acquire(self, wait: Duration | None = None) -> bool:
        """Take it, waiting for at most `wait` seconds (None: for ever); whether that was done."""
        return self._do(self._holder.take(wait))

    def extend(self) -> None:
        """Let it last `ttl` seconds from now. Raises LockLostError."""
        self._do(self._holder.keep())

    def release(self) -> None:
        """Let it go. Raises LockLostError when it was over before."""
        self._do(self._holder.let_go())

    def __enter__(self) -> Self:
        if not self.acquire(self._wait):
            raise TimeoutError(f"the lock {shown_key(self._holder.key)} wasn't free within {self._wait:g} s")
        return self

    def __exit__(self, *error: object) -> None:
        if not self._holder.inherited:
            self.release()

    def _do(self, steps: Steps) -> bool:
        result: Any = None
        failure: EverwriteError | None = None
        while True:
            try:
                step = steps.send(result) if failure is None else steps.throw(failure)
            except StopIteration as end:
                return bool(end.value)
            result = failure = None
            if isinstance(step, float):
                time.sleep(step)
                continue
            try:
                result = self._client._call(step)
            except EverwriteError as error:
                failure = error
