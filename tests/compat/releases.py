"""The released versions, installed from the git history."""

from __future__ import annotations

import subprocess
import sys
import tempfile
from pathlib import Path

import everwrite
from tests.cluster.processes import environment

RELEASES = {
    "0.1": "f15238b",
    "0.2": "81c85918",
    "0.3": "f52622d2",
    "0.4": "c44bc6ad",
    "0.5": "245a096f",
    "0.6": "17c75b1c",
}
# Only the previous release can run beside the current code.
*OLDER_RELEASES, PREVIOUS_RELEASE = RELEASES
FIRST_RELEASE = OLDER_RELEASES[0]
ROOT = Path(__file__).resolve().parents[2]


def build_release(release: str) -> Path:
    """Install a release or a commit from git history into a cached virtual environment. Returns its interpreter."""
    venv = ROOT / "build" / f"release-{release}-{sys.implementation.cache_tag}"
    python, complete = venv / "bin" / "python", venv / "complete"
    if complete.exists() and python.exists():
        return python
    with tempfile.TemporaryDirectory() as scratch:
        source = Path(scratch) / "release.tar"
        revision = RELEASES.get(release, release)
        archive = ["git", "archive", "--prefix=release/", f"--output={source}", revision]
        if subprocess.run(archive, cwd=ROOT, check=False).returncode:
            sys.exit(f"cannot export release {release}: run `git fetch --unshallow`")
        print(f"building {release} in {venv}", flush=True)
        subprocess.run([sys.executable, "-m", "venv", "--clear", venv], check=True)
        subprocess.run([python, "-I", "-m", "pip", "install", "--quiet", f"{source}[kafka]"], check=True)
    complete.touch()
    return python


def package_path(python: str) -> str:
    """The package directory that a node imports under this interpreter."""
    code = f"print(__import__({everwrite.__name__!r}).__path__[0])"
    return subprocess.check_output([python, "-P", "-c", code], env=environment(), text=True).strip()
