"""Tells from the counters in INFO whether a Redis has been written. Expiry does not count."""

import zlib
from collections.abc import Sequence
from functools import partial
from typing import BinaryIO, Final

from everwrite.server.control.operations.transfer_records import Activity
from everwrite.server.tools.transfer.connection import Connection

__all__ = [
    "activity_of",
    "count_writes",
    "file_activity",
    "is_unchanged",
    "is_write",
    "replica_deletes",
    "was_written",
]

# These change no key, or only move it between shards.
_NO_KEY_WRITES: Final = "function", "ft.", "_ft.", "search.", "migrate", "restore-asking"
# A replica receives each expiry of a key or a field as one of these.
_EXPIRIES: Final = "cmdstat_del", "cmdstat_unlink", "cmdstat_hdel"


def is_write(server: Connection, name: str) -> bool:
    """Whether a command of a server changes keys. `name` is as in INFO commandstats, such as "xgroup|create"."""
    if name.startswith(_NO_KEY_WRITES):
        return False
    if server.write_commands is not None:
        return name in server.write_commands
    # The user may not run COMMAND. The command table is slow to import.
    from everwrite.server.commands.handlers.command_table import TABLE

    rows = [row for row in TABLE if name in (row.name, row.name.partition("|")[0])]
    return any("write" in row.flags for row in rows) if rows else "|" not in name


def count_writes(server: Connection, fields: dict[str, str]) -> int:
    """The calls of write commands among the fields of a server's INFO."""
    total = 0
    for field, text in fields.items():
        calls = text.removeprefix("calls=").partition(",")[0]
        if field.startswith("cmdstat_") and calls.isdigit() and is_write(server, field.partition("_")[2].lower()):
            total += int(calls)
    return total


def activity_of(server: Connection) -> Activity | None:
    """None if the server does not count its commands. The deletes at a replica are left out: see `replica_deletes`."""
    # The first INFO is itself among the counted commands.
    run_id = server.info(b"server").get("run_id", "") if server.server_info else ""
    if not run_id or not (commandstats := server.info(b"commandstats")):
        return None
    if "everwrite_version" in server.server_info:
        return Activity(run_id, count_writes(server, commandstats), is_complete=False)
    persistence = server.info(b"persistence")
    unsaved, saved_at = persistence.get("rdb_changes_since_last_save", ""), persistence.get("rdb_last_save_time", "")
    is_primary = server.info(b"replication").get("role") == "master"
    counted = {field: text for field, text in commandstats.items() if is_primary or field not in _EXPIRIES}
    return Activity(
        run_id,
        count_writes(server, counted),
        int(unsaved) if unsaved.isdigit() else -1,
        int(saved_at) if saved_at.isdigit() else 0,
        # A replica loads snapshots without any command.
        is_complete=is_primary,
    )


def file_activity(file: BinaryIO) -> Activity:
    """The size and checksum of a file, in place of a run ID."""
    checksum = file.seek(0)
    for block in iter(partial(file.read, 1 << 20), b""):
        checksum = zlib.crc32(block, checksum)
    return Activity(f"{file.tell()}-{checksum:08x}")


def was_written(before: Sequence[Activity], after: Sequence[Activity]) -> bool:
    """Whether a write has changed one of the servers in between. A worker that polls an empty queue does not count.

    Another process behind the same address may have had any writes.
    """
    return any(
        old.run_id != new.run_id or (old.writes != new.writes and (new.unsaved < 0 or _has_changed(old, new)))
        for old, new in zip(before, after, strict=False)
    )


def replica_deletes(server: Connection) -> int:
    """The deletes that a replica has got, some of which may stand for expiry; 0 for a primary."""
    if server.info(b"replication").get("role") != "slave":
        return 0
    return count_writes(
        server, {name: text for name, text in server.info(b"commandstats").items() if name in _EXPIRIES}
    )


def _has_changed(before: Activity, after: Activity) -> bool:
    return (before.unsaved, before.saved_at) != (after.unsaved, after.saved_at)


def is_unchanged(before: Sequence[Activity], after: Sequence[Activity]) -> bool:
    """Whether it is certain that only expiry has changed the servers' keys in between."""
    # CONFIG RESETSTAT resets `writes`, and a snapshot resets `unsaved`.
    return len(before) == len(after) > 0 and all(
        old.is_complete
        and new.is_complete
        and (old.run_id, old.writes) == (new.run_id, new.writes)
        and (old.saved_at != new.saved_at or old.unsaved == new.unsaved)
        for old, new in zip(before, after, strict=True)
    )
