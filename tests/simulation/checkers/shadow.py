"""A copy of a store's keys that only the stream of key changes keeps current."""

from everwrite.bindings import access, explain
from everwrite.errors import ClosedError, CorruptionError, StorageError
from everwrite.keys.changes.change_cursor import ChangeCursor
from everwrite.replica.log.updated_keys import updated_keys

STEPS_PER_SCAN = 256
UNREPORTED = b"\0ew.once\0"


class Shadow:
    """Reads a key when the stream names it, and compares the result with a full scan.

    It starts from a scan, and again after a reset. On a disk with read faults it is `lazy`: a scan at every start would
    warm the block cache and hide them. Until its next periodic scan it then knows only the keys that the stream names.
    """

    def __init__(self, database, *, lazy=False):
        self.database, self.lazy = database, lazy
        self.cursor = ChangeCursor(database, durable=False)
        # Anti-entropy brings keys without advancing the version vector.
        self.keys, self.is_complete = {}, not database.applied and not any(database.digest())
        self.steps = 0

    def step(self, *, scan=False):
        self.steps += 1
        changes = self.cursor.next_changes(1 << 30)
        if not self.cursor.is_current:
            return  # inside a transaction
        if changes is None:
            self.keys, self.is_complete = {}, False
        try:
            for key in {change[0] for change in changes or ()}:
                self.keys[key] = self.read(key)
            if scan or self.steps % STEPS_PER_SCAN == 0 or not (self.is_complete or self.lazy):
                scanned = self.scan(self.keys)
                for key in scanned if self.is_complete else self.keys:
                    assert self.keys.get(key) == scanned[key], (
                        f"the stream has missed a change of {key}: {scanned[key]}"
                    )
                self.keys, self.is_complete = scanned, True
        except ClosedError, CorruptionError, StorageError:
            self.keys, self.is_complete = {}, False

    def scan(self, known):
        names = {*known, *(key for key, _ in access.keys(self.database, b"", 1 << 20))}
        # Expired keys too: they return when the clock is set back.
        names.update(updated_keys(self.database, dict.fromkeys(self.database.applied, 0), b"\1", 0, b"")[0])
        return {key: self.read(key) for key in names if not key.startswith(UNREPORTED)}

    def read(self, key):
        """What a key holds, whatever the time and the state of garbage collection; None if nothing."""
        why = explain.why(self.database, key)
        parts = why["substates"]
        register, counter = parts.pop("register"), parts.pop("counter")
        held = {kind: part for kind, part in parts.items() if part["newest"]}
        if register and not register["deleted"]:
            held["register"] = register["dot"]
        if counter:
            held["counter"] = sum(row["amount"] for row in counter)
        return (held, why["expires_at_ms"]) if held else None
