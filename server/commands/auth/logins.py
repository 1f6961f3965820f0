"""Password checks for both client protocols. Failures are throttled per address and never block the event loop."""

from __future__ import annotations

import hmac
import secrets
from dataclasses import dataclass, field
from typing import Final

import trio

from everwrite.server.commands.auth.audit import Audit
from everwrite.server.commands.auth.directory import NO_PASSWORD, Directory
from everwrite.server.commands.auth.passwords import SALT_BYTES, derive, digest_of
from everwrite.server.commands.auth.rules import DEFAULT, User

__all__ = ["Logins", "TooManyLogins"]

# The n-th failure in a row from an address is answered after DELAY_SECONDS * 2**(n - 1), up to DELAY_SECONDS_MAX.
DELAY_SECONDS: Final = 0.02
DELAY_SECONDS_MAX: Final = 1.0
FORGET_SECONDS: Final = 60.0
WAITING_MAX: Final = 256  # logins from one address
ADDRESSES_MAX: Final = 4096
VERIFIED_MAX: Final = 4096


class TooManyLogins(Exception):
    """Too many logins wait to be checked."""


@dataclass(slots=True)
class _Source:
    turn: trio.StrictFIFOLock = field(default_factory=trio.StrictFIFOLock)
    waiting: int = 0
    failures: int = 0
    failed_at: float = 0.0


def _salt_of(user: User | None) -> bytes:
    """Unknown users get one too, so that timing does not tell which exist."""
    return user.salt if user is not None and user.salt else bytes(SALT_BYTES)


class Logins:
    """Checks passwords. A *credential* names the password that a login used, so that its removal can end the login."""

    def __init__(self, directory: Directory, audit: Audit) -> None:
        self.hashing = trio.CapacityLimiter(1)  # bounds the memory and CPU that anonymous clients can use
        self._directory, self._audit = directory, audit
        self._sources: dict[str, _Source] = {}
        # The stored form of passwords that were verified, by a keyed hash: a pool's reconnections cost no scrypt.
        self._verified: dict[bytes, bytes] = {}
        self._key = secrets.token_bytes(32)

    def recall(self, name: bytes, password: bytes) -> bytes | None:
        """The credential, if the password is known to be right without hashing it; else None."""
        directory, digest = self._directory, digest_of(password)
        user = directory.users.get(name)
        if user is None or not user.enabled:
            return None
        if user.nopass:
            return NO_PASSWORD
        if name == DEFAULT and any(hmac.compare_digest(digest, each) for each in directory.local_digests):
            return digest
        stored = self._verified.get(hmac.digest(self._key, user.salt + digest, "sha256"))
        return stored if stored in user.passwords else None

    async def verify(self, name: bytes, password: bytes, client: str, context: str) -> bytes | None:
        """The credential, or None after a delay if the login fails, which is audited.

        `client` is the address "host:port". Raises `TooManyLogins`.
        """
        if (credential := self.recall(name, password)) is not None:
            return credential
        source = self._source(client.rpartition(":")[0])
        source.waiting += 1
        try:
            async with source.turn:
                credential = await self._check(name, password)
            if credential is None:
                self._audit_failure(name, client, context)
                # Outside the turn: behind a proxy all clients share one address.
                await self._penalize(source)
            return credential
        finally:
            source.waiting -= 1

    def verify_blocking(self, name: bytes, password: bytes, client: str) -> bytes | None:
        """As `verify`, in the calling thread: for a login while a script keeps the event loop from running.

        No reply can be delayed then, so after a failure the address gets `TooManyLogins` for DELAY_SECONDS_MAX.
        """
        source = self._source(client.rpartition(":")[0])
        if source.failures and trio.current_time() - source.failed_at < DELAY_SECONDS_MAX:
            raise TooManyLogins("a login from this address has just failed; try again later")
        if (credential := self.recall(name, password)) is not None:
            return credential
        user = self._directory.users.get(name)
        credential = self._compare(name, password, user, derive(_salt_of(user), digest_of(password)))
        if credential is None:
            self._audit_failure(name, client, "toplevel")
            source.failures, source.failed_at = source.failures + 1, trio.current_time()
        return credential

    def _audit_failure(self, name: bytes, client: str, context: str) -> None:
        # An unknown name may be a password in the wrong place.
        known = name in self._directory.users
        self._audit.denied(name if known else b"(unknown)", client, context, "auth", b"AUTH")

    async def _check(self, name: bytes, password: bytes) -> bytes | None:
        self._directory.refresh()
        if (credential := self.recall(name, password)) is not None:
            return credential
        user = self._directory.users.get(name)
        stored = await trio.to_thread.run_sync(derive, _salt_of(user), digest_of(password), limiter=self.hashing)
        return self._compare(name, password, user, stored)

    def _compare(self, name: bytes, password: bytes, user: User | None, stored: bytes) -> bytes | None:
        """The credential, if `stored`, the derived form of the password, is one of the user's."""
        if user is None or not any(hmac.compare_digest(stored, each) for each in user.passwords):
            return None
        if len(self._verified) >= VERIFIED_MAX:
            del self._verified[next(iter(self._verified))]
        self._verified[hmac.digest(self._key, user.salt + digest_of(password), "sha256")] = stored
        # The user may have changed meanwhile.
        return self.recall(name, password)

    def _source(self, host: str) -> _Source:
        if host not in self._sources and len(self._sources) >= ADDRESSES_MAX:
            idle = next((each for each, source in self._sources.items() if not source.waiting), None)
            if idle is None:
                raise TooManyLogins("too many logins wait to be checked; try again later")
            del self._sources[idle]
        source = self._sources.setdefault(host, _Source())
        if source.waiting >= WAITING_MAX:
            raise TooManyLogins("too many logins from this address wait to be checked; try again later")
        return source

    async def _penalize(self, source: _Source) -> None:
        now = trio.current_time()
        source.failures = source.failures + 1 if now - source.failed_at < FORGET_SECONDS else 1
        source.failed_at = now
        await trio.sleep(min(DELAY_SECONDS * 2 ** min(source.failures - 1, 16), DELAY_SECONDS_MAX))
