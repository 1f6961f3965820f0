"""Password checks for both client protocols. Failures are throttled per address and never block the event loop.

Each password is hashed once, right or wrong. Clients that repeat an outdated one neither queue nor count as guessers.
"""

import hmac
import secrets
from dataclasses import dataclass, field
from typing import Final

import trio

from everwrite.errors import shown_key
from everwrite.server.commands.auth.audit import Audit
from everwrite.server.commands.auth.directory import NO_PASSWORD, Directory
from everwrite.server.commands.auth.passwords import SALT_BYTES, derive, digest_of
from everwrite.server.commands.auth.rules import DEFAULT, User
from everwrite.server.common.util.fair_shares import FairLimiter, OnOveruse, host_of, ignore_overuse
from everwrite.util.backoff import Backoff

__all__ = ["Logins", "TooManyLogins"]

# Delays the replies to wrong guesses in a row from one address.
PENALTY: Final = Backoff(0.02, 1.0)
FORGET_SECONDS: Final = 60.0
# Different passwords from one address that await their check, in all and for one user name.
WAITING_MAX: Final = 256
WAITING_BY_NAME_MAX: Final = 64
REPEATS_MAX: Final = 4096  # logins that await the same check
ADDRESSES_MAX: Final = 4096
CACHED_MAX: Final = 4096  # of right passwords, and of wrong ones


class TooManyLogins(Exception):
    """Too many logins wait to be checked."""


@dataclass(slots=True)
class _Check:
    name: bytes
    done: trio.Event = field(default_factory=trio.Event)
    repeats: int = 0


@dataclass(slots=True)
class _Source:
    """An address. `checks` are those under way, by `_attempt`."""

    turns: FairLimiter = field(default_factory=lambda: FairLimiter(1))
    checks: dict[bytes, _Check] = field(default_factory=dict)
    failures: int = 0
    failed_at: float = 0.0

    @property
    def is_guessing(self) -> bool:
        return self.failures > 0 and trio.current_time() - self.failed_at < FORGET_SECONDS


def _is_among(stored: bytes, user: User) -> bool:
    return any(hmac.compare_digest(stored, each) for each in user.passwords)


def _salt_of(user: User | None) -> bytes:
    """Unknown users get one too, so that timing does not tell which exist."""
    return user.salt if user is not None and user.salt else bytes(SALT_BYTES)


class Logins:
    """Checks passwords. A *credential* names the password that a login used, so that its removal can end the login."""

    def __init__(self, directory: Directory, audit: Audit, on_overuse: OnOveruse = ignore_overuse) -> None:
        self.hashing = trio.CapacityLimiter(1)  # bounds the memory and CPU that anonymous clients can use
        self._directory, self._audit, self._on_overuse = directory, audit, on_overuse
        self._sources: dict[str, _Source] = {}
        self._turns = FairLimiter(1)
        # The stored forms of passwords by `_attempt`, in LRU order. Two caches, so that guesses evict no right one.
        self._right: dict[bytes, bytes] = {}
        self._wrong: dict[bytes, bytes] = {}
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
        stored = self._cached(self._attempt(name, digest))
        return stored if stored is not None and _is_among(stored, user) else None

    async def verify(self, name: bytes, password: bytes, client: str, context: str) -> bytes | None:
        """The credential, or None after a delay if the login fails, which is audited.

        `client` is the address "host:port". Raises `TooManyLogins`.
        """
        if (credential := self.recall(name, password)) is not None:
            return credential
        self._directory.refresh_user(name)
        try:
            guesser = await self._await_hash(name, digest_of(password), host_of(client))
        except TooManyLogins:
            self._note_failure(name, client)
            raise
        if (credential := self.recall(name, password)) is None:
            self._audit_failure(name, client, context)
            if guesser is None:
                await trio.sleep(PENALTY.first)
            else:
                await self._penalize(guesser)  # outside the turn: behind a proxy all clients share one address
        return credential

    def verify_blocking(self, name: bytes, password: bytes, client: str) -> bytes | None:
        """As `verify`, in the calling thread: for a login while a script keeps the event loop from running.

        No reply can be delayed then, so after a wrong guess the address gets `TooManyLogins` for `PENALTY.longest`.
        """
        source, digest = self._source(host_of(client)), digest_of(password)
        if source.failures and trio.current_time() - source.failed_at < PENALTY.longest:
            raise TooManyLogins("a login from this address has just failed; try again later")
        attempt, user = self._attempt(name, digest), self._directory.users.get(name)
        if is_new := self.recall(name, password) is None and self._cached(attempt) is None:
            self._keep(attempt, derive(_salt_of(user), digest), user)
        if (credential := self.recall(name, password)) is None:
            self._audit_failure(name, client, "toplevel")
            if is_new:
                source.failures, source.failed_at = source.failures + 1, trio.current_time()
        return credential

    def _note_failure(self, name: bytes, client: str) -> None:
        shown = f"user {shown_key(name)}" if name in self._directory.users else "an unknown user"
        self._on_overuse("logins failed", f"{host_of(client)} as {shown}")

    def _audit_failure(self, name: bytes, client: str, context: str) -> None:
        # An unknown name may be a password in the wrong place.
        known = name in self._directory.users
        self._audit.denied(name if known else b"(unknown)", client, context, "auth", b"AUTH")
        self._note_failure(name, client)

    def _attempt(self, name: bytes, digest: bytes) -> bytes:
        """A keyed hash of a password and its user. Without the name, timing would show which users do not exist."""
        return hmac.digest(self._key, _salt_of(self._directory.users.get(name)) + digest + name, "sha256")

    def _cached(self, attempt: bytes) -> bytes | None:
        cache = self._right if attempt in self._right else self._wrong
        if (stored := cache.pop(attempt, None)) is not None:
            cache[attempt] = stored
        return stored

    def _keep(self, attempt: bytes, stored: bytes, user: User | None) -> None:
        cache = self._right if user is not None and _is_among(stored, user) else self._wrong
        if len(cache) >= CACHED_MAX:
            del cache[next(iter(cache))]
        cache[attempt] = stored

    async def _await_hash(self, name: bytes, digest: bytes, host: str) -> _Source | None:
        """Wait until a password's hash is cached. Returns its source, unless it repeats another login's."""
        while self._cached(attempt := self._attempt(name, digest)) is None:
            source = self._source(host)
            if (check := source.checks.get(attempt)) is None:
                await self._hash(source, attempt, name, digest)
                if attempt == self._attempt(name, digest):  # else the salt has changed meanwhile
                    return source
            elif check.repeats >= REPEATS_MAX:
                raise TooManyLogins("too many logins with this password wait to be checked; try again later")
            else:
                check.repeats += 1
                await check.done.wait()
        return None

    async def _hash(self, source: _Source, attempt: bytes, name: bytes, digest: bytes) -> None:
        names = [each.name for each in source.checks.values()]
        if len(names) >= WAITING_MAX or names.count(name) >= WAITING_BY_NAME_MAX:
            raise TooManyLogins("too many logins from this address wait to be checked; try again later")
        source.checks[attempt], user = _Check(name), self._directory.users.get(name)
        try:
            # The users of an address take turns, and all guessing addresses together take turns with the others.
            async with source.turns.turn(name), self._turns.turn(source.is_guessing):
                if self._cached(attempt) is None:
                    stored = await trio.to_thread.run_sync(derive, _salt_of(user), digest, limiter=self.hashing)
                    self._keep(attempt, stored, user)
        finally:
            source.checks.pop(attempt).done.set()

    def _source(self, host: str) -> _Source:
        if host not in self._sources and len(self._sources) >= ADDRESSES_MAX:
            idle = next((each for each, source in self._sources.items() if not source.checks), None)
            if idle is None:
                raise TooManyLogins("too many logins wait to be checked; try again later")
            del self._sources[idle]
        if host not in self._sources:
            self._sources[host] = _Source()
        return self._sources[host]

    async def _penalize(self, source: _Source) -> None:
        source.failures, source.failed_at = source.failures + 1 if source.is_guessing else 1, trio.current_time()
        await trio.sleep(PENALTY.delay(source.failures - 1))
