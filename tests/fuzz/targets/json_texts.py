"""JSON texts: what is accepted must mean what it means to the standard library, and be stored and replicated intact."""

import json

from everwrite.errors import JsonError, TooLargeError
from everwrite.types.json.json_text import DEPTH_MAX, dump_json, parse_json
from tests.engine.documents.test_paths import SHOP
from tests.support.documents import KEY, shown
from tests.support.stores import open_store, send_changes

WORDS = [b"\\u0000", b"\\ud83d\\ude00", b"null", b"true", b"-0.0", b"1e308", b"18446744073709551616", b'{"":', b"[],"]


def seeds():
    return [json.dumps(SHOP).encode(), b"[" * DEPTH_MAX + b"]" * DEPTH_MAX, b'[1e-7, -9223372036854775808, "\\"\\n"]']


def _with_floats(text):
    """Integers beyond 64 bits are stored as doubles."""
    return json.loads(
        text, parse_int=lambda digits: int(digits) if -(2**63) <= float(digits) < 2**63 else float(digits)
    )


def check(data):
    try:
        value = parse_json(data)
    except JsonError, TooLargeError:
        return False
    assert value == json.loads(data) == parse_json(dump_json(value))
    with open_store(1) as store, open_store(2) as replica:
        try:
            store.json(KEY).set("$", value)
        except JsonError, TooLargeError:
            assert store.key_count() == 0
            return False
        send_changes(store, replica)
        assert _with_floats(dump_json(shown(replica))) == _with_floats(data)
        assert store.verify().ok
    return True
