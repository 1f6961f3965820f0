"""A library that a process is started with (LD_PRELOAD), and that gives it a bad disk or a wrong clock when told to.

Unlike `Files` that fail, this gets at all that the process does: the store's log, probes, and whatever else syncs.
"""

from __future__ import annotations

import mmap
import struct
import subprocess
from pathlib import Path
from typing import Final

from tests.cluster.processes import program

__all__ = ["VARIABLE", "Switches", "build"]

# Names the file that has the switches.
VARIABLE: Final = "EVERWRITE_TEST_SWITCHES"

SOURCE: Final = r"""
#define _GNU_SOURCE
#include <errno.h>
#include <fcntl.h>
#include <stdint.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/mman.h>
#include <sys/stat.h>
#include <sys/syscall.h>
#include <sys/time.h>
#include <sys/uio.h>
#include <time.h>
#include <unistd.h>

struct switches { volatile int64_t sync_ms_min, sync_ms_max, hangs, clock_ms, bad_device, bad_inode, bad_offset; };
static struct switches *switches;

__attribute__((constructor)) static void begin(void) {
    const char *path = getenv("EVERWRITE_TEST_SWITCHES");
    int file = path ? open(path, O_RDWR | O_CLOEXEC) : -1;
    if (file < 0) return;
    void *found = mmap(NULL, sizeof *switches, PROT_READ | PROT_WRITE, MAP_SHARED, file, 0);
    close(file);
    if (found != MAP_FAILED) switches = found;
}

static int64_t monotonic_ms(void) {
    struct timespec now;
    syscall(SYS_clock_gettime, CLOCK_MONOTONIC, &now);
    return (int64_t)now.tv_sec * 1000 + now.tv_nsec / 1000000;
}

static int is_probe(int file) {
    char link[64], path[4096];
    snprintf(link, sizeof link, "/proc/self/fd/%d", file);
    ssize_t size = readlink(link, path, sizeof path - 1);
    if (size < 0) return 0;
    path[size] = 0;
    return strstr(path, "health-probe") != NULL;
}

/* Wait as a device would have the caller wait. It ends when the device is well again. */
static void stall(int file) {
    if (!switches || (!switches->hangs && !switches->sync_ms_max)) return;
    struct timespec pause = {0, 10000000};
    while (switches->hangs == 1 || (switches->hangs == 2 && !is_probe(file))) nanosleep(&pause, NULL);
    int64_t least = switches->sync_ms_min, most = switches->sync_ms_max, began = monotonic_ms();
    int64_t wanted = least + (most > least ? random() % (most - least) : 0);
    while (switches->sync_ms_max && monotonic_ms() - began < wanted) nanosleep(&pause, NULL);
}

int fsync(int file) { stall(file); return syscall(SYS_fsync, file); }
int fdatasync(int file) { stall(file); return syscall(SYS_fdatasync, file); }
int sync_file_range(int file, off64_t from, off64_t size, unsigned int flags) {
    stall(file);
    return syscall(SYS_sync_file_range, file, from, size, flags);
}

static int is_unreadable(int file, off64_t from, size_t size) {
    struct stat found;
    if (!switches || !switches->bad_inode || (uint64_t)(switches->bad_offset - from) >= size) return 0;
    if (fstat(file, &found) || found.st_dev != switches->bad_device || found.st_ino != switches->bad_inode) return 0;
    errno = EIO;
    return 1;
}

ssize_t pread64(int file, void *data, size_t size, off64_t from) {
    return is_unreadable(file, from, size) ? -1 : syscall(SYS_pread64, file, data, size, from);
}

ssize_t preadv64v2(int file, const struct iovec *parts, int count, off64_t from, int flags) {
    if (count && is_unreadable(file, from, parts[0].iov_len)) return -1;
    return syscall(SYS_preadv2, file, parts, count, from, 0L, flags);
}

int clock_gettime(clockid_t clock, struct timespec *now) {
    int status = syscall(SYS_clock_gettime, clock, now);
    int64_t off = switches ? switches->clock_ms : 0;
    if (status == 0 && off && (clock == CLOCK_REALTIME || clock == CLOCK_REALTIME_COARSE)) {
        int64_t nanoseconds = now->tv_sec * 1000000000LL + now->tv_nsec + off * 1000000;
        now->tv_sec = nanoseconds / 1000000000;
        now->tv_nsec = nanoseconds % 1000000000;
    }
    return status;
}

int gettimeofday(struct timeval *restrict now, void *restrict zone) {
    struct timespec exact;
    clock_gettime(CLOCK_REALTIME, &exact);
    now->tv_sec = exact.tv_sec;
    now->tv_usec = exact.tv_nsec / 1000;
    return 0;
}

time_t time(time_t *told) {
    struct timespec exact;
    clock_gettime(CLOCK_REALTIME, &exact);
    if (told) *told = exact.tv_sec;
    return exact.tv_sec;
}
"""


def build(folder: Path) -> Path:
    """Compile the library; where it is. Raises CalledProcessError with what the compiler says."""
    source, library = folder / "preload.c", folder / "preload.so"
    source.write_text(SOURCE, encoding="utf-8")
    words = [program("cc", "gcc, libc6-dev"), "-O2", "-shared", "-fPIC", "-o", str(library), str(source)]
    subprocess.run(words, check=True, capture_output=True)
    return library


class Switches:
    """What the processes that were started with them are to suffer; at first nothing.

    `sync_ms`: how long each sync takes, from and to; `hangs`: no sync ends, `stuck`: none but those of the node's own
    probe of its disk; `clock_ms`: by how much the wall clock is ahead.
    """

    def __init__(self, path: Path) -> None:
        path.touch()
        self.path = path
        with path.open("r+b") as file:
            file.write(bytes(mmap.PAGESIZE))  # without truncating: a process may have it mapped
            file.flush()
            self._page = mmap.mmap(file.fileno(), mmap.PAGESIZE)

    def set(
        self, *, sync_ms: tuple[int, int] = (0, 0), hangs: bool = False, stuck: bool = False, clock_ms: int = 0
    ) -> None:
        """Have all be as told from now on."""
        self._page[:32] = struct.pack("=4q", *sync_ms, 1 if hangs else 2 if stuck else 0, clock_ms)

    def fail_reads(self, path: Path, offset: int) -> None:
        """Make reads of one byte of a file fail with EIO, instead of the last one. A file that replaces it is good."""
        found = path.stat()
        # The link keeps the inode from being reused.
        if not (link := self.path.with_name(f"unreadable-{found.st_ino}")).exists():
            link.hardlink_to(path)
        self._page[32:56] = struct.pack("=3q", found.st_dev, found.st_ino, offset)

    def close(self) -> None:
        """Give the page back. The file stays as it is."""
        self._page.close()
