__all__ = ["edits_as_writes"]

def edits_as_writes(
    group: bytes,
    kept: dict[bytes, tuple[bytes, dict[int, int]]],
    values: dict[bytes, tuple[dict[str, int], bytearray]],
) -> bytes: ...
