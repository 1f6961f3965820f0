"""Stored JSON objects with a `version` field."""

from typing import Annotated

import msgspec

from everwrite.errors import newer_format

__all__ = ["decode_versioned"]


class _Versioned(msgspec.Struct):
    version: Annotated[int, msgspec.Meta(ge=1)] = 1


def decode_versioned[T](data: bytes, kind: type[T], version_max: int, where: object) -> T:
    """Decode an object. Raises `FormatError` above `version_max`, whatever its other fields, or `DecodeError`."""
    if (version := msgspec.json.decode(data, type=_Versioned).version) > version_max:
        raise newer_format(where, f"format version {version}")
    return msgspec.json.decode(data, type=kind)
