"""Where a request runs, and what its reply waits for."""

from types import ModuleType

from everwrite import _moved


def __getattr__(name: str) -> ModuleType:
    return _moved.submodule(__name__, name)
