"""Password hashing, and the password file of the user `default`."""

import functools
import hashlib
import logging
import re
from pathlib import Path
from typing import Final

from everwrite.errors import ConfigError

__all__ = ["SALT_BYTES", "derive", "digest_of", "read_password_file"]

logger = logging.getLogger("everwrite.audit")

SALT_BYTES: Final = 16
FILE_BYTES_MAX: Final = 16 << 10
_COMMENT: Final = re.compile(rb"#+(\s|$)")


def digest_of(password: bytes) -> bytes:
    """The SHA-256 of a password, which is how Redis's `#` rule gives one."""
    return hashlib.sha256(password).digest()


def derive(salt: bytes, digest: bytes) -> bytes:
    """The stored form of a password, from its `digest_of`. Takes 16 MiB and some 50 ms: call it in a thread."""
    return hashlib.scrypt(digest, salt=salt, n=1 << 14, r=8, p=1, dklen=32)


def read_password_file(path: Path) -> list[bytes]:
    """The passwords in a file, one per line. Raises `ConfigError` if there is none.

    Empty lines and comments (`# text`, but not `#text`) are skipped. Spaces around a password are trimmed with a
    warning.
    """
    try:
        with path.open("rb") as file:
            content = file.read(FILE_BYTES_MAX + 1)
    except OSError as error:
        raise ConfigError(f"cannot read the password file {path}: {error.strerror}") from error
    if len(content) > FILE_BYTES_MAX:
        raise ConfigError(f"the password file {path} is larger than {FILE_BYTES_MAX} bytes")
    if content.startswith((b"\xff\xfe", b"\xfe\xff")):
        raise ConfigError(f"the password file {path} is in UTF-16: save it as UTF-8")
    passwords = []
    for number, line in enumerate(content.removeprefix(b"\xef\xbb\xbf").splitlines(), 1):
        if (password := line.strip()) and not _COMMENT.match(password):
            passwords.append(password)
            if password != line:
                _warn_of_spaces(path, number)
    if not passwords:
        raise ConfigError(f"the password file {path} is empty, or has only comments: write a password on a line")
    return passwords


@functools.lru_cache(maxsize=64)  # some tools read the file for each poll
def _warn_of_spaces(path: Path, line: int) -> None:
    logger.warning("%s, line %d: the spaces around the password are not part of it", path, line)
