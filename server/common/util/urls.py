"""Validation of URLs that may contain credentials. No error message quotes any part of the URL."""

from urllib.parse import urlsplit

__all__ = ["check_http_url"]

_ENCODING_HINT = "percent-encode special characters in a user name or password"


def check_http_url(url: str) -> None:
    """Raise ValueError, with a message that starts with "must", unless `url` is a usable HTTP or HTTPS URL."""
    try:
        parts = urlsplit(url)
    except ValueError:
        raise ValueError(f"must be a valid URL; {_ENCODING_HINT}") from None
    if parts.scheme not in ("http", "https"):
        raise ValueError("must begin with http:// or https://")
    if not parts.hostname:
        raise ValueError("must name a host")
    try:
        valid = parts.port != 0
    except ValueError:
        valid = False
    if not valid:
        # An unencoded "/", "?" or "#" in a password makes its beginning look like a port.
        raise ValueError(f"must have a port from 1 to 65535; {_ENCODING_HINT}")
