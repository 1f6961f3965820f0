"""Users and Redis's ACL rule language. docs/internals/formats/users.md has the stored form."""

import functools
import re
from collections.abc import Iterable, Iterator, Sequence
from typing import Annotated, Final

import msgspec
from msgspec.structs import replace

from everwrite.crdt.database_keys import DATABASES
from everwrite.server.commands.auth.passwords import derive, digest_of
from everwrite.server.commands.auth.policy import DEFAULT
from everwrite.server.commands.handlers.command_table import BY_NAME, SUBCOMMANDS, TABLE

__all__ = ["CATEGORIES", "DEFAULT", "OPEN_DEFAULT", "READ", "WRITE", "RuleError", "Selector", "User", "apply_rules"]

READ: Final = 1
WRITE: Final = 2
CATEGORIES: Final = sorted({category[1:] for row in TABLE for category in row.categories})
# Bounds on what one user costs to store and to check.
PASSWORDS_MAX: Final = 16
RULES_MAX: Final = 1024
SELECTORS_MAX: Final = 32
RULE_BYTES_MAX: Final = 4096

_EVERY_DATABASE: Final = (1 << DATABASES) - 1
_KEY_PREFIXES: Final = {READ: b"%R~", WRITE: b"%W~", READ | WRITE: b"~"}
_UNKNOWN: Final = "Unknown command or category name in ACL"
_SYNTAX: Final = "Syntax error"
_SALTED_HASH: Final = re.compile(rb"[#!]scrypt:([0-9a-f]{32}):([0-9a-f]{64})")


class RuleError(ValueError):
    """A rule cannot be applied. The message never contains a password."""


class Selector(msgspec.Struct, frozen=True):
    """A set of permissions that must allow a command as a whole.

    `commands` are rules such as "+@read" and "-keys", in order. They are stored as written, so that a category covers
    the commands that later releases add to it. `keys` are patterns with a mask of READ and WRITE.
    `databases` has a bit for each database in which it applies.
    """

    commands: tuple[bytes, ...] = ()
    keys: tuple[tuple[bytes, int], ...] = ()
    channels: tuple[bytes, ...] = ()
    databases: Annotated[int, msgspec.Meta(ge=0, le=_EVERY_DATABASE)] = _EVERY_DATABASE

    @property
    def all_databases(self) -> bool:
        """Whether it applies in every database."""
        return self.databases == _EVERY_DATABASE

    @property
    def unrestricted(self) -> bool:
        """Whether it allows every command on every key and channel."""
        all_keys = self.all_databases and (b"*", READ | WRITE) in self.keys
        return self.commands == (b"+@all",) and all_keys and b"*" in self.channels

    def allowed(self) -> frozenset[bytes]:
        """The names of the rows that it allows, and "command|argument" for those allowed with one first argument."""
        return _allowed(self.commands)

    def covers(self, other: Selector) -> bool:
        """Whether it certainly allows all that `other` does."""
        keys = (b"*", READ | WRITE) in self.keys or set(other.keys) <= set(self.keys)
        channels = b"*" in self.channels or set(other.channels) <= set(self.channels)
        return keys and channels and not other.databases & ~self.databases and other.allowed() <= self.allowed()

    def fields(self) -> dict[str, bytes]:
        """Its rules as ACL GETUSER shows them. Redis has no field `databases`, so only a limit adds it."""
        numbers = b",".join(b"%d" % number for number in range(DATABASES) if self.databases >> number & 1)
        commands = self.commands if self.commands[:1] == (b"+@all",) else (b"-@all", *self.commands)
        return {
            "commands": b" ".join(commands),
            "keys": b" ".join(_KEY_PREFIXES[access] + pattern for pattern, access in self.keys),
            "channels": b" ".join(b"&" + pattern for pattern in self.channels),
            **({} if self.all_databases else {"databases": numbers and b"db=" + numbers}),
        }

    def describe(self) -> bytes:
        """Its rules as ACL LIST shows them."""
        fields = self.fields()
        reset = b"" if b"*" in self.channels else b"resetchannels"
        databases = fields.get("databases") if self.databases else b"resetdbs"
        return b" ".join(filter(None, (fields["keys"], reset, fields["channels"], databases, fields["commands"])))


class User(msgspec.Struct, frozen=True):
    """A user. `passwords` are `passwords.derive` of `salt`; the first of `selectors` is the root one."""

    salt: bytes
    enabled: bool = False
    nopass: bool = False
    passwords: tuple[bytes, ...] = ()
    selectors: tuple[Selector, ...] = (Selector(),)

    @property
    def unrestricted(self) -> bool:
        """Whether it may run every command."""
        return any(selector.unrestricted for selector in self.selectors)

    @property
    def all_databases(self) -> bool:
        """Whether none of its selectors is limited to some databases."""
        return all(selector.all_databases for selector in self.selectors)

    def covers(self, other: User) -> bool:
        """Whether it certainly may do all that `other` may."""
        return all(any(mine.covers(theirs) for mine in self.selectors) for theirs in other.selectors)

    def flags(self) -> list[bytes]:
        """Its flags as Redis names them."""
        return [b"on" if self.enabled else b"off", *[b"nopass"] * self.nopass]

    def describe(self, name: bytes) -> bytes:
        """A line of ACL LIST. Its hashes include the salt, so that it recreates the user in another cluster."""
        root, *others = self.selectors
        hashes = [f"#scrypt:{self.salt.hex()}:{each.hex()}".encode() for each in self.passwords]
        selectors = [b"(%s)" % each.describe() for each in others]
        return b" ".join((b"user", name, *self.flags(), *hashes, root.describe(), *selectors))


# The user `default` until it is changed.
OPEN_DEFAULT: Final = User(b"", True, True, (), (Selector((b"+@all",), ((b"*", READ | WRITE),), (b"*",)),))


def apply_rules(user: User, rules: Sequence[bytes], applied: list[bytes] | None = None) -> User:
    """The user after the rules of ACL SETUSER. It hashes passwords: call it in a thread.

    Appends the rules to `applied`, with hashed passwords. Raises `RuleError` with Redis's text for an invalid rule.
    """
    for rule in _joined(rules):
        try:
            if len(rule) > RULE_BYTES_MAX:
                raise RuleError(f"A rule has at most {RULE_BYTES_MAX} bytes")
            hashed = _hashed(user, rule)
            user = _apply(user, hashed)
            _check_size(user)
        except RuleError as error:
            raise RuleError(f"Error in ACL SETUSER modifier '{_shown(rule)}': {error}") from None
        if applied is not None:
            applied.append(hashed)
    return user


def _shown(rule: bytes) -> str:
    """A rule for an error. A misplaced password rule is still a secret, and so may be a word that is no rule at all."""
    words = rule[1:].removesuffix(b")").split() if rule.startswith(b"(") else [rule]
    safe = all(each[:1] in b"+-~%&" or each[:3].lower() == b"db=" for each in words)
    return rule[:128].decode("utf-8", "replace") if safe else "(redacted)"


def _joined(rules: Iterable[bytes]) -> Iterator[bytes]:
    """The rules, with a selector that spans several arguments as one."""
    parts: list[bytes] = []
    for rule in rules:
        if parts or rule.startswith(b"("):
            parts.append(rule)
            if rule.endswith(b")"):
                yield b" ".join(parts)
                parts = []
        elif rule:
            yield rule
    if parts:
        raise RuleError(f"Unmatched parenthesis in acl selector starting at '{_shown(parts[0])}'.")


def _check_size(user: User) -> None:
    rules = sum(len(each.commands) + len(each.keys) + len(each.channels) for each in user.selectors)
    if len(user.passwords) > PASSWORDS_MAX or len(user.selectors) > SELECTORS_MAX or rules > RULES_MAX:
        raise RuleError(f"A user has at most {PASSWORDS_MAX} passwords, {SELECTORS_MAX} selectors, {RULES_MAX} rules")


def _apply(user: User, rule: bytes) -> User:
    root, *others = user.selectors
    match rule.lower():
        case b"on" | b"off":
            return replace(user, enabled=rule.lower() == b"on")
        case b"nopass" | b"resetpass":
            return replace(user, nopass=rule.lower() == b"nopass", passwords=())
        case b"reset":
            return User(user.salt)
        case b"clearselectors":
            return replace(user, selectors=(root,))
        case b"sanitize-payload" | b"skip-sanitize-payload":
            return user  # payloads are always validated
    if salted := _SALTED_HASH.fullmatch(rule):
        return _apply_password(user, rule[:1], *(bytes.fromhex(each.decode()) for each in salted.groups()))
    if rule.startswith(b"("):
        return replace(user, selectors=(*user.selectors, functools.reduce(_select, rule[1:-1].split(), Selector())))
    return replace(user, selectors=(_select(root, rule), *others))


def _hashed(user: User, rule: bytes) -> bytes:
    """A password rule in the form `#scrypt:SALT:HASH` or `!scrypt:SALT:HASH`; any other rule unchanged."""
    operator, text = rule[:1], rule[1:]
    if operator not in b"><#!" or _SALTED_HASH.fullmatch(rule):
        return rule
    if operator in b"><":
        stored = derive(user.salt, digest_of(text))
    elif re.fullmatch(b"[0-9a-f]{64}", text):
        digest = bytes.fromhex(text.decode())
        # A hash that ACL GETUSER has shown stands for itself.
        stored = digest if digest in user.passwords else derive(user.salt, digest)
    else:
        raise RuleError(
            "The password hash must be exactly 64 characters and contain only lowercase hexadecimal characters"
        )
    return f"{'#' if operator in b'>#' else '!'}scrypt:{user.salt.hex()}:{stored.hex()}".encode()


def _apply_password(user: User, operator: bytes, salt: bytes, stored: bytes) -> User:
    if operator == b"#":
        if salt != user.salt and user.passwords:
            raise RuleError("The user has passwords with another salt. Put 'resetpass' before this hash")
        return replace(user, salt=salt, nopass=False, passwords=tuple(dict.fromkeys((*user.passwords, stored))))
    if stored not in user.passwords:
        raise RuleError("The password you are trying to remove from the user does not exist")
    return replace(user, passwords=tuple(each for each in user.passwords if each != stored))


def _select(selector: Selector, rule: bytes) -> Selector:
    match rule.lower():
        case b"allkeys" | b"~*":
            return replace(selector, keys=((b"*", READ | WRITE),))
        case b"resetkeys":
            return replace(selector, keys=())
        case b"allchannels" | b"&*":
            return replace(selector, channels=(b"*",))
        case b"resetchannels":
            return replace(selector, channels=())
        case b"allcommands" | b"+@all":
            return replace(selector, commands=(b"+@all",))
        case b"nocommands" | b"-@all":
            return replace(selector, commands=())
        case b"alldbs":
            return replace(selector, databases=_EVERY_DATABASE)
        case b"resetdbs":
            return replace(selector, databases=0)
    if rule[:3].lower() == b"db=":
        numbers = rule[3:].split(b",")
        if not all(each.isdigit() and int(each) < DATABASES for each in numbers):
            raise RuleError(f"Databases are numbers from 0 to {DATABASES - 1}, separated by commas")
        return replace(selector, databases=sum({1 << int(each) for each in numbers}))
    if rule[:1] in b"+-":
        rule = rule.lower()
        _rows_of(rule)
        return replace(selector, commands=(*(each for each in selector.commands if each[1:] != rule[1:]), rule))
    found = re.fullmatch(rb"(&|~|%[RW]{1,2}~)([^\s\0]*)", rule, re.IGNORECASE)
    if found is None:
        raise RuleError(_SYNTAX)
    prefix, pattern = found[1].upper(), found[2]
    if prefix == b"&":
        if b"*" in selector.channels:
            raise RuleError(_after_everything("channels"))
        return replace(selector, channels=tuple(dict.fromkeys((*selector.channels, pattern))))
    keys = dict(selector.keys)
    if keys.get(b"*") == READ | WRITE:
        raise RuleError(_after_everything("keys"))
    access = READ * (b"R" in prefix) | WRITE * (b"W" in prefix) or READ | WRITE
    return replace(selector, keys=tuple((keys | {pattern: keys.get(pattern, 0) | access}).items()))


def _after_everything(what: str) -> str:
    return (
        f"Adding a pattern after the * pattern (or the 'all{what}' flag) is not valid and does not have any effect. "
        f"Try 'reset{what}' to start with an empty list of {'patterns' if what == 'keys' else what}"
    )


def _rows_of(rule: bytes) -> set[bytes]:
    """The names that a command rule allows or forbids. Raises `RuleError` if it names nothing."""
    name = rule[1:].decode("utf-8", "replace")
    if name == "@all" or (name.startswith("@") and name[1:] in CATEGORIES):
        return {row.name.encode() for row in TABLE if name == "@all" or name in row.categories}
    if name in BY_NAME:
        return {row.name.encode() for row in (BY_NAME[name], *SUBCOMMANDS.get(name, ()))}
    command, _, argument = name.partition("|")
    if rule[:1] == b"+" and command in BY_NAME and command not in SUBCOMMANDS and re.fullmatch(r"[^|\s]+", argument):
        return {rule[1:]}
    raise RuleError(_UNKNOWN)


@functools.lru_cache(maxsize=256)
def _allowed(rules: tuple[bytes, ...]) -> frozenset[bytes]:
    names: set[bytes] = set()
    for rule in rules:
        try:
            rows = _rows_of(rule)
        except RuleError:
            continue  # a command of a later release
        if rule.startswith(b"+"):
            names |= rows
        else:
            # Forbidding a command also ends the exceptions for its first arguments.
            names = {name for name in names - rows if name.decode() in BY_NAME or name.split(b"|")[0] not in rows}
    return frozenset(names)
