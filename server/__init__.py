"""The Everwrite server: Redis protocol, HTTP and replication around the engine."""

from types import ModuleType

from everwrite import _moved


def __getattr__(name: str) -> ModuleType:
    return _moved.submodule(__name__, name)
