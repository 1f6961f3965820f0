"""SLOWLOG, LATENCY and MONITOR, and the per-command sections of INFO."""

import re
import time
from bisect import bisect_left
from collections import deque
from collections.abc import Callable, Sequence
from functools import partial
from itertools import accumulate, islice
from typing import TYPE_CHECKING, Any, Final

from everwrite.crdt.database_keys import client_key, database_number
from everwrite.server.commands.handlers.command_table import has_flag, key_positions, row_of
from everwrite.server.commands.handlers.rows import Row
from everwrite.server.commands.resp.arguments import OK, CommandError, integer, shown, word
from everwrite.server.commands.resp.resp import Error, RespParser, Verbatim, encode
from everwrite.server.common.util.callers import CALLER, INSPECTION, Caller
from everwrite.server.common.util.stalls import CAUSES, STALL_MS, Stalls
from everwrite.server.requests.reactor.callers import CallerRuns
from everwrite.server.services.admin.parameters import LONG_MAX, Parameters, parse_number

if TYPE_CHECKING:
    from everwrite.server.requests.connections.client import Client
    from everwrite.server.requests.reactor.command_stats import CommandStats
    from everwrite.server.services.admin.host import Handlers

__all__ = ["Diagnostics"]

_DASHBOARD: Final = Caller.parse(INSPECTION).address
SLOWLOG_WORDS_MAX: Final = 32
SLOWLOG_WORD_BYTES_MAX: Final = 128
SLOWLOG_ENTRIES_MAX: Final = 100_000
LATENCY_SAMPLES_MAX: Final = 160
STALL_EVENT: Final = "stall-"
PERCENTILES: Final = (50, 99, 99.9)
HIDDEN: Final = frozenset({"admin", "skip_monitor"})
REDACTED: Final = b"(redacted)"
# Words that hide a whole argument of encoded commands, such as those of a transaction.
MAY_HAVE_SECRET: Final = re.compile(rb"""(?<![^\s"'])(auth2?|setuser|requirepass|masterauth)[\s"']""", re.IGNORECASE)
ESCAPES: Final = {
    **{byte: f"\\x{byte:02x}" for byte in range(256) if not 32 <= byte < 127},
    **{ord(char): f"\\{letter}" for char, letter in zip('\\"\n\r\t\a\b', '\\"nrtab', strict=True)},
}


def redacted(words: Sequence[bytes]) -> list[bytes]:
    """A command without its passwords."""
    name, lower = words[0].lower(), [each[:16].lower() for each in words]
    if name == b"auth":
        secret = range(1, len(words))
    elif name == b"acl" and lower[1:2] == [b"setuser"]:
        secret = range(2, len(words))
    elif has_flag(words, "wraps") and len(words) > 3 and not has_flag(words[2:], "wraps"):
        return [*words[:2], *redacted(words[2:])]
    elif (row := row_of(words)) is not None and 0 < (at := row.commands_at) < len(words):
        secret = range(at, at + bool(MAY_HAVE_SECRET.search(words[at])))
    elif name == b"config" and (found := {b"requirepass", b"masterauth"}.intersection(lower)):
        secret = range(min(map(lower.index, found)) + 1, len(words))
    elif name in (b"hello", b"migrate") and (found := {b"auth", b"auth2"}.intersection(lower)):
        first = min(map(lower.index, found)) + 1
        secret = range(first, first + 2 if name == b"hello" and lower.count(b"auth") == 1 else len(words))
    else:
        return list(words)
    return [REDACTED if at in secret else each for at, each in enumerate(words)]


class SlowLog:
    """The newest commands that took `threshold_us` or longer; negative: none. An entry ends with its `Caller`."""

    def __init__(self) -> None:
        self.threshold_us = 10_000
        self.entries: deque[list[object]] = deque(maxlen=128)
        self._next_id = 0

    def resize(self, text: str) -> None:
        """Set slowlog-max-len."""
        length = parse_number(text, 0, SLOWLOG_ENTRIES_MAX)
        self.entries = deque(islice(self.entries, length), maxlen=length)

    def add(self, words: Sequence[bytes], seconds: int, microseconds: int, caller: Caller) -> None:
        """Record a command if it was slow."""
        if not 0 <= self.threshold_us <= microseconds:
            return
        count = len(words) if len(words) <= SLOWLOG_WORDS_MAX else SLOWLOG_WORDS_MAX - 1
        kept = [
            each[:SLOWLOG_WORD_BYTES_MAX] + (b"... (%d more bytes)" % cut if cut > 0 else b"")
            for each in redacted(words[:count])
            for cut in (len(each) - SLOWLOG_WORD_BYTES_MAX,)
        ]
        if count < len(words):
            kept.append(b"... (%d more arguments)" % (len(words) - count))
        self.entries.appendleft([self._next_id, seconds, microseconds, kept, caller.address, caller.name, caller])
        self._next_id += 1

    def get(self, client: Client, args: list[bytes]) -> object:
        """SLOWLOG GET."""
        if len(args) > 3:
            return Error("ERR unknown subcommand or wrong number of arguments for 'get'. Try SLOWLOG HELP.")
        error = "ERR count should be greater than or equal to -1"
        count = integer(args[2], error) if len(args) == 3 else 10
        if count < -1:
            raise CommandError(error)
        return [entry[:-1] for entry in islice(self.entries, None if count == -1 else count)]

    def reset(self, client: Client, args: list[bytes]) -> object:
        """SLOWLOG RESET."""
        self.entries.clear()
        return OK


def _of_slow_log(run: Callable[[Client, list[bytes]], object]) -> Callable[[Client, list[bytes]], object]:
    """The handler of a subcommand of COMMANDLOG, whose last argument is the type of log."""

    def handle(client: Client, args: list[bytes]) -> object:
        if (kind := word(args[-1])) in ("large-request", "large-reply"):
            return Error(f"ERR the log {kind} is not supported by Everwrite: only slow is")
        if kind != "slow":
            return Error("ERR type should be one of the following: slow, large-request, large-reply")
        return run(client, args[:-1])

    return handle


class LatencySpikes:
    """By event, the worst duration of each second with a command or stall of `threshold_ms` or more; 0: none."""

    def __init__(self, stalls: Stalls) -> None:
        self.threshold_ms = 0
        self._stalls, self._stalls_read = stalls, 0
        self._samples: dict[str, deque[list[int]]] = {}
        self._worst: dict[str, int] = {}

    def add(self, event: str, seconds: int, milliseconds: int) -> None:
        """Record a duration if it is a spike."""
        if not 0 < self.threshold_ms <= milliseconds:
            return
        samples = self._samples.setdefault(event, deque(maxlen=LATENCY_SAMPLES_MAX))
        self._worst[event] = max(self._worst.get(event, 0), milliseconds)
        if samples and samples[-1][0] == seconds:
            milliseconds = max(milliseconds, samples.pop()[1])
        samples.append([seconds, milliseconds])

    def _read_stalls(self) -> None:
        recent, unread = list(self._stalls.recent), self._stalls.count - self._stalls_read
        self._stalls_read = self._stalls.count
        for stall in recent[max(len(recent) - unread, 0) :]:
            self.add(STALL_EVENT + stall.cause, stall.at_ms // 1000, stall.duration_ms)

    def handlers(self) -> Handlers:
        """The handlers by row name."""
        handlers: Handlers = {
            "latency|latest": lambda client, args: [
                [event, *samples[-1], self._worst[event]] for event, samples in self._samples.items()
            ],
            "latency|history": lambda client, args: list(self._samples.get(word(args[2]), ())),
            "latency|reset": self._reset,
            "latency|graph": self._graph,
            "latency|doctor": self._doctor,
        }
        return {name: partial(self._answer, handler) for name, handler in handlers.items()}

    def _answer(self, handler: Callable[[Client, list[bytes]], object], client: Client, args: list[bytes]) -> object:
        self._read_stalls()
        return handler(client, args)

    def _reset(self, client: Client, args: list[bytes]) -> object:
        events = self._samples.keys() & (map(word, args[2:]) if args[2:] else self._samples)
        for event in events:
            del self._samples[event], self._worst[event]
        return len(events)

    def _summary(self, event: str) -> str:
        values = [milliseconds for _, milliseconds in self._samples[event]]
        return f"{event} - high {max(values)} ms, low {min(values)} ms (all time high {self._worst[event]} ms)\n"

    def _graph(self, client: Client, args: list[bytes]) -> object:
        event = word(args[2])
        if event not in self._samples:
            return Error(f"ERR No samples available for event '{shown(args[2])}'")
        now, worst = int(time.time()), self._worst[event]
        bars = (f"{now - at:>6} s ago {ms:>6} ms {'#' * -(-50 * ms // worst)}\n" for at, ms in self._samples[event])
        return Verbatim(self._summary(event) + "".join(bars))

    def _doctor(self, client: Client, args: list[bytes]) -> object:
        if self._samples:
            causes = [cause for cause in CAUSES if STALL_EVENT + cause in self._samples]
            advice = [f"{STALL_EVENT}{cause}: {CAUSES[cause]}.\n" for cause in causes]
            summaries = map(self._summary, self._samples)
            return Verbatim("".join([*summaries, *advice, "SLOWLOG GET shows the slow commands.\n"]))
        if self.threshold_ms:
            return Verbatim(f"No command has taken {self.threshold_ms} ms or longer on this node.\n")
        return Verbatim("Latency monitoring is disabled: use CONFIG SET latency-monitor-threshold <milliseconds>.\n")


class Diagnostics:
    """Receives the reports of a frontend's `CommandStats`. `push(client, data)` sends a line to a monitor."""

    def __init__(
        self, stats: CommandStats, stalls: Stalls, parameters: Parameters, push: Callable[[Client, bytes], object]
    ) -> None:
        self._stats, self._stalls = stats, stalls
        self._push = push
        self._slow_log = SlowLog()
        self._spikes = LatencySpikes(stalls)
        self._monitors = stats.monitors
        stats.watchers.append(self._report)
        self._set_thresholds(self._slow_log.threshold_us, self._spikes.threshold_ms)
        parameters.add("slowlog-max-len", lambda: str(self._slow_log.entries.maxlen), self._slow_log.resize)
        parameters.add(
            "slowlog-log-slower-than",
            lambda: str(self._slow_log.threshold_us),
            lambda text: self._set_thresholds(parse_number(text, -1), self._spikes.threshold_ms),
        )
        parameters.add(
            "latency-monitor-threshold",
            lambda: str(self._spikes.threshold_ms),
            lambda text: self._set_thresholds(self._slow_log.threshold_us, parse_number(text)),
        )

    def handlers(self) -> Handlers:
        """The handlers by row name."""
        return {
            "monitor": self._monitor,
            "slowlog|get": self._slow_log.get,
            "slowlog|len": lambda client, args: len(self._slow_log.entries),
            "slowlog|reset": self._slow_log.reset,
            "commandlog|get": _of_slow_log(self._slow_log.get),
            "commandlog|len": _of_slow_log(lambda client, args: len(self._slow_log.entries)),
            "commandlog|reset": _of_slow_log(self._slow_log.reset),
            "latency|histogram": self._histogram,
            **self._spikes.handlers(),
        }

    def slow_commands(self) -> Sequence[list[Any]]:
        """The entries of the slow log, newest first."""
        return self._slow_log.entries

    def _set_thresholds(self, slow_us: int, spike_ms: int) -> None:
        self._slow_log.threshold_us, self._spikes.threshold_ms = slow_us, spike_ms
        self._stalls.threshold_ns = min(spike_ms or STALL_MS, STALL_MS) * 10**6
        self._stats.slow_ns = min(slow_us * 1000 if slow_us >= 0 else LONG_MAX, spike_ms * 10**6 or LONG_MAX, LONG_MAX)

    # -- reports

    def note_control(self, client: Client, row: Row, words: list[bytes], nanoseconds: int, reply: bytes) -> None:
        """Count a command that Python has answered."""
        self._stats.note_control(row.name, nanoseconds, reply)
        if nanoseconds >= self._stats.slow_ns:
            self._note_slow(words, time.time_ns(), nanoseconds, Caller.parse(CALLER.get()))

    def _report(
        self, text: bytes, has_contexts: bool, database: int, runs: CallerRuns, tail: int, at_ns: int, nanoseconds: int
    ) -> None:
        for command in RespParser().feed(text):
            # A context begins with the database id, a varint whose lowest bits are the number.
            selected, words = (database_number(command[0][0]), command[1:]) if has_contexts else (database, command)
            caller, words = Caller.parse(runs.at(tail)), list(words)
            for position in key_positions(words):  # another node sends keys as they are stored
                words[position] = client_key(words[position])
            if nanoseconds >= 0:
                self._note_slow(words, at_ns, nanoseconds, caller)
            else:
                self._show(words, at_ns, selected, caller)
                tail = max(tail - len(encode(command)), 0)

    def _note_slow(self, words: list[bytes], at_ns: int, nanoseconds: int, caller: Caller) -> None:
        row, seconds = row_of(words[:2]), at_ns // 10**9
        flags = row.flags if row else ()
        if "skip_slowlog" not in flags and caller.address != _DASHBOARD:
            self._slow_log.add(words, seconds, nanoseconds // 1000, caller)
        self._spikes.add("fast-command" if "fast" in flags else "command", seconds, nanoseconds // 10**6)

    # -- MONITOR

    def _monitor(self, client: Client, args: list[bytes]) -> object:
        self._monitors.add(client)
        self._stats.monitored = True
        return OK

    def stop_monitor(self, client: Client) -> None:
        """End a client's MONITOR, if it has one."""
        self._monitors.discard(client)
        self._stats.monitored = bool(self._monitors)

    def client_fields(self, client: Client) -> dict[str, str]:
        """The flag of a monitor in CLIENT LIST."""
        return {"flags": "O"} if client in self._monitors else {}

    def _show(self, words: list[bytes], at_ns: int, database: int, caller: Caller) -> None:
        for client in [client for client in self._monitors if client.closed]:
            self.stop_monitor(client)
        row = row_of(words)
        if row is None or not HIDDEN.isdisjoint(row.flags) or not row.accepts(len(words)):
            return
        quoted = " ".join(f'"{each.decode("latin-1").translate(ESCAPES)}"' for each in redacted(words))
        line = f"+{at_ns // 10**9}.{at_ns // 1000 % 10**6:06} [{database} {caller.address}] {quoted}\r\n".encode()
        for client in self._monitors:
            # RESET is shown before it runs, and its sender expects the reply next.
            if row.name != "reset" or client.address != caller.address:
                self._push(client, line)

    # -- statistics

    def _histogram(self, client: Client, args: list[bytes]) -> object:
        wanted = set(map(word, args[2:]))
        return {
            name: {
                "calls": sum(durations),
                "histogram_usec": {1 << n: total for n, total in enumerate(accumulate(durations)) if durations[n]},
            }
            for name, (durations, *_) in self._stats.commands().items()
            if any(durations) and (not wanted or not wanted.isdisjoint((name, name.partition("|")[0])))
        }

    def command_fields(self) -> dict[str, str]:
        """INFO commandstats."""
        return {
            f"cmdstat_{name}": f"calls={sum(durations)},usec={nanoseconds // 1000},"
            f"usec_per_call={nanoseconds / 1000 / max(sum(durations), 1):.2f},"
            f"rejected_calls={rejected},failed_calls={failed}"
            for name, (durations, nanoseconds, rejected, failed) in self._stats.commands().items()
        }

    def latency_fields(self) -> dict[str, str]:
        """INFO latencystats. A percentile is rounded up to a power of two."""
        fields = {}
        for name, (durations, *_) in self._stats.commands().items():
            totals = list(accumulate(durations))
            if totals[-1]:
                fields[f"latency_percentiles_usec_{name}"] = ",".join(
                    f"p{share}={1 << bisect_left(totals, totals[-1] * share / 100):.3f}" for share in PERCENTILES
                )
        return fields

    def error_fields(self) -> dict[str, str]:
        """INFO errorstats."""
        return {f"errorstat_{code}": f"count={count}" for code, count in sorted(self._stats.errors_by_code().items())}
