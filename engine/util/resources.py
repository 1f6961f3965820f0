"""Limits that the operating system puts on this process: file descriptors and cgroup memory."""

import errno
import functools
import os
import re
import resource
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path, PurePosixPath
from typing import Final

__all__ = [
    "allow_table_files",
    "default_bytes",
    "is_disk_full",
    "memory_capacity",
    "memory_limit",
    "out_of_descriptors",
    "private_memory",
    "release_free_memory",
    "table_files_wanted",
]

# cgroup v1 reports "no limit" as a number near 2**63.
_UNLIMITED_BYTES: Final = 1 << 60
_DEFAULT_BYTES_MIN: Final = 1 << 20
_DESCRIPTORS_MAX: Final = 65536
_LIMIT_FILES: Final = {"cgroup": ("memory.limit_in_bytes", "memory.stat"), "cgroup2": ("memory.max", "memory.high")}
# The whole of a limit's file, or the line of memory.stat with which cgroup v1 reports the limits of all ancestors.
_LIMIT: Final = r"^(?:hierarchical_memory_limit )?([0-9]+)$"


def is_disk_full(error: BaseException | None) -> bool:
    """Whether an exception reports a full file system or an exhausted quota."""
    return isinstance(error, OSError) and error.errno in (errno.ENOSPC, errno.EDQUOT)


def out_of_descriptors(error: BaseException) -> bool:
    """Return whether `error` is EMFILE or ENFILE, which pass as soon as any file or socket is closed."""
    return isinstance(error, OSError) and error.errno in (errno.EMFILE, errno.ENFILE)


def table_files_wanted() -> int:
    """Return the number of table files beyond which a store makes larger ones: each takes a descriptor."""
    return max(_descriptor_ceiling() // 16, 1)


def allow_table_files(count: int) -> None:
    """Raise the soft limit on open files, if possible, once `count` tables would take a quarter of it."""
    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    if 0 <= soft < min(4 * count, _descriptor_ceiling()):
        with suppress(OSError, ValueError):  # a sandbox may forbid it
            resource.setrlimit(resource.RLIMIT_NOFILE, (min(8 * count, _descriptor_ceiling()), hard))


def _descriptor_ceiling() -> int:
    hard = resource.getrlimit(resource.RLIMIT_NOFILE)[1]
    return _DESCRIPTORS_MAX if hard == resource.RLIM_INFINITY else min(hard, _DESCRIPTORS_MAX)


def default_bytes(usual: int, divisor: int) -> int:
    """Return the default size of a buffer: `usual` bytes, or `memory_capacity` over `divisor` if that is less."""
    return min(usual, max(_DEFAULT_BYTES_MIN, memory_capacity() // divisor))


def private_memory() -> int | None:
    """Return the process's resident bytes without mapped files, which the kernel can evict; None without /proc."""
    # An idle node reads this every second, and a text file object would cost more than the read.
    try:
        descriptor = os.open("/proc/self/statm", os.O_RDONLY)
        try:
            pages = os.read(descriptor, 256).split()
        finally:
            os.close(descriptor)
    except OSError:
        return None
    return (int(pages[1]) - int(pages[2])) * os.sysconf("SC_PAGE_SIZE") if pages else None


def release_free_memory() -> None:
    """Have the allocator return freed memory to the system, if it is glibc's. That may take tens of milliseconds."""
    import ctypes  # too slow for `import everwrite`

    if (trim := getattr(ctypes.CDLL(None), "malloc_trim", None)) is not None:
        trim(ctypes.c_size_t(0))


def memory_capacity() -> int:
    """Return the bytes that the process can use: its cgroup's limit, or the machine's memory if that is less."""
    physical = os.sysconf("SC_PHYS_PAGES") * os.sysconf("SC_PAGE_SIZE")
    return min(memory_limit() or physical, physical)


@functools.cache
def memory_limit(process: Path = Path("/proc/self")) -> int | None:
    """Return the lowest memory limit, in bytes, of the process's cgroup (v1 or v2) and its ancestors.

    cgroup v2 does not report the limits above a container's mount. None: there is no limit, or it cannot be read.
    `process` is the process's directory in /proc.
    """
    limits = (int(text) for path in _limit_files(process) for text in re.findall(_LIMIT, _read(path), re.MULTILINE))
    return min((limit for limit in limits if limit < _UNLIMITED_BYTES), default=None)


def _limit_files(process: Path) -> Iterator[Path]:
    groups: dict[str, PurePosixPath] = {}
    for controllers, group in re.findall(r"^\d+:([^:]*):(/.*)$", _read(process / "cgroup"), re.MULTILINE):
        if not controllers or "memory" in controllers.split(","):
            groups["cgroup" if controllers else "cgroup2"] = PurePosixPath(group)
    mounts = re.findall(r"^(?:\S+ ){3}(\S+) (\S+) .* - (cgroup2?) ", _read(process / "mountinfo"), re.MULTILINE)
    for root, mount_point, kind in mounts:
        # A container mounts only its own subtree of the hierarchy.
        if kind in groups and groups[kind].is_relative_to(_unescape(root)):
            group = groups[kind].relative_to(_unescape(root))
            # A process that was moved out of its cgroup namespace has a path such as /../other.
            for level in () if ".." in group.parts else (group, *group.parents):
                yield from (Path(_unescape(mount_point), level, name) for name in _LIMIT_FILES[kind])


def _unescape(field: str) -> str:
    """Undo the octal escapes of mountinfo, which systemd's slice names often need."""
    return re.sub(r"\\([0-7]{3})", lambda match: chr(int(match[1], 8)), field)


def _read(path: Path) -> str:
    try:
        return path.read_text(encoding="utf-8", errors="surrogateescape")
    except OSError:
        return ""
