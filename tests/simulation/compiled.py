"""The simulator for long soaks, compiled by mypyc: `python -m tests.simulation.compiled --mode regions --count 10000`.

Takes the arguments of `python -m tests.simulation`. It builds a copy of the same sources under `build/simulation`, anew
when they have changed. A seed is the same run in both, so what fails here is replayed, and debugged, there.
"""

from __future__ import annotations

import fcntl
import hashlib
import os
import shutil
import subprocess
import sys
from pathlib import Path

import everwrite
import everwrite.server

ROOT = Path(__file__).resolve().parents[2]
COPIES = ROOT / "build" / "simulation"
# What events go through, by package. None may define a `msgspec.Struct`: mypyc drops the options and `==` of these.
COMPILED = {
    "everwrite": ["batch"],
    "everwrite/server": [
        "backlog", "codec", "collection", "comparisons", "coordinator", "deadlines", "dialler", "expulsions", "failure",
        "filling", "forwards", "gateways", "hand_off", "membership", "own_log", "peer", "positions", "receiver",
        "reconciliations", "region", "region_asks", "region_paths", "relays", "repairs", "replication", "reports",
        "ring_driver", "sender", "session", "settings", "survey", "timers", "topology", "watching",
    ],
    "tests/reference": ["history", "oracle", "state_format", "workload"],
    "tests/simulation": ["network", "node", "world"],
}  # fmt: skip
SETUP = """
import sys
from mypyc.build import mypycify
from setuptools import setup
options = ["--config-file=", "--follow-imports=silent", "--ignore-missing-imports"]
modules = mypycify([*options, *sys.argv[1:]], opt_level="2", debug_level="0", group_name="simulated")
modules[0].extra_compile_args.append("-fno-semantic-interposition")
setup(name="simulated", packages=[], ext_modules=modules, script_args=["-q", "build_ext", "--inplace"])
"""


def sources() -> dict[str, Path]:
    """The simulator and the package as it is installed, by their paths in the copy."""
    folders = {"everwrite": Path(everwrite.__file__).parent, "everwrite/server": Path(everwrite.server.__file__).parent}
    folders |= {name: ROOT / name for name in ("tests", "tests/reference", "tests/simulation")}
    files = {f"{name}/{file.name}": file for name, folder in folders.items() for file in folder.iterdir()}
    return {
        name: file
        for name, file in files.items()
        if file.suffix in {".py", ".pyi", ".so"} and not file.name.startswith("test_")
    }


def build() -> Path:
    """The compiled copy of these sources, made if need be. Exits with the compiler's words when that fails."""
    wanted = sources()
    digest = hashlib.sha256(sys.implementation.cache_tag.encode())
    for name, source in sorted(wanted.items()):
        digest.update(name.encode() + source.read_bytes())
    copy = COPIES / digest.hexdigest()[:16]
    if (copy / "built").exists():
        return copy
    print("compiling the simulator: that takes some minutes", file=sys.stderr)
    shutil.rmtree(copy, ignore_errors=True)
    for name, source in wanted.items():
        (copy / name).parent.mkdir(parents=True, exist_ok=True)
        shutil.copyfile(source, copy / name)
    modules = [f"{package}/{name}.py" for package, names in COMPILED.items() for name in names]
    built = subprocess.run([sys.executable, "-c", SETUP, *modules], cwd=copy, capture_output=True, text=True)
    if built.returncode:
        sys.exit(built.stdout + built.stderr)
    (copy / "built").touch()
    return copy


def main() -> int:
    COPIES.mkdir(parents=True, exist_ok=True)
    # A soak has a process for each core.
    with (COPIES / "lock").open("w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        copy = build()
    # Each run's stores would else get their memory from the kernel anew, page by page.
    kept = dict.fromkeys(("MALLOC_TRIM_THRESHOLD_", "MALLOC_MMAP_THRESHOLD_"), str(32 << 20))
    kept["GLIBC_TUNABLES"] = "glibc.malloc.hugetlb=1"
    command = [sys.executable, "-m", "tests.simulation", *sys.argv[1:]]
    return subprocess.run(command, cwd=copy, env={**os.environ, **kept}).returncode


if __name__ == "__main__":
    sys.exit(main())
