"""A client's TLS settings."""

from collections.abc import MutableMapping
from ssl import SSLContext
from typing import Any, Final, Self

from everwrite.errors import ConfigError
from everwrite.util.tls import File, tls_context

__all__ = ["FILE_OPTIONS", "Tls"]

# The names that redis-py has for them, in the order of `tls_context`.
FILE_OPTIONS: Final = ("ssl_ca_certs", "ssl_certfile", "ssl_keyfile")


class Tls:
    """A TLS `context`, given or loaded from `files`. Only the latter can be pickled. Raises ConfigError."""

    def __init__(self, files: tuple[File | None, ...], context: SSLContext | None = None) -> None:
        self._files = files if context is None else None
        try:
            self.context = context or tls_context(*files)
        except OSError as error:
            raise ConfigError(str(error)) from None

    def __reduce__(self) -> tuple[Any, ...]:
        if self._files is None:
            raise TypeError("a client with an SSLContext cannot be pickled: give it ssl_ca_certs and ssl_certfile")
        return Tls, (self._files,)

    @classmethod
    def make(
        cls,
        ssl: bool | SSLContext | None,
        files: tuple[File | None, ...],
        url_options: MutableMapping[str, str],
        *,
        required: bool,
    ) -> Self | None:
        """Combine a client's arguments with the URL's options, which it consumes. None: the client uses no TLS.

        `required`: the URL's scheme asks for TLS.
        """
        in_url = [url_options.pop(name, None) for name in FILE_OPTIONS]
        files = tuple(given or other or None for given, other in zip(files, in_url, strict=True))
        if isinstance(ssl, SSLContext):
            if any(files):
                raise ConfigError(f"ssl is an SSLContext: load {', '.join(FILE_OPTIONS)} into that instead")
            return cls(files, ssl)
        if ssl is not None and not isinstance(ssl, bool):
            raise ConfigError(f"ssl={ssl!r}: expected True, False or an ssl.SSLContext")
        implied = required or any(files)
        if ssl is False and implied:
            raise ConfigError("ssl=False contradicts the rediss:// URL or the ssl_* options")
        return cls(files) if ssl or implied else None
