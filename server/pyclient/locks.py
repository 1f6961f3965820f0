"""Locks that one client holds at a time, in all regions: a register that is compared and set at the level SERIAL."""

import os
import random
import time
from collections.abc import Awaitable, Callable
from typing import Any, Final, Self

from everwrite.client import commands
from everwrite.client.commands import Command
from everwrite.client.modes import Blocking, Modal, Mode, complete, procedure
from everwrite.errors import EverwriteError, LockLostError, Outcome, ReadTimeout, shown_key
from everwrite.util.quantities import Duration, to_seconds

__all__ = ["BaseLock", "Lock"]

POLL_SECONDS: Final = 0.1


class BaseLock(Modal[Mode]):
    """The lock at `key`, for a blocking or an asynchronous client. `send` runs a command, and returns its result."""

    def __init__(
        self, send: Callable[[Command[Any]], Awaitable[Any]], key: bytes, ttl: Duration, wait: Duration | None = None
    ) -> None:
        self._send, self._key = send, key
        self._wait = None if wait is None else to_seconds(wait, "wait")
        self._ttl = to_seconds(ttl, "ttl")
        self._owner = b""
        self._pid = os.getpid()

    @procedure
    async def acquire(self, wait: Duration | None = None) -> bool:
        """Take it, waiting for at most `wait` seconds (None: for ever); whether that was done."""
        return await self._take(wait)

    @procedure
    async def extend(self) -> None:
        """Let it last `ttl` seconds from now. Raises LockLostError."""
        await self._replace_owner(self._owner)

    @procedure
    async def release(self) -> None:
        """Let it go. Raises LockLostError when it was over before."""
        await self._replace_owner(None)

    async def _enter(self) -> None:
        if not await self._take(self._wait):
            raise TimeoutError(f"the lock {shown_key(self._key)} wasn't free within {self._wait:g} s")

    async def _exit(self) -> None:
        if not self._is_inherited():
            await self._replace_owner(None)

    async def _sleep(self, seconds: float) -> None:
        time.sleep(seconds)  # noqa: ASYNC251 (the blocking client's coroutines must not suspend)

    def _is_inherited(self) -> bool:
        """Whether another process took the lock: a forked child must not extend or release its parent's lock."""
        return bool(self._owner) and self._pid != os.getpid()

    async def _take(self, wait: Duration | None) -> bool:
        # A new name each time: what is still under way of an earlier one must not touch this one.
        self._owner = os.urandom(16).hex().encode()
        self._pid = os.getpid()
        until = None if wait is None else time.monotonic() + to_seconds(wait, "wait")
        while True:
            try:
                if await self._change(None, self._owner):
                    return True
            except ReadTimeout:
                pass  # many want it: nothing was done
            # Those who wait mustn't all ask at the same moment.
            pause = POLL_SECONDS * random.uniform(0.5, 1.5)
            if until is not None and time.monotonic() + pause > until:
                return False
            await self._sleep(pause)

    async def _replace_owner(self, new: bytes | None) -> None:
        if self._is_inherited():
            raise LockLostError(
                f"the lock {shown_key(self._key)} belongs to process {self._pid}; a forked child does not inherit it"
            )
        if not await self._change(self._owner, new):
            raise LockLostError(
                f"the lock {shown_key(self._key)} is no longer held: its TTL of {self._ttl:g} s expired, and another "
                "client may have acquired it; use a longer ttl, or call extend() before it expires"
            )

    async def _change(self, expected: bytes | None, new: bytes | None) -> bool:
        """Compare and set; whether it was done, which is found out if need be."""
        until, ttl = time.monotonic() + self._ttl, None if new is None else self._ttl
        while True:
            try:
                return bool(await self._send(commands.compare_and_set(self._key, expected, new, ttl=ttl)))
            except EverwriteError as error:
                if error.outcome is not Outcome.UNKNOWN:
                    raise
            held = await self._held(until)
            if held != expected:
                return held == new

    async def _held(self, until: float) -> bytes | None:
        """What the key holds, asked until that is answered; after `until` whatever keeps it from that is raised."""
        while True:
            try:
                held: bytes | None = await self._send(commands.get(self._key, consistency="SERIAL"))
                return held
            except EverwriteError:
                if time.monotonic() >= until:
                    raise
            await self._sleep(POLL_SECONDS)


class Lock(BaseLock[Blocking]):
    """A lock of a `Client`: `with client.lock(b"nightly", ttl=30): ...`.

    It ends by itself `ttl` seconds after it was taken, or extended, by the clocks of the nodes, which may differ by
    half a second. Who stands still for so long doesn't notice: what it does then must bear that another does it.
    """

    def __enter__(self) -> Self:
        complete(self._enter())
        return self

    def __exit__(self, *error: object) -> None:
        complete(self._exit())
