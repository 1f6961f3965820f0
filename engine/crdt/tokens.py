"""Session tokens: what a client has read and written, as a version vector that it carries from node to node.

docs/internals/formats/token.md has the bytes. Pure.

Who has a `TokenKey` signs tokens with it and can tell whether one was made with it: clients then carry only what a node
has told them. Without keys tokens have a checksum in its place, which finds damage.
"""

import base64
import binascii
import hashlib
import hmac
import struct
from collections.abc import Iterable, Mapping, Sequence
from heapq import nlargest
from operator import itemgetter
from typing import Final, NamedTuple

from everwrite.crdt.clock import merge
from everwrite.errors import TokenError

__all__ = [
    "Lack",
    "TokenKey",
    "decode_token",
    "encode_token",
    "fewest_tokens",
    "lack_of",
    "positions_in",
    "read_varint",
]

VERSION: Final = 1
SIGNED_VERSION: Final = 2
# Tokens come from clients. A cluster has an origin for each node and each incarnation that wasn't forgotten.
ORIGINS_MAX: Final = 1024
ENTRY_BYTES: Final = 16  # at most
HEADER: Final = struct.Struct(">BH6s4B")
INCARNATION_BITS: Final = 16
COUNTER_BITS: Final = 16
WIDTHS_MAX: Final = (48, INCARNATION_BITS, 48, COUNTER_BITS)
CHECK_BYTES: Final = 6
KEY_NAME_BYTES: Final = 2
SIGNATURE_BYTES: Final = 16
_END_BYTES: Final = KEY_NAME_BYTES + SIGNATURE_BYTES
TEXT_BYTES_MAX: Final = 4 * (HEADER.size + ORIGINS_MAX * ENTRY_BYTES + _END_BYTES) // 3 + 4
# Of a client whose requests overlap: it can't merge signed tokens itself, and keeps one for each origin at the most.
TOKENS_MAX: Final = ORIGINS_MAX + 1
TOGETHER_BYTES_MAX: Final = 64 * TEXT_BYTES_MAX


class Lack(NamedTuple):
    """An origin whose log hasn't come as far as a token names: up to `wanted`, and here only to `held`."""

    origin: int
    wanted: int
    held: int


class TokenKey(NamedTuple):
    """A key of one cluster; tokens say its `name`."""

    name: bytes
    secret: bytes

    @classmethod
    def of(cls, secret: bytes, cluster: str) -> TokenKey:
        """The key that a cluster makes of a secret of at most 64 bytes, which other clusters may have, too."""
        size = KEY_NAME_BYTES + 32
        made = hashlib.blake2b(cluster.encode(), digest_size=size, key=secret, person=b"everwrite key").digest()
        return cls(made[:KEY_NAME_BYTES], made[KEY_NAME_BYTES:])

    def sign(self, content: bytes) -> bytes:
        """The signature of a token's bytes before it: a BLAKE2b MAC (RFC 7693)."""
        return hashlib.blake2b(
            content, digest_size=SIGNATURE_BYTES, key=self.secret, person=b"everwrite token"
        ).digest()


def encode_token(positions: Mapping[int, int], key: TokenKey | None = None) -> bytes:
    """The token that names these positions (timestamp by origin), as text; of more than ORIGINS_MAX the newest.

    `key`: what it is signed with, if it is.
    """
    if key is None:
        content = _packed(positions, VERSION)
        return _text(content + _check(content))
    content = _packed(positions, SIGNED_VERSION) + key.name
    return _text(content + key.sign(content))


def _text(data: bytes) -> bytes:
    return base64.urlsafe_b64encode(data).rstrip(b"=")


def _packed(positions: Mapping[int, int], version: int) -> bytes:
    if len(positions) > ORIGINS_MAX:
        # The oldest are of incarnations that ended long ago: everybody has them.
        positions = dict(nlargest(ORIGINS_MAX, positions.items(), key=itemgetter(1)))
    entries = []
    before, newest = 0, max(positions.values(), default=0) >> COUNTER_BITS
    for origin, timestamp in sorted(positions.items()):
        store, incarnation = origin >> INCARNATION_BITS, origin & 0xFFFF
        entries.append((store - before, incarnation, newest - (timestamp >> COUNTER_BITS), timestamp & 0xFFFF))
        before = store
    widths = [max(column).bit_length() for column in zip(*entries, strict=True)] or [0] * 4
    columns = [(number, width) for entry in entries for number, width in zip(entry, widths, strict=True) if width]
    # As text, since shifts of long integers take time in proportion to the square of the length.
    bits = "".join(f"{number:0{width}b}" for number, width in columns)
    packed = int(bits or "0", 2).to_bytes((len(bits) + 7) // 8, "big")
    return HEADER.pack(version, len(entries), newest.to_bytes(6, "big"), *widths) + packed


def decode_token(text: bytes, keys: Sequence[TokenKey | None] = (None,)) -> dict[int, int]:
    """The positions that a token names, or several, separated by commas; none for the empty text.

    `keys`: those that a token may be signed with; None among them: it may be unsigned. Raises `TokenError`.
    """
    tokens = [token for token in text.split(b",") if token]
    if (
        len(tokens) > TOKENS_MAX
        or len(text) > TOGETHER_BYTES_MAX
        or any(len(token) > TEXT_BYTES_MAX for token in tokens)
    ):
        raise TokenError(
            f"a session token has at most {TEXT_BYTES_MAX} bytes, and at most {TOKENS_MAX} go together, of "
            f"{TOGETHER_BYTES_MAX} bytes in all: begin a new session"
        )
    return merge(*(_decode_one(token, keys) for token in tokens))


def _data(token: bytes) -> bytes:
    try:
        return base64.b64decode(token + b"=" * (-len(token) % 4), altchars=b"-_", validate=True)
    except binascii.Error as error:
        raise TokenError("this is no session token: it isn't base64url text") from error


def _decode_one(token: bytes, keys: Sequence[TokenKey | None]) -> dict[int, int]:
    data = _data(token)
    if data[:1] == bytes([SIGNED_VERSION]):
        return _decode_signed(token, data, keys)
    content, check = data[:-CHECK_BYTES], data[-CHECK_BYTES:]
    if not content or check != _check(content):
        raise TokenError("this is no session token, or it was changed on its way: its checksum is wrong")
    if content[0] != VERSION:
        known = f"{VERSION} and {SIGNED_VERSION}"
        raise TokenError(f"the session token is of version {content[0]}; this node knows versions {known}")
    if None not in keys:
        raise TokenError("the session token is unsigned, and this node takes only signed ones: begin a new session")
    positions = _positions(content) if len(content) >= HEADER.size else {}
    if encode_token(positions) != token or not all(positions.values()):
        raise TokenError("the session token isn't in the one form that a vector has")
    return positions


def _decode_signed(token: bytes, data: bytes, keys: Sequence[TokenKey | None]) -> dict[int, int]:
    content, signature = data[:-SIGNATURE_BYTES], data[-SIGNATURE_BYTES:]
    name = content[-KEY_NAME_BYTES:]
    key = next((key for key in keys if key is not None and key.name == name), None)
    if key is None:
        raise TokenError(
            f"the session token is signed with the key {name.hex()}, which this node doesn't have: begin a new "
            "session, and give all nodes of all regions the same token_keys"
        )
    # A text may have bits at its end that are no part of the bytes.
    if not hmac.compare_digest(signature, key.sign(content)) or _text(data) != token:
        raise TokenError("this is no session token, or it was changed on its way: its signature is wrong")
    if len(data) < HEADER.size + _END_BYTES:
        raise TokenError("this is no session token: it is too short")
    return _positions(content[:-KEY_NAME_BYTES])


def fewest_tokens(tokens: Iterable[bytes]) -> frozenset[bytes]:
    """Few tokens that together name what these do, for a client, which can't sign any.

    The unsigned ones become one; of the signed ones as many are left as there are origins at the most. Raises
    `TokenError` for what is none.
    """
    unsigned: list[bytes] = []
    signed: dict[bytes, dict[int, int]] = {}
    for token in tokens:
        data = _data(token)
        if data[:1] != bytes([SIGNED_VERSION]):
            unsigned.append(token)
        elif len(data) >= HEADER.size + _END_BYTES:
            signed[token] = _positions(data[:-_END_BYTES])
        else:
            raise TokenError("this is no session token: it is too short")
    kept = {encode_token(merge(*map(decode_token, unsigned)))} if unsigned else set[bytes]()
    left = merge(*signed.values())
    for token, positions in sorted(signed.items(), key=lambda each: (-sum(each[1].values()), each[0])):
        newest = [origin for origin, timestamp in positions.items() if left.get(origin) == timestamp]
        if newest:
            kept.add(token)
        for origin in newest:
            del left[origin]
    return frozenset(kept)


def _positions(content: bytes) -> dict[int, int]:
    """The positions in a token's content; anything when it is malformed."""
    _, count, newest, *widths = HEADER.unpack_from(content)
    packed = content[HEADER.size :]
    if any(width > most for width, most in zip(widths, WIDTHS_MAX, strict=True)) or count > ORIGINS_MAX:
        return {}
    bits = f"{int.from_bytes(packed, 'big'):0{count * sum(widths)}b}"
    positions: dict[int, int] = {}
    store = at = 0
    for _ in range(count):
        entry = []
        for width in widths:
            entry.append(int(bits[at : at + width] or "0", 2))
            at += width
        gap, incarnation, age, counter = entry
        store = (store + gap) & (1 << 48) - 1
        milliseconds = max(0, int.from_bytes(newest, "big") - age)
        positions[store << INCARNATION_BITS | incarnation] = milliseconds << COUNTER_BITS | counter
    return positions


def _check(content: bytes) -> bytes:
    return hashlib.blake2b(content, digest_size=CHECK_BYTES, person=b"everwrite token").digest()


def lack_of(applied: Mapping[int, int], positions: Mapping[int, int]) -> Lack | None:
    """What keeps a vector from covering these positions; None: it does."""
    return next(
        (
            Lack(origin, timestamp, applied.get(origin, 0))
            for origin, timestamp in positions.items()
            if applied.get(origin, 0) < timestamp
        ),
        None,
    )


def positions_in(question: bytes) -> dict[int, int]:
    """The least vector that covers the contexts in a question, as `Database.question` makes it."""
    contexts: list[dict[int, int]] = []
    at = 0
    while at < len(question):
        size, at = read_varint(question, at)
        count, at = read_varint(question, at + size)
        words = [int.from_bytes(question[at + 8 * i : at + 8 * i + 8], "little") for i in range(2 * count)]
        contexts.append(dict(zip(words[::2], words[1::2], strict=True)))
        at += 16 * count
    return merge(*contexts)


def read_varint(data: bytes, at: int) -> tuple[int, int]:
    """The varint at an offset, and the offset behind it."""
    value = shift = 0
    while True:
        byte = data[at]
        value |= (byte & 0x7F) << shift
        at += 1
        if byte < 0x80:
            return value, at
        shift += 7
