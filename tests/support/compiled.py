"""Patching the globals of Cython modules."""

import importlib
import sys

import pytest

from everwrite._units import package_of


def patch_compiled(monkeypatch: pytest.MonkeyPatch, target: str, value: object) -> None:
    """Replace `MODULE.NAME` for Python callers, and for the compiled code of the module's whole package."""
    module, _, name = target.rpartition(".")
    monkeypatch.setattr(importlib.import_module(module), name, value)
    prefix = f"{package_of(module)}._native"
    for extension in [each for path, each in sys.modules.items() if path.startswith(prefix) and hasattr(each, name)]:
        monkeypatch.setattr(extension, name, value)
