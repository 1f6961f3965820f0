"""A model of the page cache, which shows the reads of table files that wait for the device."""

import errno
import threading
import traceback
from pathlib import Path

from tests.support.native import FaultyFiles

PAGE_BYTES = 4096


class ColdDisk:
    """Open a store with `files` and without `mapped_reads`. All pages are resident until the first `evict`.

    A read that must not wait fails once for pages that are not resident. `stalls` has the stack of each read of the
    main thread that has waited for such pages.
    """

    def __init__(self):
        self.files = FaultyFiles(self._decide, durable=False)
        self.resident, self.requested, self.misses, self.stalls = None, set(), 0, []

    def evict(self):
        self.resident = set()

    def warm_up(self):
        self.resident = None

    def _decide(self, call, size):
        if self.resident is None or not call.startswith("pread"):
            return None
        descriptor, offset = self.files.reading
        path = Path(f"/proc/self/fd/{descriptor}").readlink()
        pages = {(path, page) for page in range(offset // PAGE_BYTES, (offset + size - 1) // PAGE_BYTES + 1)}
        # The device has had no time since the previous call.
        is_in_flight, self.requested = call == "pread" and pages == self.requested, set()
        if path.suffix != ".table" or (pages <= self.resident and not is_in_flight):
            return None
        self.resident |= pages
        if call == "preadv2":
            self.requested = pages
            self.misses += 1
            return errno.EAGAIN
        if threading.current_thread() is threading.main_thread():
            self.stalls.append([f"{frame.filename}:{frame.lineno}" for frame in traceback.extract_stack()[-5:-1]])
        return None
