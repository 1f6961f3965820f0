"""Clients of Everwrite servers: `Client` blocks, `AsyncClient` runs under trio and asyncio."""

import importlib
from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    from everwrite.client.addresses import Address
    from everwrite.client.asynchronous import AsyncClient, AsyncSession
    from everwrite.client.blocking import Client, Session

__all__ = ["Address", "AsyncClient", "AsyncSession", "Client", "Session"]

# Loaded on first use: a blocking client needs no event loop, and a node needs no client, only the reply types.
_MODULES = {
    "Address": "addresses",
    "AsyncClient": "asynchronous",
    "AsyncSession": "asynchronous",
    "Client": "blocking",
    "Session": "blocking",
}


def __getattr__(name: str) -> Any:
    if name in _MODULES:
        return getattr(importlib.import_module(f"{__name__}.{_MODULES[name]}"), name)
    raise AttributeError(f"module {__name__!r} has no attribute {name!r}")


def __dir__() -> list[str]:
    return sorted({*globals(), *__all__})
