"""The keys that session tokens are signed with, which all nodes of a cluster share.

They come from the file `token_keys`, one a line: the first signs, each of them is accepted. The word `unsigned` in the
place of one stands for tokens without a signature. The file is looked at every LOOK_SECONDS, as certificates are, and
what the node couldn't start with is left alone. Without a file tokens are unsigned.
"""

import logging
from collections.abc import Mapping
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Final

import trio

from everwrite.crdt.tokens import TokenKey, decode_token, encode_token
from everwrite.errors import ConfigError
from everwrite.server.common.settings.file_changes import LOOK_SECONDS, Reloader

if TYPE_CHECKING:
    from everwrite.server.common.settings.node_config import NodeConfig

__all__ = ["KEYS_MAX", "SessionTokens", "key_lines", "read_token_keys", "tokens_of"]

UNSIGNED: Final = "unsigned"
KEYS_MAX: Final = 16
FILE_BYTES_MAX: Final = 1 << 16
SECRET_BYTES_MIN: Final = 16
SECRET_BYTES_MAX: Final = 64  # of BLAKE2b

logger = logging.getLogger("everwrite.server")


def key_lines(data: bytes) -> list[tuple[int, str]]:
    """The lines of a file of keys that have one, or the word in its place, with their numbers."""
    lines = enumerate(data.decode("ascii", "replace").splitlines(), 1)
    return [(number, text) for number, line in lines if (text := line.partition("#")[0].strip())]


def read_token_keys(path: Path, cluster: str) -> list[TokenKey | None]:
    """The keys in a file, as a cluster of this name uses them. Raises `ConfigError` that names the line."""
    try:
        with path.open("rb") as stream:
            lines = key_lines(stream.read(FILE_BYTES_MAX))
    except OSError as error:
        raise ConfigError(
            f"{path}: can't be read: {error.strerror or error}; `everwrite certs tokens` makes such a file"
        ) from error
    keys: list[TokenKey | None] = []
    for number, text in lines:
        try:
            key = None if text == UNSIGNED else TokenKey.of(_secret(text), cluster)
        except ValueError:
            # The line may be a secret but for one letter.
            raise ConfigError(
                f"{path}: line {number}: must be a key of {2 * SECRET_BYTES_MIN} to {2 * SECRET_BYTES_MAX} hexadecimal "
                f"digits, as `everwrite certs tokens` makes it, or {UNSIGNED}"
            ) from None
        if key in keys or (key is not None and key.name in {each.name for each in keys if each is not None}):
            raise ConfigError(f"{path}: line {number}: duplicates another key or its id: remove it")
        keys.append(key)
    if not 1 <= len(keys) <= KEYS_MAX:
        raise ConfigError(f"{path}: has {len(keys)} keys: must have 1 to {KEYS_MAX}, one a line")
    return keys


def _secret(text: str) -> bytes:
    secret = bytes.fromhex(text)
    if not SECRET_BYTES_MIN <= len(secret) <= SECRET_BYTES_MAX:
        raise ValueError
    return secret


class SessionTokens:
    """The tokens of one node's clients. Raises `ConfigError` when the node's file of keys is wrong."""

    def __init__(self, config: NodeConfig | None = None, store_id: int | None = None) -> None:
        self._path = None if config is None else config.token_keys
        self._cluster = "" if config is None else config.cluster
        self._store_id = store_id
        self._file = Reloader(
            [self._path], partial(logger.error, "token keys: the old ones stay in use: %s [event=token_keys_refused]")
        )
        self._keys = self._load()
        if store_id is not None:
            _by_store[store_id] = self

    def encode(self, positions: Mapping[int, int]) -> bytes:
        """The token that names these positions."""
        return encode_token(positions, self._keys[0])

    def decode(self, text: bytes) -> dict[int, int]:
        """The positions that a token names, or several. Raises `TokenError`, also for one of other keys."""
        return decode_token(text, self._keys)

    async def run(self) -> None:
        """Look at the file until cancelled."""
        try:
            while self._path is not None:
                await trio.sleep(LOOK_SECONDS)
                self.look()
        finally:
            if self._store_id is not None:
                _by_store.pop(self._store_id, None)

    def look(self) -> None:
        """Use the file if it has changed and is good."""
        if keys := self._file.reload(self._load):
            self._keys = keys
            names = [UNSIGNED if key is None else key.name.hex() for key in keys]
            logger.info(
                "token keys: new ones are in use: %s signs, all of %s are accepted [event=token_keys_rotated]",
                names[0], ", ".join(names),
            )  # fmt: skip

    def _load(self) -> list[TokenKey | None]:
        return [None] if self._path is None else read_token_keys(self._path, self._cluster)


_by_store: Final[dict[int, SessionTokens]] = {}
_unsigned: Final = SessionTokens()


def tokens_of(store: object) -> SessionTokens:
    """Those of the node that a store is of; unsigned ones when it is of none."""
    return _by_store.get(getattr(store, "store_id", -1), _unsigned)
