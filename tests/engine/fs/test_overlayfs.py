"""The WAL is not written through a mapping on overlayfs, whose upper file system may not keep reserved space."""

from __future__ import annotations

import subprocess
import sys
from pathlib import Path

import pytest

WRITER = """
import sys
import everwrite

with everwrite.open(sys.argv[1], "os") as db:
    db[b"k"] = b"v"
    print(sum(line.endswith(".log\\n") for line in open("/proc/self/maps")))
"""
MOUNT = (
    "mount -t tmpfs none . && cd $PWD && mkdir lower upper work merged && "
    "mount -t overlay none -o lowerdir=lower,upperdir=upper,workdir=work merged"
)


@pytest.mark.slow
def test_the_log_is_mapped_on_tmpfs_and_not_on_overlayfs(tmp_path: Path) -> None:
    def in_namespace(script: str) -> subprocess.CompletedProcess[str]:
        command = ["sh", "-c", 'unshare -Urm sh -c "$@"', "sh", script, sys.executable, WRITER]
        return subprocess.run(command, cwd=tmp_path, capture_output=True, text=True, check=False)

    if (trial := in_namespace(MOUNT)).returncode:
        pytest.skip(f"overlayfs cannot be mounted in a user namespace: {trial.stderr}")
    result = in_namespace(f'{MOUNT} && "$0" -c "$1" plain && "$0" -c "$1" merged/db')
    assert result.stdout.split() == ["1", "0"], result.stderr
