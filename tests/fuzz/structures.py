"""Mutation of msgpack values, so that most inputs get past the outer decoder."""

from __future__ import annotations

from typing import Annotated

import msgpack
import msgspec

Position = Annotated[int, msgspec.Meta(ge=0, lt=1 << 62)]

NUMBERS = [0, 1, 2, 7, 255, 4096, 65535, 65536, (1 << 31) - 1, 1 << 32, 1 << 48, (1 << 63) - 1, (1 << 64) - 1, -1]
OTHERS = [None, True, 0, 1.5, float("nan"), b"", "", [], {}]


def unpack(data):
    """The msgpack value in `data`; None if there is none."""
    try:
        return msgpack.unpackb(data, strict_map_key=False)
    except ValueError, TypeError, msgpack.UnpackException:
        return None


def unpack_as(data, shape):
    """The msgpack value in `data`, if it has the type `shape`; otherwise None."""
    try:
        return msgspec.msgpack.decode(data, type=shape)
    except ValueError:
        return None


def mutate(data, random, mutate_bytes):
    """Change one part of a msgpack value, or sometimes its bytes."""

    def changed(value):
        if random.random() < 0.02:
            return random.choice(OTHERS)
        match value:
            case bool():
                return not value
            case int():
                near = [value + 1, value - 1, value ^ 1 << random.randrange(64)]
                return max(-1, min(random.choice(random.choice([near, NUMBERS])), (1 << 64) - 1))
            case bytes():
                return mutate(value, random, mutate_bytes)
            case str():
                return mutate_bytes(value.encode()).decode("latin-1")
            case [_, *_]:
                # Large items have more to change.
                at = random.choices(range(len(value)), [len(msgpack.packb(item)) + 8 for item in value])[0]
                draw = random.random()
                items = [] if draw < 0.04 else [value[at]] * 2 if draw < 0.08 else [changed(value[at])]
                return [*value[:at], *items, *value[at + 1 :]]
            case dict() if value:
                key = random.choice(list(value))
                other = changed(key) if random.random() < 0.3 else key
                return {**value, other if isinstance(other, int | str | bytes) else key: changed(value[key])}
            case dict():
                return {random.choice(NUMBERS): random.choice(NUMBERS)}
        return random.choice(NUMBERS)

    value = unpack(data)
    if not isinstance(value, list | dict) or random.random() < 0.1:
        return mutate_bytes(data)
    return msgpack.packb(changed(value))
