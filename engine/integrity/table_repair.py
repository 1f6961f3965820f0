"""Rebuilds the keys that damaged table files have lost, from another replica's states and the store's own log.

One change of the manifest replaces the damaged tables by their readable blocks, and adds a table with the lost keys.
Until then reads of these fail, so they never look deleted, and a crash leaves the store as it was.
docs/internals/protocols/repair.md has the argument.
"""

import shutil
from bisect import bisect
from collections import Counter
from collections.abc import Callable, Iterable, Iterator
from contextlib import ExitStack, nullcontext, suppress
from dataclasses import dataclass
from typing import Any, Final, NamedTuple, TypeVar

import msgpack
import zstandard

from everwrite.crdt.batch import STATES, decode_batch
from everwrite.crdt.clock import covers, merge
from everwrite.crdt.horizons import Horizon
from everwrite.errors import ClosedError, CorruptionError, LogCutError, ProtocolError, StorageError
from everwrite.fs.files import Files, PosixFiles
from everwrite.integrity.inspection import place, table_name
from everwrite.integrity.lost_keys import KeyRanges, MergedTables, lost_ranges
from everwrite.integrity.salvage import Absences, write_table
from everwrite.integrity.scrub import Finding, scrub_table
from everwrite.integrity.table_patch import LiveTables, TablePatch, changed_keys
from everwrite.integrity.table_salvage import readable_blocks
from everwrite.replica.store import Store
from everwrite.storage import manifest as manifests
from everwrite.storage.checked_table import is_damage
from everwrite.storage.table_verify import table_flushes
from everwrite.util.quantities import plural

__all__ = ["ALL_LEAVES", "Copy", "TableRepair", "leaf_bitmap", "leaves_of", "remove_scratch"]

LEAVES: Final = 1 << 14
ALL_LEAVES: Final = (1 << LEAVES) - 1
_SCRATCH: Final = "repair.tmp"
_USER: Final = b"\x02"
_ENDLESS: Final = (1 << 63) - 1

Range = tuple[bytes, bytes]
_File = tuple[str, manifests.TableInfo]
T = TypeVar("T")


def leaves_of(partitions: Iterable[int], bits: int) -> int:
    """The Merkle leaves of some of 2 ** `bits` partitions, as a bit mask."""
    width = LEAVES >> bits
    return sum(((1 << width) - 1) << partition * width for partition in partitions)


def leaf_bitmap(leaves: int) -> bytes:
    """A bit mask of leaves as a bitmap."""
    return leaves.to_bytes(LEAVES // 8, "little")


class Copy(NamedTuple):
    """The `leaves` (a bit mask) of which a replica has sent all keys in a range, and its vectors at that time.

    `shared`: other replicas, each with the leaves in which the copy of `source` counts only together with theirs.
    """

    leaves: int
    applied: dict[int, int]
    horizon: Horizon
    source: str = ""
    shared: tuple[tuple[str, int], ...] = ()


@dataclass(frozen=True, slots=True)
class _Survivors:
    """The `mask` hides the lost keys of `scanned`. `patch` has the totals and derived entries of the other keys."""

    scanned: tuple[manifests.TableInfo, ...]
    mask: list[_File]
    patch: TablePatch
    scratch: Store


@dataclass(frozen=True, slots=True)
class _Tail:
    """The log after the checkpoint: its end, the lost keys that it changes, and the state after it."""

    end: int
    keys: set[bytes]
    unfilled: int
    applied: dict[int, int]


class TableRepair:
    """One repair of the store in `path`: `diagnose`, `plan`, `add_states` and `add_copy`, `scan`, `install`.

    Call `close` at the end, also after an error. Methods raise `StorageError`. Only `cancel` is thread-safe.

    Args:
        store: The store if it is open. Otherwise the repair locks the directory.
        held: Returns the leaves that the node has to store, as a bit mask.
        now_ms: A simulated wall clock; 0: the system's.

    Attributes:
        findings: What is wrong with each damaged file.
        required: The vector that a replica must have applied. The log has all later updates.
    """

    def __init__(
        self,
        files: Files,
        path: str,
        store: Store | None = None,
        *,
        held: Callable[[], int] = lambda: ALL_LEAVES,
        max_clock_drift_ms: int = 500,
        now_ms: int = 0,
    ) -> None:
        self.findings: list[Finding] = []
        self.required: dict[int, int] = {}
        self._files, self._path, self._store, self._held = files, path, store, held
        self._drift_ms, self._now_ms = max_clock_drift_ms, now_ms
        self._live = LiveTables(store) if store is not None else None
        self._salvaged: dict[int, manifests.TableInfo | None] = {}
        self._copies: dict[Range, list[Copy]] = {}
        self._state_vectors: list[dict[int, int]] = []  # of the scratch store's states, also from partial transfers
        self._patches: list[TablePatch] = []
        self._survivors: _Survivors | None = None
        self._wanted = self._used = ALL_LEAVES
        self._cancelled = False
        self._cleanup = ExitStack()
        if store is None:
            self._cleanup.callback(files.lock(place(path, "LOCK")).release)
        self._cleanup.callback(remove_scratch, files, path)
        self._scratch_cleanup = self._cleanup.enter_context(ExitStack())

    def close(self) -> None:
        """Remove the temporary files."""
        with suppress(StorageError):  # the next repair removes what is left
            self._cleanup.close()

    def cancel(self) -> None:
        """Make a step that runs in another thread raise `ClosedError` soon."""
        self._cancelled = True
        for patch in self._patches:
            patch.cancel()

    def diagnose(self) -> bool:
        """Read all tables and find the lost keys. Returns whether `install` is needed."""
        holes: list[Range] = []
        remove_scratch(self._files, self._path)
        self._rescue_deleted()
        with self._live.unmerged() if self._live else nullcontext():
            self._read_manifest()
            flushes: dict[manifests.TableInfo, int] = {}  # order the tables for a salvage without the manifest
            for info in reversed(self._manifest.tables):
                path = self._table_path(info.number)
                steps = self._until_cancelled(scrub_table(self._files, path, info.size))
                if finding := next((step for step in steps if isinstance(step, Finding)), None):
                    self.findings.append(finding)
                    flushes[info] = 1 + max((n for older, n in flushes.items() if older.overlaps(info)), default=0)
                    self._salvaged[info.number] = self._salvage(info, flushes[info], holes)
                else:
                    flushes[info] = table_flushes(self._files, path, info.number, info.size)[1]
            if not self._salvaged:
                return False
            self._holes = KeyRanges(holes)
            readable = self._merged(self._readable(self._manifest.tables))
            self._copies = {each: [] for each in lost_ranges(readable, self._holes)}
        self._begin_patch()
        return True

    @property
    def placement(self) -> bytes:
        """The encoded rule that maps keys to the leaves in `missing`."""
        return self._scratch.placement.encode()

    def plan(self) -> None:
        """Read the log, to bring `required` and `missing` up to date."""
        self._read_manifest()
        self._start, self._start_vector = self._readable_log()
        self.required = merge(self._start_vector, self._collected())
        if not all(covers(applied, self.required) for applied in self._state_vectors):
            # The log may no longer have the delete of a key in the scratch store.
            self._begin_patch()
        self._read_tail()

    def _collected(self) -> dict[int, int]:
        """The highest horizon of any key in the tables."""
        return merge(self._checkpoint["horizon"], *self._checkpoint.get("scoped_horizon", {}).values())

    def missing(self) -> dict[Range, int]:
        """For each range of entry keys that lacks a copy, the leaves that do, as a bit mask."""
        found = {}
        for keys, copies in self._copies.items():
            leaves = self._wanted if keys[0] >= _USER else ALL_LEAVES
            if leaves := leaves & ~_covered(copies):
                found[keys] = leaves
        return found

    def describe(self) -> str:
        """The number of lost ranges, for a message. While some lack a copy, only those.

        Their bounds are key names. Logs outlast an erasure and the status reaches every region, so neither gets them.
        """
        counts = Counter("keys" if first >= _USER else "system entries" for first, _ in self.missing() or self._copies)
        return " and ".join(f"{plural(count, 'range')} of {what}" for what, count in counts.items()) or "no keys"

    def add_states(self, batch: bytes, copy: Copy) -> None:
        """Take a batch of an accepted copy. Raises `ProtocolError` and `ClockDriftError`."""
        if decode_batch(batch).kind != STATES:
            raise ProtocolError("a repair takes only batches of key states")
        if copy.applied not in self._state_vectors:
            self._state_vectors.append(copy.applied)
        self._scratch.apply_batch(batch)
        self._scratch.commit_log()

    def accepts(self, copy: Copy, *, user_keys: bool = True) -> bool:
        """Whether a replica with these vectors can replace lost keys, or system entries, which are never deleted."""
        if user_keys and "partitions" in self._checkpoint:
            # Otherwise a log may yet bring a write whose tombstone was lost here and collected there.
            applied = self._store.applied_dict() if self._store is not None else self._tail.applied
            if not covers(merge(applied, self._collected()), copy.horizon.highest):
                return False
        return covers(copy.applied, self.required)

    def add_copy(self, keys: Range, copy: Copy) -> None:
        """Note that all states of an accepted copy of a range in `missing` have been added."""
        # A stalled repair fetches the same unverified copies again and again.
        kept = [each for each in self._copies[keys] if (each.source, each.leaves) != (copy.source, copy.leaves)]
        self._copies[keys] = [*kept, copy]

    @property
    def ready(self) -> bool:
        """Whether all lost keys have a copy, or else the log reaches back to the store's creation."""
        return not self.missing() or not (self._start or self._start_vector)

    @property
    def holds_keys(self) -> bool:
        """Whether the store has or should have any user keys. True until `plan` has found out."""
        return bool(self._wanted or self._used)

    @property
    def positions(self) -> dict[int, int]:
        """A vector that covers the copies."""
        return merge(*(copy.applied for copies in self._copies.values() for copy in copies))

    def scan(self) -> None:
        """Do the part of `install` that reads the present tables, while an open store goes on flushing."""
        with self._live.unmerged() if self._live else nullcontext():
            self._read_manifest()
            self._survivors = self._scan_survivors()

    def _scan_survivors(self) -> _Survivors:
        (scratch, patch), tables = self._new_patch(self._cleanup), self._manifest.tables
        info = patch.mask(self._merged(self._readable(tables)), path := place(scratch.path, "mask"))
        return _Survivors(tables, [(path, info)] if info else [], patch, scratch)

    def _masks(self) -> list[_File]:
        """Tables that hide the lost keys and restore the indexes, newest first. Adds the other keys' totals."""
        old, tables = self._survivors, self._manifest.tables
        if not old or tables[-len(old.scanned) :] != old.scanned or old.scratch.placement.encode() != self.placement:
            old = self._scan_survivors()
        self._survivors, path, info = None, place(old.scratch.path, "newer"), None
        if newer := tables[: -len(old.scanned)]:
            below = self._merged(old.mask + self._readable(old.scanned))
            info = old.patch.mask_newer(self._merged(self._readable(newer)), below, path)
        self._patch.add_totals(old.patch)
        return [*([(path, info)] if info else []), *_flushed(old.scratch, old.patch), *old.mask]

    def _write_top(self, tables: list[_File], number: int, name: str) -> list[_File]:
        info = self._merged(tables).write(path := place(self._scratch.path, name), number)
        return [(path, info)] if info else []

    def install(self) -> None:
        """Patch the tables. Raises `CorruptionError`, with nothing changed, if the copies do not suffice."""
        with self._live.unchanged() if self._live else nullcontext(0) as unused:
            self.plan()
            if not self.ready or self._checkpoint.get("placement", [b""])[0] != self.placement:
                raise self._insufficient()
            from_log = bool(self.missing())
            if from_log:
                self._replay_whole_log()
            else:
                self._replay_on_copies()
                self._note_absent(self._tail.keys)
            masks, number = self._masks(), max(unused, self._manifest.next_number)
            if from_log and _digest(self._patch.summary()) != _digest(self._checkpoint):
                raise self._insufficient()
            rebuilt = _flushed(self._scratch, self._patch)
            top = self._write_top(rebuilt + masks, number, "top")
            with self._live.locked() if self._live else nullcontext():
                self._read_tail()
                if not from_log:
                    self._fit_to_tail()
                if (fitted := _flushed(self._scratch, self._patch)) != rebuilt:
                    top = self._write_top(fitted + masks, number, "fitted")
                self._switch(top + self._readable(self._manifest.tables), number)

    def _switch(self, tables: list[_File], number: int) -> None:
        """Check that the log replays on the rebuilt keys, and change the manifest. New files count from `number`."""
        summary, infos = self._patch.summary(), []
        # The copies may lack what an unfinished resync has brought.
        checkpoint = {name: each for name, each in self._checkpoint.items() if name not in ("reserved_keys", "resyncs")}
        checkpoint |= {name: summary[name] for name in ("digest", "live_keys", "reserved_keys") if name in summary}
        checkpoint["clock"] = max(checkpoint["clock"], summary["clock"])
        # The copies lack the winning deletes behind their horizons.
        if stable := merge(*(copy.horizon.highest for copies in self._copies.values() for copy in copies)):
            checkpoint["basis_floor"] = max(checkpoint.get("basis_floor", 0), *stable.values())
        if "placement" in checkpoint:
            checkpoint["placement"] = [self.placement, checkpoint["placement"][1] or summary["placement"][1]]
        self._patch.rehearse(self._patch.frames(checkpoint["position"], self._tail.end), checkpoint)
        for path, info in tables:
            if path == self._table_path(info.number):
                infos.append(info)
                continue
            self._files.rename_file(path, self._table_path(number))
            infos.append(info._replace(number=number))
            number += 1
        self._files.sync_folder(place(self._path, "tables"))
        # The copies may bring the store's first lifetime record or yielding write.
        version = self._patch.format_version
        version = max(version if version > manifests.VERSION else 0, self._manifest.version)
        manifest = manifests.Manifest(tuple(infos), number, msgpack.packb(checkpoint), version)
        if self._live:
            self._live.install(manifest, checkpoint["clock"], self.positions)
        else:
            manifests.save(self._files, place(self._path, "tables", "manifest"), manifest)

    def _insufficient(self) -> CorruptionError:
        return CorruptionError(f"the available copies of {self.describe()} are incomplete", path=self.findings[0].path)

    def _until_cancelled(self, steps: Iterable[T]) -> Iterator[T]:
        for step in steps:
            if self._cancelled:
                raise ClosedError("the repair was cancelled")
            yield step

    # ---- tables ----

    def _table_path(self, number: int, folder: str = "tables") -> str:
        return place(self._path, folder, table_name(number))

    def _read_manifest(self) -> None:
        path = place(self._path, "tables", "manifest")
        found = self._live.manifest if self._live else manifests.load(self._files, path)
        self._manifest = found or manifests.Manifest()
        self._checkpoint = self._manifest.checkpoint_fields()

    def _rescue_deleted(self) -> None:
        if self._live is None:
            return
        with self._live.unmerged():
            paths = {self._table_path(info.number): info for info in self._live.manifest.tables}
            deleted = [path for path in paths if not self._files.exists(path)]
        for path in deleted:
            with suppress(StorageError):  # it is damaged too, and is repaired like any other
                self._live.rewrite(paths[path])
                self.findings.append(Finding(path, "the file was deleted"))

    def _salvage(self, info: manifests.TableInfo, flush: int, holes: list[Range]) -> manifests.TableInfo | None:
        def lose(_place: str, first: bytes, stop: bytes | None) -> None:
            holes.append((max(first, info.start), stop or b"\xff"))

        self._files.mkdir(place(self._path, _SCRATCH))
        blocks = self._until_cancelled(readable_blocks(self._files, self._table_path(info.number), info, lose))
        entries = (entry for block in blocks for entry in block if entry[0] >= info.start)
        return write_table(self._files, self._table_path(info.number, _SCRATCH), info.number, (flush, flush), entries)

    def _readable(self, infos: Iterable[manifests.TableInfo]) -> list[_File]:
        found = []
        for info in infos:
            if info.number not in self._salvaged:
                found.append((self._table_path(info.number), info))
            elif rest := info.replaced_by(self._salvaged[info.number]):
                found.append((self._table_path(info.number, _SCRATCH), rest))
        return found

    def _merged(self, tables: list[_File]) -> MergedTables:
        return MergedTables(self._files, tables)

    def _begin_patch(self) -> None:
        self._scratch_cleanup.close()
        self._copies, self._state_vectors = {each: [] for each in self._copies}, []
        self._scratch, self._patch = self._new_patch(self._scratch_cleanup)

    def _new_patch(self, cleanup: ExitStack) -> tuple[Store, TablePatch]:
        # `Files` cannot remove directories, so those of earlier repairs may be left.
        number = 0
        while self._files.exists(path := place(self._path, _SCRATCH, f"store-{number}")):
            number += 1
        scratch = Store(
            path, "os", files=self._files, background=False,
            max_clock_drift_ms=self._drift_ms, now_ms=self._now_ms, store_id=1, block_cache_bytes=16 << 20,
            mapped_reads=False, log_keep_bytes=0, segment_bytes=1 << 20, table_bytes=0,
            pack_bytes=0 if self._manifest.version == manifests.VERSION_UNPACKED else None,
        )  # fmt: skip
        cleanup.callback(_remove_tree, self._files, path)
        cleanup.callback(scratch.close)
        cleanup.callback(scratch.stop_writing, ClosedError("nothing of it has to be flushed"))
        patch = TablePatch(scratch, self._path, self._checkpoint, self._holes, KeyRanges(self._copies), self._store)
        self._patches.append(patch)
        if self._cancelled:
            patch.cancel()
        return scratch, patch

    # ---- the log ----

    def _readable_log(self) -> tuple[int, dict[int, int]]:
        """The earliest position from which the log is intact up to the checkpoint, and the applied vector there."""
        found = self._checkpoint["position"], self._checkpoint["applied"]
        for position, applied in self._until_cancelled(reversed(self._checkpoint["index"])):
            if position >= found[0]:
                continue
            try:
                for _ in self._patch.frames(position, found[0], leaf_bitmap(0)):
                    pass
            except StorageError, LogCutError:
                break
            found = position, applied
        return found

    def _read_tail(self) -> None:
        position, keys = self._checkpoint["position"], set[bytes]()
        absences = Absences(position, self._checkpoint.get("partitions", [b""])[0])
        frames = self._patch.frames(position, self._live.log_end() if self._live else _ENDLESS)
        try:
            for frame in frames:
                keys.update(changed_keys(frame))
                if isinstance(frame, bytes):
                    absences.feed(position, frame)
        except StorageError as error:
            # The log of a closed store ends at its first invalid frame, which recovery judges.
            if self._live or not is_damage(error):
                raise
        applied = merge(self._checkpoint["applied"], frames.applied)
        self._tail = _Tail(frames.position, keys, int.from_bytes(absences.unfilled, "little"), applied)
        # Partitions that the node has yet to hand off are not held, but have data.
        digest = _digest(self._checkpoint)
        self._used = sum(1 << leaf for leaf in range(LEAVES) if digest[16 * leaf : 16 * leaf + 16] != bytes(16))
        changed = sum(1 << leaf for leaf in {self._patch.leaf_of(key) for key in keys})
        self._wanted = self._held() | changed | (self._used & ~self._tail.unfilled)

    def _replay_whole_log(self) -> None:
        self._begin_patch()
        self._state_vectors.append(self._checkpoint["applied"])
        frames = self._patch.frames(0, self._checkpoint["position"])
        self._patch.replay(self._until_cancelled(frames), {}, changes_only=False)

    def _replay_on_copies(self) -> None:
        span = self._start, self._checkpoint["position"], leaf_bitmap(self._wanted)
        for frame in self._until_cancelled(self._patch.frames(*span)):
            self._note_absent(changed_keys(frame))
        self._patch.replay(self._until_cancelled(self._patch.frames(*span)), self._start_vector, changes_only=True)

    def _fit_to_tail(self) -> None:
        if self.missing():
            raise self._insufficient()
        self._note_absent(self._tail.keys)
        # A purge in the log removes only the keys that it has found here.
        if purged := self._tail.unfilled & ~self._held():
            self._patch.retain(lambda key: key in self._tail.keys or not purged >> self._patch.leaf_of(key) & 1)

    def _note_absent(self, keys: Iterable[bytes]) -> None:
        """Keep the log from resurrecting keys whose tombstones their source has collected."""
        ranges = list(self._copies)
        for key in keys:
            leaf, copies = self._patch.leaf_of(key), self._copies[ranges[bisect(ranges, (_USER + key, b"\xff")) - 1]]
            self._patch.note_absent(key, merge(*(copy.horizon.of(key) for copy in copies if copy.leaves >> leaf & 1)))


def _covered(copies: list[Copy]) -> int:
    """The leaves of which the copies together have every key."""
    sent, covered = dict[str, int](), 0
    for copy in copies:
        sent[copy.source] = sent.get(copy.source, 0) | copy.leaves
    for copy in copies:
        leaves = copy.leaves
        for name, shared in copy.shared:
            leaves &= ~shared | sent.get(name, 0)
        covered |= leaves
    return covered


def _flushed(scratch: Store, patch: TablePatch) -> list[_File]:
    return [(place(scratch.path, "tables", table_name(info.number)), info) for info in patch.flush().tables]


def remove_scratch(files: Files, path: str) -> None:
    """Remove the temporary files of a repair from the locked store directory `path`."""
    _remove_tree(files, place(path, _SCRATCH))


def _remove_tree(files: Files, scratch: str) -> None:
    if isinstance(files, PosixFiles):
        with suppress(FileNotFoundError, NotADirectoryError):
            shutil.rmtree(scratch)
        return
    pending = [scratch] if files.exists(scratch) else []
    while pending:
        each = pending.pop()
        try:
            pending += [place(each, name) for name in files.listdir(each)]
        except StorageError:
            files.remove(each)


def _digest(checkpoint: dict[str, Any]) -> bytes:
    return zstandard.ZstdDecompressor().decompress(checkpoint["digest"])
