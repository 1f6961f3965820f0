"""Which release this is: told to peers, in INFO, among the metrics, and on the command line."""

from __future__ import annotations

from functools import cache
from importlib.metadata import PackageNotFoundError, version
from typing import Final

__all__ = ["REDIS_VERSION", "UNKNOWN", "software_version"]

# The version of Redis that clients and scripts are told.
REDIS_VERSION: Final = "7.4.0"
UNKNOWN: Final = "unknown"


# Cached, because the package may be upgraded under a running node.
@cache
def software_version() -> str:
    """The version of the installed package; `UNKNOWN` in a source tree that isn't installed."""
    try:
        return version("everwrite")
    except PackageNotFoundError:
        return UNKNOWN
