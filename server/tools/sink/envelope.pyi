from typing_extensions import disjoint_base

from everwrite.feed.events import Change

@disjoint_base
class Envelopes:
    def __init__(self, name: str, version: str, database: int) -> None: ...
    def encode(self, change: Change, now_ms: int) -> bytes: ...
