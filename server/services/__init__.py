"""What a node offers beside commands on data: the feed, status, discovery, backups and HTTP."""

from types import ModuleType

from everwrite import _moved


def __getattr__(name: str) -> ModuleType:
    return _moved.submodule(__name__, name)
