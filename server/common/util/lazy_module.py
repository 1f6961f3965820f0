"""Deferred imports of large libraries that only some nodes use."""

import importlib
from typing import Any

__all__ = ["LazyModule"]


class LazyModule:
    """Imports the module `name` at the first use of an attribute.

    Unlike `importlib.util.LazyLoader`, it does not import parent packages early.
    """

    def __init__(self, name: str) -> None:
        self._name = name

    def __getattr__(self, attribute: str) -> Any:
        return getattr(importlib.import_module(self._name), attribute)
