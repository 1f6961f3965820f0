from typing import Any

from everwrite.server.requests.search.options import Options

__all__ = ["encode_results"]

def encode_results(results: list[Any], options: Options, protocol: int) -> bytes: ...
