"""The RESP request parser must agree with its reference model, however the input is split."""

from tests.reference.resp_twin import parse_requests
from tests.server.commands.resp.test_resp import feed_all, multibulk

WORDS = [b"\r\n", b"*1\r\n", b"$1\r\n", b"$-1", b"\\x41", b"1048576", b"67108864", b"9223372036854775807"]


def seeds():
    return [multibulk(b"SET", b"key", b"") * 2, b"get \"a\\x41\\n\" 'b\\'c'\r\nping\n", b"*0\r\n*-1\r\n"]


def check(data):
    expected = parse_requests(data)
    for size in (len(data) + 1, 1 + sum(data[:2]) % 16):
        chunks = [data[at : at + size] for at in range(0, len(data), size)]
        commands, error = feed_all(chunks)
        assert error == expected.error
        # Commands in the same chunk as an error are not returned.
        assert commands == expected.commands[: len(commands) if error else None]
