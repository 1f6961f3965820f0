"""What a command does: RESP, the command table and its handlers, ACLs and scripts."""

from types import ModuleType

from everwrite import _moved


def __getattr__(name: str) -> ModuleType:
    return _moved.submodule(__name__, name)
