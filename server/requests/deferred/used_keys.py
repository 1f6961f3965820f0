"""The keys that a session, a staleness bound or GLOBAL_QUORUM must cover, including those that a script leaves out.

Undeclared keys are found by trial runs, which are rolled back. The waits are then repeated with them.
"""

from collections.abc import Callable, Sequence
from contextlib import suppress
from typing import Final

from everwrite.errors import EverwriteError
from everwrite.server.commands.handlers.command_table import row_of
from everwrite.server.commands.handlers.rows import Row
from everwrite.server.commands.resp.resp import RespParser
from everwrite.server.requests.homes.forwarding.traces import Trace

__all__ = ["UNSETTLED", "UsedKeys", "may_use_undeclared"]

# Names that come from the clock or from a busy counter differ in every run, so the trials must end.
TRIALS: Final = 2
# At GLOBAL_QUORUM. A key that is new after these may be stale, so the command fails.
STRICT_TRIALS: Final = 8
UNSETTLED: Final = (
    b"-TRYAGAIN the command uses other undeclared keys in each run, so that a majority of the regions cannot be "
    b"asked for them; nothing was done: pass them in KEYS\r\n"
)


def may_use_undeclared(words: list[bytes]) -> bool:
    """Whether a command, or one in a transaction or group, may use keys without naming them."""
    commands = [words]
    if (outer := row_of(words)) is not None and (outer.sent_as == "exec" or outer.name == "ew.group"):
        with suppress(EverwriteError):  # the transaction reports it
            commands = RespParser().feed(words[outer.commands_at])
    return any(
        "routed" in row.flags or "listing" in row.flags or (each is not words and _names_database(row, each))
        for each in commands
        if (row := row_of(each)) is not None
    )


def _names_database(row: Row, words: list[bytes]) -> bool:
    return row.name == "move" or (row.name == "copy" and b"db" in map(bytes.lower, words[3:]))


class UsedKeys:
    """A trace, as in `ForwardedBatches.serve_forward`, over the runs of one command. It consults `home_trace` first.

    `bars(keys)`: whether the command will be refused these keys. `is_current(key)`: whether a key needs no wait.
    `is_strict`: no other key may be used without one.

    Attributes:
        awaited: The keys to wait for before a run.
        used: The declared keys, and the others of the last run.
    """

    def __init__(
        self,
        declared: list[bytes],
        home_trace: Trace | None,
        bars: Callable[[Sequence[bytes]], bool],
        is_current: Callable[[bytes], bool],
        *,
        is_strict: bool,
    ) -> None:
        self._declared, self._home_trace, self._bars, self._is_current = declared, home_trace, bars, is_current
        self.awaited, self._trials, self._is_strict = {*declared}, 0, is_strict
        self.begin_run(behind=False)

    def begin_run(self, *, behind: bool) -> None:
        """Forget the last run. `behind`: the session's token is ahead of the log, so trials go on until it is not."""
        self._may_try = behind or self._is_strict or self._trials < TRIALS
        self.used, self._is_trial = {*self._declared}, False

    def __call__(self, key: bytes | int, writes: bool) -> bool:
        """Note the use of a key, or of a whole database. Returns whether the run can stand."""
        if self._home_trace is not None and not self._home_trace(key, writes):
            return False
        if isinstance(key, bytes) and not self._bars([key]):
            self.used.add(key)
            if self._may_try and key not in self.awaited and not self._is_current(key):
                self._is_trial = True
        return not self._is_trial

    @property
    def is_unsettled(self) -> bool:
        """Whether a strict command has used up its trials."""
        return self._is_strict and self._trials > STRICT_TRIALS

    def end_trial(self) -> bool:
        """After a refused run: whether it was a trial, whose keys are now `awaited`."""
        if self._is_trial:
            self.awaited |= self.used
            self._trials += 1
        return self._is_trial
