"""A node of a lab as a process: started, watched, ended; and its health as it tells it over HTTP."""

import contextlib
import ctypes
import os
import signal
import subprocess
from collections.abc import Callable, Mapping, Sequence
from pathlib import Path
from typing import Any

import trio

from everwrite.server.common.util import http_client

__all__ = ["Child", "end_with_parent", "get_json"]

PR_SET_PDEATHSIG = 1
SYS_PIDFD_OPEN = 434  # on x86-64 and aarch64 alike
TAIL_BYTES = 4096
NICENESS = 8


def end_with_parent(parent_pid: int) -> None:
    """Have the kernel kill this process when the thread that started it ends; end now when that has happened.

    The process that starts this one must do so from its main thread: the signal
    comes at the end of the thread, not of the process.
    """
    prctl = ctypes.CDLL(None, use_errno=True).prctl
    prctl.argtypes = [ctypes.c_int, *[ctypes.c_ulong] * 4]
    if prctl(PR_SET_PDEATHSIG, signal.SIGKILL, 0, 0, 0) != 0:
        number = ctypes.get_errno()
        raise OSError(number, f"prctl(PR_SET_PDEATHSIG): {os.strerror(number)}")
    # The parent may have ended before the call; then no signal comes any more.
    if os.getppid() != parent_pid:
        os._exit(1)


def _open_pidfd(pid: int) -> int:
    # Python lacks os.pidfd_open if it was built against old kernel headers, as conda's is.
    descriptor: int = ctypes.CDLL(None, use_errno=True).syscall(*map(ctypes.c_long, (SYS_PIDFD_OPEN, pid, 0)))
    if descriptor < 0:
        number = ctypes.get_errno()
        raise OSError(number, f"pidfd_open: {os.strerror(number)}")
    return descriptor


class Child:
    """A process in a session of its own, so that Ctrl-C reaches only the lab, which then drains in order.

    Invariant: until `ended` is set the process isn't reaped, so that a signal can't hit another process.
    """

    def __init__(self, command: Sequence[str], log: Path, environment: Mapping[str, str]) -> None:
        self.log = log
        self.ended = trio.Event()
        self.exit_status: int | None = None  # negative: the signal that ended it
        with log.open("ab") as output:
            self._log_start = output.tell()
            # Not trio's open_process: that starts it from a worker thread, with whose end the child would die.
            self._process = subprocess.Popen(
                command,
                stdin=subprocess.DEVNULL,
                stdout=output,
                stderr=subprocess.STDOUT,
                env=environment,
                start_new_session=True,
            )
        self.pid = self._process.pid
        self._descriptor = _open_pidfd(self.pid)

    async def watch(self, on_end: Callable[[], None]) -> None:
        """Wait for the end, reap, call `on_end`, then tell all who wait for `ended`. Run it once, as a task."""
        try:
            await trio.lowlevel.wait_readable(self._descriptor)
            self.exit_status = self._process.wait()
            on_end()
            self.ended.set()
        finally:
            trio.lowlevel.notify_closing(self._descriptor)
            os.close(self._descriptor)

    def lower_priority(self) -> None:
        """Let the lab run ahead of the process when the processors are saturated, where the system allows it."""
        with contextlib.suppress(OSError):
            os.setpriority(os.PRIO_PROCESS, self.pid, NICENESS)
        # With autogroups, a session competes by its own nice value.
        with contextlib.suppress(OSError):
            Path(f"/proc/{self.pid}/autogroup").write_text(str(NICENESS), encoding="ascii")

    def send_signal(self, number: int) -> None:
        """Signal it, if it still runs."""
        if not self.ended.is_set():
            with contextlib.suppress(ProcessLookupError):
                self._process.send_signal(number)

    def described(self) -> str:
        """How it ended, as the rest of a sentence."""
        status = self.exit_status
        if status is None:
            return "runs"
        return f"was ended by {signal.Signals(-status).name}" if status < 0 else f"ended with status {status}"

    def log_tail(self) -> str:
        """The last lines that this process wrote."""
        with self.log.open("rb") as stream:
            size = stream.seek(0, os.SEEK_END)
            stream.seek(max(self._log_start, size - TAIL_BYTES))
            text = stream.read(TAIL_BYTES).decode(errors="replace")
        return "\n".join(text.splitlines()[-10:])


async def get_json(port: int, path: str, *, timeout_seconds: float = 2.0) -> tuple[int, Any] | None:
    """GET a JSON document from a node on loopback: status and document. None when there is no such answer."""
    try:
        return await http_client.get_json(("127.0.0.1", port), path, timeout_seconds)
    except OSError, ValueError:
        return None
