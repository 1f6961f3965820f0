"""Where servers are: addresses, grouped by region, and the URLs that name them."""

import re
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from urllib.parse import parse_qsl, unquote, urlsplit

from everwrite.crdt.database_keys import DATABASES
from everwrite.errors import ConfigError
from everwrite.util.host_port import join_host_port, split_host_port

__all__ = ["DEFAULT_PORT", "Address", "Target", "parse_address", "parse_database", "parse_target"]

DEFAULT_PORT = 7379
SCHEMES = ("everwrite", "redis", "rediss")
_SCHEME_HINTS = {
    "http": f"; the client talks to the Redis port ({DEFAULT_PORT} by default), not to the HTTP port",
}
ONLY_REGION = ""  # of addresses that were given without regions
_BRACKETED_NAME = re.compile(r"^\[([^:\]]+)\](?=:|$)")
_COMMA_BEFORE_URL = re.compile(rf",\s*(?=(?:{'|'.join(SCHEMES)})://)", re.IGNORECASE)


@dataclass(frozen=True, slots=True)
class Address:
    """One node: host name or IP address, and its Redis port."""

    host: str
    port: int = DEFAULT_PORT

    def __str__(self) -> str:
        return join_host_port(self.host, self.port)


@dataclass(frozen=True, slots=True)
class Target:
    """What a client was told of its servers: addresses by region, the home region, and who it is."""

    regions: Mapping[str, tuple[Address, ...]]
    home: str
    username: str | None = None
    password: str | None = field(default=None, repr=False)
    options: Mapping[str, str] | None = None  # of the URL's query, unchecked
    database: int = 0
    tls: bool = False


def parse_address(text: str) -> Address:
    """Read `host`, `host:port` or `[v6]:port`. Raises ConfigError.

    >>> from everwrite.client.addresses import parse_address
    >>> parse_address("db1.example:7401"), str(parse_address("[::1]"))
    (Address(host='db1.example', port=7401), '[::1]:7379')
    """
    # Programs put any host in brackets in case it is IPv6, and use port 0 for a node that is not there.
    try:
        return Address(*split_host_port(_BRACKETED_NAME.sub(r"\1", text.strip()), DEFAULT_PORT, port_min=0))
    except ValueError:
        raise ConfigError(f"address {text!r}: expected host, host:port or [IPv6 address]:port") from None


def parse_database(given: int | str) -> int:
    """Check a database number, or read one. Raises ConfigError."""
    if str(given) not in map(str, range(DATABASES)):
        raise ConfigError(f"database {given!r}: expected a number from 0 to {DATABASES - 1}")
    return int(given)


def parse_target(
    addresses: str | Iterable[str | Address] | None,
    regions: Mapping[str, Sequence[str | Address]] | None,
    home: str | None,
) -> Target:
    """Put together what a client is made with: a URL, addresses, or addresses by region. Raises ConfigError."""
    if regions is not None:
        if addresses is not None:
            raise ConfigError("addresses and regions: give one of the two")
        return _by_region(regions, home)
    if home is not None:
        raise ConfigError(f"home={home!r} names a region: give regions={{{home!r}: [...], ...}} with it")
    if addresses is None:
        addresses = "127.0.0.1"
    if isinstance(addresses, str):
        addresses = _COMMA_BEFORE_URL.split(addresses) if "://" in addresses else addresses.split(",")
    return _by_region({ONLY_REGION: list(addresses)}, ONLY_REGION)


def _by_region(regions: Mapping[str, Sequence[str | Address]], home: str | None) -> Target:
    parsed: dict[str, tuple[Address, ...]] = {}
    urls: list[Target] = []
    for name, given in regions.items():
        if isinstance(given, str):
            raise ConfigError(f"region {name!r}: expected a list of addresses, got the text {given!r}")
        parsed[name] = ()
        for entry in given:
            if isinstance(entry, str) and "://" in entry:
                urls.append(_parse_url(entry.strip()))
                parsed[name] += urls[-1].regions[ONLY_REGION]
            else:
                parsed[name] += (parse_address(entry) if isinstance(entry, str) else entry,)
        if not parsed[name]:
            raise ConfigError(f"region {name!r} has no addresses" if name else "there are no addresses")
    if home is None:
        if len(parsed) != 1:
            raise ConfigError(f"home is required: name the nearest of the regions {', '.join(parsed) or '(none)'}")
        home = next(iter(parsed))
    if home not in parsed:
        raise ConfigError(f"home={home!r} isn't one of the regions {', '.join(parsed)}")
    everyone = [each for given in parsed.values() for each in given]
    for each in everyone:
        if everyone.count(each) > 1:
            raise ConfigError(f"address {each} is given twice")
    if not urls:
        return Target(parsed, home)
    target, *others = (replace(url, regions=parsed, home=home) for url in urls)
    if any(other != target for other in others):
        raise ConfigError(
            "the URLs differ in user, password or options, or in the database or TLS: all nodes need the same"
        )
    return target


def _parse_url(url: str) -> Target:
    """Read `everwrite://[user[:password]@]host[:port][,host...][/[database]][?option=value&...]`."""
    try:
        parts = urlsplit(url)
    except ValueError as error:
        raise ConfigError(f"URL: {error}") from error
    if parts.scheme not in SCHEMES:
        hint = _SCHEME_HINTS.get(parts.scheme, "")
        raise ConfigError(f"URL scheme {parts.scheme!r}: expected everwrite://host:port, redis:// or rediss://{hint}")
    if "@" in parts.path or "@" in parts.fragment or ("@" in parts.query and "=" not in parts.query.partition("@")[0]):
        # The text is not quoted: it is part of the password.
        raise ConfigError("URL: write / ? and # in a user or password as %2F, %3F and %23")
    options = dict(parse_qsl(parts.query, keep_blank_values=True))
    databases = {parse_database(text) for text in (parts.path.strip("/"), options.pop("db", "")) if text}
    if len(databases) > 1:
        raise ConfigError("URL: the path and db= name different databases")
    if parts.fragment:
        raise ConfigError("URL: unexpected text after #")
    user, at, hosts = parts.netloc.rpartition("@")
    username, colon, password = user.partition(":")
    target = _by_region({ONLY_REGION: hosts.split(",")}, ONLY_REGION)
    return Target(
        target.regions,
        target.home,
        unquote(username) if at and username else None,
        unquote(password) if colon else None,
        options,
        max(databases, default=0),
        parts.scheme == "rediss",
    )
