"""The client for which a node runs a command, wherever that client is connected.

A caller travels as the text `NODE ADDRESS NAME USER`. NODE, to which the client is connected, is empty until the text
leaves that node, and USER is empty for the default user. requests/reactor/callers.pxd has the form of a batch's.
"""

import re
from collections.abc import Callable
from contextvars import ContextVar
from functools import lru_cache
from typing import Final, NamedTuple

__all__ = ["CALLER", "INSPECTION", "INTERNAL", "Caller", "call_for", "http_caller"]

# The caller that the current task or callback works for; its requests to other nodes take it along.
CALLER: Final = ContextVar("caller", default=b"")
# For a node's own commands. Clients expect host:port.
INTERNAL: Final = "forwarded:0"
# For the dashboard's reads, which are no part of the workload that it shows.
INSPECTION: Final = b" dashboard:0"
USER_BYTES_MAX: Final = 128
_UNPRINTABLE: Final = re.compile(rb"[^ -~]")


class Caller(NamedTuple):
    """A client, in printable ASCII. `node` is empty for a client of this node."""

    node: str
    address: str
    name: str
    user: str

    @classmethod
    def parse(cls, text: bytes) -> Caller:
        """The caller of any text. An empty one is `INTERNAL`, without a user."""
        printable = _UNPRINTABLE.sub(lambda match: b"\\x%02x" % match[0][0], text).decode()
        node, address, name, user = [*printable.split(" ", 3), "", "", ""][:4]
        return cls(node, address, name, user or "default") if address else cls("", INTERNAL, "", "")

    def __str__(self) -> str:
        details = (f"name {self.name}" * bool(self.name), f"user {self.user}", f"at {self.node}" * bool(self.node))
        return f"{self.address} ({', '.join(filter(None, details))})"


@lru_cache(maxsize=4096)  # each request of a connection asks for the same
def http_caller(address: str, user: bytes) -> bytes:
    """The text for a client of this node's HTTP port. Its name is "http"."""
    return b" %b http %b" % (address.encode(), user[:USER_BYTES_MAX])


def call_for(caller: bytes, function: Callable[..., object], *arguments: object) -> None:
    """Call a function with `CALLER` set. A callback needs this, since it runs in the context of another task."""
    with CALLER.set(caller):
        function(*arguments)
