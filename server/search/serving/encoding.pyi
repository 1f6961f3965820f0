from typing import Any

from everwrite.server.search.querying.options import Options

__all__ = ["encode_results"]

def encode_results(results: list[Any], options: Options, protocol: int) -> bytes: ...
