from typing_extensions import disjoint_base

from everwrite.bindings.mapping import StoreMapping, _Reads, _Writes

@disjoint_base
class ReadHandle(_Reads):
    def __init__(self, store: StoreMapping) -> None: ...

class WriteHandle(ReadHandle, _Writes): ...
