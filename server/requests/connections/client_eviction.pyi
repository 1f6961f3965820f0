from typing import NamedTuple

class EvictedClient(NamedTuple):
    address: str
    name: str
    buffer_bytes: int
