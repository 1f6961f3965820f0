"""Notices that the target of a live export has another writer, and so has become a primary.

Invariant: a server has run at most as many write commands as the checkpoint expects, unless another client has
written. The export raises that number in the checkpoint before, or together with, its own commands.
"""

from collections import Counter
from collections.abc import Iterable, Mapping
from typing import Final, cast

from everwrite.errors import ConfigError
from everwrite.server.commands.rdb.commands import Command
from everwrite.server.tools.transfer.activity import count_writes, is_write
from everwrite.server.tools.transfer.connection import Connection, Words, parse_info
from everwrite.util.quantities import plural

__all__ = ["TargetWatch"]

_INFO: Final = (b"INFO", b"server", b"replication", b"commandstats")


class TargetWatch:
    """Watches the servers of the target that `seed` belongs to. With `overwrite`, other writers are no error.

    Attributes:
        probe: The commands whose reply `check` takes; none if the target does not count its commands.
        expected: The number of write commands, by a name of each server's process and role.
    """

    def __init__(self, seed: Connection, *, overwrite: bool) -> None:
        self._seed, self._overwrite = seed, overwrite
        # A node counts only the commands that it executes itself.
        is_redis = "run_id" in seed.server_info and "everwrite_version" not in seed.server_info
        counts = is_redis and "cmdstat_info" in parse_info(seed.pipeline([_INFO])[0])
        self.probe: list[Words] = [_INFO] * counts
        self.expected: dict[str, int] = {}
        if counts:
            is_write(seed, "set")  # reads COMMAND now, which a transaction would only queue
        self._names: dict[str, str] = {}
        self._seen: dict[str, int] = {}

    def resume(self, expected: Mapping[str, int]) -> None:
        """Start from the numbers of a checkpoint or a finished export. Without any, all writes so far are accepted."""
        self.expected, self._seen = dict(expected), dict(expected)

    def check(self, replies: Mapping[str, object], *, before_flush: bool = False) -> None:
        """Take the replies to `probe`, by address. Raises ConfigError if another client has written to one.

        `before_flush`, all writes of a promoted replica count as another client's.
        """
        expected, self._names = {}, {}
        for server, reply in replies.items():
            fields = parse_info(reply)
            run_id, promotion = fields.get("run_id", ""), fields.get("master_replid2", "").strip("0")
            self._names[server] = name = f"{run_id}/{promotion}"
            writes = count_writes(self._seed, fields)
            if name in self.expected:
                # CONFIG RESETSTAT has lowered the count, or the last commands were lost.
                allowed = writes if writes < self._seen[name] else self.expected[name]
            else:
                # A promoted replica has counted the commands of its primary. A restarted server begins at 0.
                has_restarted = not (promotion or any(each.startswith(run_id) for each in self.expected))
                allowed = 0 if self.expected and (has_restarted or before_flush) else writes
            if writes > allowed and not self._overwrite:
                raise ConfigError(
                    f"{server} has got {plural(writes - allowed, 'write')} that the export does not know of, "
                    "so it may have become the primary, and was left as it is. To replace its keys with "
                    "the cluster's anyway, add --overwrite"
                )
            expected[name], self._seen[name] = max(writes, allowed), writes
        self.expected = expected

    def ask(self, servers: Iterable[Connection]) -> dict[str, object]:
        """The argument of `check`."""
        return {str(each.endpoint): each.pipeline(self.probe)[0] for each in servers if self.probe}

    def allow(self, server: Connection, commands: Iterable[Command]) -> None:
        """Expect commands that are about to be sent to a server of the last `check`."""
        if name := self._names.get(str(server.endpoint)):
            sent = Counter(cast("bytes", words[0]) for words in commands)
            self.expected[name] += sum(n for each, n in sent.items() if is_write(self._seed, each.decode().lower()))
