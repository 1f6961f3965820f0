"""Cython code that only tests use. The first import after a change of it, or of the engine's headers, compiles it."""

import fcntl
import hashlib
import importlib.util
import os
import subprocess
import sys
import sysconfig
import tempfile
from pathlib import Path
from types import ModuleType

from tests.support import ROOT

NAME = f"{__name__}.hooks"
FOLDER = Path(__file__).parent
HEADERS = ROOT / "build" / "units"
CACHE = ROOT / "build" / "test-hooks"
# As in setup.py, since they also apply to the engine's headers.
DIRECTIVES = "cdivision=True,wraparound=False,boundscheck=False,auto_pickle=False"
EXTRA_FLAGS = os.environ.get("EVERWRITE_TEST_NATIVE_CFLAGS", "")  # of tests/sanitize.py


def compile_to(target: Path) -> None:
    # The tools are not under test: run them without a sanitizer's runtime.
    environment = {name: value for name, value in os.environ.items() if name not in ("LD_PRELOAD", "PYTHONMALLOC")}
    with tempfile.TemporaryDirectory(dir=CACHE) as scratch:
        code, library = Path(scratch, "hooks.c"), Path(scratch, "hooks.so")
        cython = [sys.executable, "-m", "cython", "-3", "-X", DIRECTIVES, "--module-name", NAME, "-I", HEADERS]
        subprocess.run([*cython, FOLDER / "hooks.pyx", "-o", code], check=True, env=environment)
        flags = ["-O0", "-w", "-fwrapv", "-fPIC", "-shared", f"-I{sysconfig.get_path('include')}"]
        subprocess.run(["cc", *flags, *EXTRA_FLAGS.split(), code, "-o", library], check=True, env=environment)
        library.replace(target)


def load() -> ModuleType:
    inputs = [*sorted(FOLDER.glob("*.pyx")), *sorted((HEADERS / "engine").rglob("*.pxd"))]
    digest = hashlib.sha256(b"".join(path.read_bytes() for path in inputs) + EXTRA_FLAGS.encode()).hexdigest()
    target = CACHE / f"{digest}{sysconfig.get_config_var('EXT_SUFFIX')}"
    CACHE.mkdir(exist_ok=True)
    with (CACHE / "lock").open("w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)  # pytest's workers start together
        if not target.exists():
            compile_to(target)
    spec = importlib.util.spec_from_file_location(NAME, target)
    module = sys.modules[NAME] = importlib.util.module_from_spec(spec)
    spec.loader.exec_module(module)
    return module


hooks = load()


def __getattr__(name: str) -> object:
    return getattr(hooks, name)
