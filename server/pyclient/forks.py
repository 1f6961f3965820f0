"""Gives each process its own connection pool, so that parent and child never share a socket after fork()."""

import os
import threading
import weakref
from contextlib import suppress
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from everwrite.client.pool import Pool

__all__ = ["PerProcess", "disown"]

_holders: weakref.WeakSet[PerProcess] = weakref.WeakSet()
# Kept alive: finalizing an inherited stream could touch the event loop that is shared with the parent.
_inherited: list[Pool] = []
_locks: dict[int, threading.Lock] = {}


class PerProcess:
    """Holds a pool, and replaces it in every child process."""

    def __init__(self, pool: Pool) -> None:
        self._pool = pool
        self._pid = os.getpid()
        _holders.add(self)

    def get(self) -> Pool:
        """The pool of the calling process."""
        # Checked on every call, because servers written in C, such as uWSGI, fork without running Python's hooks.
        pid = os.getpid()
        if self._pid != pid:
            # One lock for each process: an inherited one may be held by a thread that no longer exists.
            with _locks.setdefault(pid, threading.Lock()):
                if self._pid != pid:
                    _inherited.append(self._pool)
                    self._pool = self._pool.forked()
                    self._pid = pid
        return self._pool


def disown(descriptor: int) -> None:
    """Release an inherited socket, but keep its number reserved for the object that will close it."""
    if descriptor < 0:
        return
    with suppress(OSError):
        placeholder = os.open(os.devnull, os.O_RDONLY)
        try:
            os.dup2(placeholder, descriptor, inheritable=False)
        finally:
            os.close(placeholder)


def _after_fork_in_child() -> None:
    # At once, or a child that never uses a client would keep the parent's connections open.
    for holder in list(_holders):
        holder.get()


os.register_at_fork(after_in_child=_after_fork_in_child)
