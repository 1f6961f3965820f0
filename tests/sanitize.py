"""Run tests on extensions built with address and undefined-behaviour sanitizers: `python -m tests.sanitize`.

Builds a copy of the repository under `build/sanitized`, with bounds checks, and passes its arguments to pytest; by
default it runs those of the engine and the server. `--sample` instruments and tests only the WAL and the RESP codec,
reusing the C files of the in-place build. The exit status is pytest's, or 1 after undefined behaviour, whose locations
are listed at the end. An address error aborts the run with its report.
"""

from __future__ import annotations

import hashlib
import os
import shutil
import subprocess
import sys
import sysconfig
import threading
from collections.abc import Sequence
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import psutil

from tests.support import ROOT

COPY = ROOT / "build" / "sanitized"
COPIED = ("engine", "server", "tests", "docs", "wheels", "setup.py", "pyproject.toml", "README.md", "LICENSE")
LIBRARIES = ("libasan.so", "libubsan.so")
TESTS = (
    "tests/engine",
    "tests/server",
    "tests/crash",
    "tests/faults",
    "tests/simulation",
    "tests/compat/test_golden.py",
)
SAMPLE = ROOT / "build" / "sanitized-sample"
SAMPLE_TESTS = {"wal": "tests/engine/wal", "server/commands/resp": "tests/server/commands/resp/test_resp.py"}
# For the sample: it opens a whole store for each byte, where test_recovery.py opens only the log.
TOO_LONG = ("tests/engine/wal/test_watermark.py::test_a_truncation_at_any_byte_is_noticed_and_remembered",)
FLAGS = "-O1 -g1 -fno-omit-frame-pointer -fsanitize=address,undefined -Wno-misleading-indentation"


def copy_sources() -> None:
    """Bring the copy up to date; what hasn't changed keeps its time, so that it isn't compiled again."""
    COPY.mkdir(parents=True, exist_ok=True)
    for name in COPIED:
        for source in [ROOT / name] if (ROOT / name).is_file() else sorted((ROOT / name).rglob("*")):
            target = COPY / source.relative_to(ROOT)
            if not source.is_file() or source.suffix in {".so", ".c", ".pyc"}:
                continue
            if target.exists() and target.read_bytes() == source.read_bytes():
                continue
            target.parent.mkdir(parents=True, exist_ok=True)
            shutil.copyfile(source, target)
    for target in [path for name in COPIED for path in (COPY / name).rglob("*")]:
        if target.suffix not in {".so", ".c"} and target.is_file() and not (ROOT / target.relative_to(COPY)).exists():
            target.unlink()


def environment() -> dict[str, str]:
    """What the build and the tests need in their environment."""
    return {
        **os.environ,
        "EVERWRITE_CHECKED": "1",
        "EVERWRITE_CFLAGS": FLAGS,
        "EVERWRITE_LDFLAGS": "-fsanitize=address,undefined",
    }


def library(name: str) -> str:
    """Where the compiler keeps a library."""
    found = subprocess.run(["cc", f"-print-file-name={name}"], capture_output=True, text=True, check=True)
    return str(Path(found.stdout.strip()).resolve())


def build_instrumented(copy: Path, patterns: Sequence[str], compiler: str = "cc", flags: Sequence[str] = ()) -> None:
    """Copy the in-place build, and recompile the extensions whose C file matches a pattern with sanitizers."""
    units, objects = ROOT / "build" / "units", copy.with_name(f"{copy.name}-objects")
    for pattern in patterns:
        assert any(units.glob(pattern)), f"the in-place build has no {pattern}: run `pip install -e .` first"
    shutil.rmtree(copy, ignore_errors=True)
    shutil.copytree(ROOT / "build" / "links", copy)
    objects.mkdir(exist_ok=True)
    suffix, include = sysconfig.get_config_var("EXT_SUFFIX"), sysconfig.get_path("include")
    # Unoptimized, which compiles several times faster. Python builds its extensions with -fwrapv.
    command = [compiler, *FLAGS.split(), *flags, "-O0", "-fwrapv", "-DNDEBUG", "-shared", "-fPIC", f"-I{include}"]

    def instrument(code: Path) -> None:
        built = objects / hashlib.sha256(repr(command).encode() + code.read_bytes()).hexdigest()
        if not built.exists():
            subprocess.run([*command, code, "-o", built], check=True)
        shutil.copyfile(built, copy / code.relative_to(units).with_suffix(suffix))

    with ThreadPoolExecutor(len(os.sched_getaffinity(0))) as pool:
        list(pool.map(instrument, [code for pattern in patterns for code in units.glob(pattern)]))


def runtime_environment(libraries: Sequence[str | Path], packages: Path, root: Path) -> dict[str, str]:
    """The environment in which Python imports the instrumented `packages`, with the sanitizers' `libraries`."""
    return {
        **environment(),
        "LD_PRELOAD": ":".join(map(str, libraries)),
        # The interpreter never frees all that it holds. A child that dies by a signal is what crash tests are about.
        "ASAN_OPTIONS": "detect_leaks=0:abort_on_error=1:allocator_may_return_null=1",
        "UBSAN_OPTIONS": "print_stacktrace=0",
        # With an allocator of its own, the interpreter would hide what is out of bounds.
        "PYTHONMALLOC": "malloc",
        "PYTHONPATH": os.pathsep.join([str(packages), str(root)]),
    }


def pytest_configure() -> None:
    """Make room for the instrumentation, in the tested process."""
    from everwrite.server.services.conflicts import resolvers

    # Red zones enlarge the frames of the Lua libraries' bounded recursion.
    threading.stack_size(64 << 20)
    # Shadow memory counts towards the resolver worker's RLIMIT_DATA.
    resolvers.MEMORY_BYTES += psutil.Process().memory_info().data


def main() -> int:
    arguments = sys.argv[1:]
    if "--sample" in arguments:
        arguments.remove("--sample")
        build_instrumented(SAMPLE, [f"everwrite/{package}/*.c" for package in SAMPLE_TESTS])
        root, packages, tests = ROOT, SAMPLE, [*SAMPLE_TESTS.values(), *(f"--deselect={each}" for each in TOO_LONG)]
    else:
        os.environ["EVERWRITE_TEST_NATIVE_CFLAGS"] = FLAGS
        copy_sources()
        build = [sys.executable, "setup.py", "-q", "build_ext", "--inplace"]
        subprocess.run(build, cwd=COPY, env=environment(), check=True)
        root, packages, tests = COPY, COPY / "build" / "links", list(TESTS)
    if not any(argument.startswith("tests") for argument in arguments):
        arguments = [*tests, *arguments]
    tested = runtime_environment([library(name) for name in LIBRARIES], packages, root)
    # Without capture: pytest would hold back the report of a process that a sanitizer ends.
    processes = str(len(os.sched_getaffinity(0)))
    command = [sys.executable, "-m", "pytest", "-q", "-s", "-n", processes, "-p", "no:cacheprovider"]
    command += ["-p", "tests.sanitize", *arguments]
    findings = set()
    with subprocess.Popen(command, cwd=root, env=tested, stderr=subprocess.PIPE, text=True, errors="replace") as run:
        assert run.stderr is not None
        for line in run.stderr:
            sys.stderr.write(line)
            if "runtime error:" in line:
                findings.add(line.strip())
    for finding in sorted(findings):
        print(f"undefined behaviour: {finding}")
    return run.returncode or int(bool(findings))


if __name__ == "__main__":
    sys.exit(main())
