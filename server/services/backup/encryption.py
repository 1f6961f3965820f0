"""Authenticated encryption of a repository's objects; docs/internals/formats/repository.md has the format."""

import base64
import re
import secrets
from pathlib import Path
from typing import Final

from cryptography.exceptions import InvalidTag
from cryptography.hazmat.primitives.ciphers.aead import AESGCM
from cryptography.hazmat.primitives.hashes import SHA256
from cryptography.hazmat.primitives.kdf.hkdf import HKDF

from everwrite.errors import ConfigError

__all__ = ["OVERHEAD_BYTES", "EncryptionKey", "key_id_of"]

_ID_BYTES: Final = 8
_PREFIX_BYTES: Final = _ID_BYTES + 32
OVERHEAD_BYTES: Final = _PREFIX_BYTES + 16
# Every object has a key of its own, so years of archiving cannot repeat a nonce under one key.
_NONCE: Final = bytes(12)
_FILE_BYTES_MAX: Final = 1024


def key_id_of(encrypted: bytes) -> str:
    """The `EncryptionKey.id` that an encrypted payload names."""
    return encrypted[:_ID_BYTES].hex()


class EncryptionKey:
    """A secret of 32 random bytes. `id` tells keys apart, and is not secret."""

    def __init__(self, secret: bytes) -> None:
        self._secret = secret
        self.id = HKDF(SHA256(), _ID_BYTES, None, b"everwrite backup key id").derive(secret).hex()

    @classmethod
    def read(cls, path: Path) -> EncryptionKey:
        """The key in a file or pipe, in hexadecimal or Base64. Raises `ConfigError`."""
        try:
            with path.open("rb") as file:
                secret = _decoded(file.read(_FILE_BYTES_MAX))
        except OSError as error:
            if _decoded(bytes(path)):
                raise ConfigError("--key-file takes the path of a file, not the key itself") from None
            raise ConfigError(f"{path}: cannot read the encryption key: {error.strerror}") from None
        if secret is None:
            raise ConfigError(
                f"{path}: an encryption key is 32 random bytes in hexadecimal or Base64; "
                "`openssl rand -hex 32` makes one"
            )
        return cls(secret)

    def encrypt(self, name: str, payload: bytes) -> bytes:
        """The encrypted payload of the object `name`, which is `OVERHEAD_BYTES` longer."""
        prefix = bytes.fromhex(self.id) + secrets.token_bytes(_PREFIX_BYTES - _ID_BYTES)
        return prefix + self._cipher(prefix).encrypt(_NONCE, payload, name.encode())

    def decrypt(self, name: str, encrypted: bytes) -> bytes | None:
        """The inverse of `encrypt`; None if the key, the name or any byte differs."""
        try:
            return self._cipher(encrypted[:_PREFIX_BYTES]).decrypt(_NONCE, encrypted[_PREFIX_BYTES:], name.encode())
        except InvalidTag:
            return None

    def _cipher(self, prefix: bytes) -> AESGCM:
        return AESGCM(HKDF(SHA256(), 32, prefix, b"everwrite backup object").derive(self._secret))


def _decoded(text: bytes) -> bytes | None:
    text = text.strip()
    if re.fullmatch(rb"[0-9a-fA-F]{64}", text):
        return bytes.fromhex(text.decode())
    return base64.b64decode(text) if re.fullmatch(rb"[0-9a-zA-Z+/]{43}=", text) else None
