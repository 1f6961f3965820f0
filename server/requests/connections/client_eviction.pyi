from typing import NamedTuple

class EvictedClient(NamedTuple):
    at_ns: int
    address: str
    name: str
    user: bytes
    buffer_bytes: int
