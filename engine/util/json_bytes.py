"""Byte strings in JSON documents."""

import base64
from typing import Final

# Longer values are shown by their length alone, unless somebody asks for the whole.
SHOWN_VALUE_BYTES_MAX: Final = 4096


def shown_bytes(value: bytes, *, whole: bool = False) -> dict[str, object]:
    """Bytes for JSON: `text` when they are UTF-8, else `base64`; only their length when they are long, unless
    `whole`."""
    if len(value) > SHOWN_VALUE_BYTES_MAX and not whole:
        return {"bytes": len(value)}
    try:
        return {"text": value.decode()}
    except UnicodeDecodeError:
        return {"base64": base64.b64encode(value).decode()}
