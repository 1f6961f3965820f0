"""The linters and type checkers, as tests. Their settings are in pyproject.toml."""

from __future__ import annotations

import os
import subprocess
import sys
from collections.abc import Sequence
from pathlib import Path

import pytest

from tests.project.sources import module_of, sources
from tests.support import ROOT

# What stubs cannot describe: the table of C functions that a Cython module exports, what Cython adds to a class,
# and constants that a module imports for itself, which at run time look like its own.
STUBTEST_ALLOW = r"""
.*\.__pyx_capi__
.*\.__test__
.*\.__reduce_cython__
.*\.__setstate_cython__
.*\.__pyx_vtable__
everwrite(\.\w+)*\.[A-Z][A-Z0-9_]*
"""


def run(*command: str, files: Sequence[Path] = ()) -> None:
    """Run a tool over the repository, or these files, in several processes; its output is the failure's message."""
    environment = {**os.environ, "NO_COLOR": "1", "COLUMNS": "160"}
    number = min(len(files), os.cpu_count() or 1) or 1
    processes = [
        subprocess.Popen(
            [sys.executable, "-m", *command, *files[first::number]],
            cwd=ROOT,
            env=environment,
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            text=True,
        )
        for first in range(number)
    ]
    outputs = [process.communicate()[0] for process in processes]
    assert not any(process.returncode for process in processes), f"{' '.join(command)}\n{''.join(outputs)}"


def test_ruff_check() -> None:
    run("ruff", "check", ".")


def test_ruff_skips_generated_files_without_git() -> None:
    # An sdist, and the copies that `.ci/soak` builds, are no Git checkouts.
    run("ruff", "check", "--no-respect-gitignore", "server/pyclient")


def test_ruff_format() -> None:
    run("ruff", "format", "--check", "--diff", ".")


@pytest.mark.slow
def test_cython_lint() -> None:
    from cython_lint.cython_lint import PYCODESTYLE_CODES

    files = [*sources(".pyx", ".pxd"), *sorted(ROOT.glob("tests/support/native/*.pyx"))]
    # cython-lint would start pycodestyle once for each file, which takes longer than the checks.
    run("cython_lint.cython_lint", "--no-pycodestyle", files=files)
    run("pycodestyle", f"--ignore={','.join(PYCODESTYLE_CODES)}", "--max-line-length=120", "--filename=*", files=files)


@pytest.mark.slow
def test_mypy_strict() -> None:
    run("mypy")


@pytest.mark.slow
def test_stubs_match_the_modules(tmp_path: Path) -> None:
    allowed = tmp_path / "allowed"
    allowed.write_text(STUBTEST_ALLOW.strip() + "\n", encoding="utf-8")
    # Only what has a stub: a module in Python is its own, and classes made by msgspec differ from what mypy infers.
    run(
        "mypy.stubtest",
        *map(module_of, sources(".pyi")),
        "--allowlist",
        str(allowed),
        "--ignore-unused-allowlist",
        "--mypy-config-file",
        "pyproject.toml",
    )
