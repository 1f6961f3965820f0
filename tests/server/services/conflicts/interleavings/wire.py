"""Runs commands for thousands of cases in one round trip. Each case has its own keys, and gets its replies as bytes."""

from __future__ import annotations

import re
from collections.abc import Iterator, Sequence
from functools import cache
from itertools import product
from string import ascii_lowercase

from tests.support.regions import Region
from tests.support.serving import request

NOW_MS = 1_900_000_000_000
# Stands for a case's name. Names have no digits, which could pass for ids.
PLACEHOLDER = b"s~~~~~~"
PONG = b"+PONG\r\n"
# What depends on the case or on the time: key names, generated stream IDs, and relative expiry times.
_VARYING = re.compile(rb"\$9\r\ns[a-z]{6}:[kj]|\$\d+\r\n19\d{11}-\d+|:19\d{11}")


def case_names() -> Iterator[bytes]:
    """Distinct names of the placeholder's length."""
    return (b"s" + bytes(letters) for letters in product(ascii_lowercase.encode(), repeat=6))


@cache
def encoded(commands: tuple[str, ...]) -> bytes:
    """The requests, each followed by a PING that delimits its reply."""
    keys = {key: f"{PLACEHOLDER.decode()}:{key}" for key in "kj"}
    return b"".join(request(*(keys.get(word, word) for word in each.split())) + request("ping") for each in commands)


def encoded_script(commands: tuple[str, ...]) -> bytes:
    """A script that runs the commands and returns their replies, as EXEC does."""
    keys = {"k": "KEYS[1]", "j": "KEYS[2]"}
    calls = (",".join(keys.get(word, f"'{word}'") for word in each.split()) for each in commands)
    source = "return {" + ",".join(f"redis.pcall({each})" for each in calls) + "}"
    return request("eval", source, 2, PLACEHOLDER + b":k", PLACEHOLDER + b":j")


def run_cases(region: Region, cases: Sequence[tuple[bytes, bytes]]) -> list[bytes]:
    """Send (name, encoded commands) pairs, and return each one's replies with their delimiters."""
    end = request("echo", "end")
    region.peer.send(b"".join([text.replace(PLACEHOLDER, name) + end for name, text in cases]) + request("echo", "all"))
    received = bytearray()
    while not received.endswith(b"$3\r\nall\r\n"):
        chunk = region.peer.sock.recv(1 << 20)
        assert chunk, "the connection has ended"
        received += chunk
    # Scripts have only one kind of nil.
    return _VARYING.sub(b"+?", received).replace(b"*-1\r\n", b"$-1\r\n").split(b"$3\r\nend\r\n")[:-1]
