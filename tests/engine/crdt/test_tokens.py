"""Session tokens: their bytes, what is refused, and what they are made of."""

from __future__ import annotations

import base64
import hashlib
import random
import re
from contextlib import suppress
from pathlib import Path

import pytest
from hypothesis import given
from hypothesis import strategies as st

import everwrite
from everwrite.api.database import open_database
from everwrite.crdt.tokens import (
    ORIGINS_MAX,
    TOKENS_MAX,
    Lack,
    TokenKey,
    decode_token,
    encode_token,
    lack_of,
    positions_in,
)
from everwrite.errors import TokenError
from tests.support import ROOT

PAGE = (ROOT / "docs/internals/formats/token.md").read_text(encoding="utf-8")
WORD = st.integers(0, (1 << 64) - 1)
POSITIONS = st.dictionaries(WORD, st.integers(1, (1 << 64) - 1), max_size=9)


@given(POSITIONS, POSITIONS)
def test_tokens_come_back_as_they_were_and_several_as_one(one: dict[int, int], other: dict[int, int]) -> None:
    assert decode_token(encode_token(one)) == one
    joined = decode_token(encode_token(one) + b"," + encode_token(other))
    assert joined == {origin: max(one.get(origin, 0), other.get(origin, 0)) for origin in one | other}
    assert lack_of(joined, one) is None
    assert decode_token(b"") == {}


def test_the_page_has_the_bytes() -> None:
    token = re.search(r"^token example: `(\S+)`", PAGE, re.MULTILINE)
    assert token is not None
    assert encode_token({0xA1B2C3D40001: 0x18BCFE5680000, 2: 7}) == token[1].encode()


@pytest.mark.parametrize("positions", [{}, {1: 2}, {1: 2, 3: 4}])
def test_a_damaged_token_is_refused(positions: dict[int, int]) -> None:
    token = encode_token(positions)
    for at in range(len(token)):
        for changed in (token[:at] + bytes([token[at] ^ 1]) + token[at + 1 :], token[:at] + token[at + 1 :]):
            with pytest.raises(TokenError):
                decode_token(changed)
    for text in (
        encode_token({1: 0}),
        b"x",
        b"a b",
        b"\xff" * 8,
        b"A" * 100_000,
        b",".join([token] * (TOKENS_MAX + 1)),
    ):
        with pytest.raises(TokenError):
            decode_token(text)


def test_a_token_of_another_version_is_named() -> None:
    content = b"\x03" + bytes(16)
    check = hashlib.blake2b(content, digest_size=6, person=b"everwrite token").digest()
    with pytest.raises(TokenError, match="version 3; this node knows versions 1 and 2"):
        decode_token(base64.urlsafe_b64encode(content + check).rstrip(b"="))


def test_a_signed_token_without_a_header_is_refused() -> None:
    key = TokenKey.of(b"secret", "cluster")
    content = b"\x02" + key.name
    with pytest.raises(TokenError, match="too short"):
        decode_token(base64.urlsafe_b64encode(content + key.sign(content)).rstrip(b"="), [key])


@given(st.binary(min_size=9, max_size=40), st.lists(st.integers(0, 255), min_size=4, max_size=4))
def test_whatever_is_signed_is_a_token_or_refused(data: bytes, widths: list[int]) -> None:
    content = b"\x01\0" + data[:7] + bytes(widths) + data[7:]
    check = hashlib.blake2b(content, digest_size=6, person=b"everwrite token").digest()
    token = base64.urlsafe_b64encode(content + check).rstrip(b"=")
    with suppress(TokenError):
        assert encode_token(decode_token(token)) == token


def test_as_many_origins_as_may_be_fit() -> None:
    positions = {origin: origin + 1 for origin in range(ORIGINS_MAX)}
    assert decode_token(encode_token(positions)) == positions
    # Of more the oldest go.
    assert decode_token(encode_token({ORIGINS_MAX + 1: 1 << 20, **positions, 0: 1, ORIGINS_MAX + 2: 1 << 20})) == {
        **{origin: timestamp for origin, timestamp in positions.items() if timestamp > 2},
        ORIGINS_MAX + 1: 1 << 20,
        ORIGINS_MAX + 2: 1 << 20,
    }


def test_a_token_of_64_busy_origins_has_less_than_a_kibibyte() -> None:
    choice = random.Random(1)
    now = 1_780_000_000_000
    for idle_ms in (1_000, 86_400_000, 365 * 86_400_000):
        positions = {
            choice.getrandbits(48) << 16 | choice.randint(1, 12): (now - choice.randint(0, idle_ms)) << 16
            | choice.randint(0, 99)
            for _ in range(64)
        }
        assert len(encode_token(positions)) <= 1024
        assert decode_token(encode_token(positions)) == positions


def test_what_lacks_is_named() -> None:
    assert lack_of({1: 5, 2: 5}, {1: 5, 2: 6}) == Lack(2, 6, 5)
    assert lack_of({}, {3: 1}) == Lack(3, 1, 0)


def test_contexts_are_found_in_questions(tmp_path: Path) -> None:
    with open_database(tmp_path / "a") as one, open_database(tmp_path / "b") as other:
        one.put(b"k" * 300, b"v")
        first = one.last_timestamp
        everwrite.sync(one, other)
        other.put(b"k" * 300, b"w")
        second = other.last_timestamp
        other.put(b"gone", b"v")
        del other[b"gone"]
        assert positions_in(other.question([b"k" * 300])) == {one.origin: first, other.origin: second}
        assert positions_in(other.question([b"gone", b"none"])) == {other.origin: other.last_timestamp}
        assert positions_in(other.question([b"none"])) == positions_in(other.question([])) == {}
