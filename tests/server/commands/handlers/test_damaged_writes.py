"""A write that fails on a damaged table has no effect, so that a node can run it again after the repair."""

import hashlib
import random
import shutil
from types import SimpleNamespace

import pytest

from tests.combination.clients import words_of
from tests.combination.tables.commands import CASES
from tests.support.serving import served

LANE = SimpleNamespace(names="plain")
LARGE = b"a key that is longer than the others"
DAMAGED = b"-ERR stored data is damaged"
PARTIAL = b"-WRITETIMEOUT the command met damaged data"


def damage_the_elements(path):
    """New keys pass the table's Bloom filter, but a scan of their elements or indexes reads a damaged block."""
    rng = random.Random(1)
    with served(path) as host, host.connect() as peer:
        for number in range(200):
            peer.ask("SET", number, rng.randbytes(200))
            peer.ask("ZADD", LARGE, number, rng.randbytes(200))
        for _ in range(400):
            peer.ask("HSETEX", LARGE + b"2", "EX", 86400, "FIELDS", 1, rng.randbytes(200), 1)
        host.store.compact()
    [table] = (path / "tables").glob("*.table")
    data = bytearray(table.read_bytes())
    for at in range(len(data) // 20, len(data) * 4 // 5, 500):
        data[at] ^= 0xFF
    table.write_bytes(data)


@pytest.mark.slow
def test_no_write_fails_after_an_effect(tmp_path):
    damage_the_elements(tmp_path / "damaged")
    cases, failed, partial = list(enumerate(CASES)), set(), set()
    while cases:
        path = shutil.copytree(tmp_path / "damaged", tmp_path / str(len(cases)))
        with served(path) as host, host.connect() as peer:
            # Damage in the middle of a merge stops the store, and its reply says that the outcome is unknown.
            while cases and not host.store.failed_with:
                number, case = cases.pop()
                for command in " & ".join(case.commands).split(" & "):
                    words = words_of(command, LANE, [b"a%d" % number, b"b%d" % number])
                    before = host.store.last_timestamp
                    if peer.ask(*words).startswith((DAMAGED, PARTIAL)):
                        (failed if host.store.last_timestamp == before else partial).add(words[0])
    assert not partial
    assert "EW.BCOUNTER" in failed


@pytest.mark.sample(default=1)
@pytest.mark.parametrize("words", [("DEL", "x", LARGE), ("UNLINK", "x", LARGE), ("MSET", "x", 2, LARGE, 2)])
def test_the_change_of_an_earlier_key_is_rolled_back(tmp_path, words):
    damage_the_elements(tmp_path)
    with served(tmp_path) as host, host.connect() as peer:
        peer.ask("SET", "x", 1)
        assert peer.ask(*words).startswith(DAMAGED)
        assert peer.ask("GET", "x") == b"$1\r\n1\r\n"
    with served(tmp_path) as host, host.connect() as peer:
        assert peer.ask("GET", "x") == b"$1\r\n1\r\n"


def test_a_damaged_script_gives_the_error_that_waits_for_a_repair(tmp_path):
    bodies = [b"return #'%s'" % random.Random(seed).randbytes(10_000).hex().encode() for seed in range(9)]
    with served(tmp_path) as host, host.connect() as peer:
        for body in bodies:
            peer.ask("EVAL", body, 0)
        host.store.compact()
    [table] = (tmp_path / "tables").glob("*.table")
    data = bytearray(table.read_bytes())
    data[len(data) // 2] ^= 0xFF
    table.write_bytes(data)
    with served(tmp_path) as host, host.connect() as peer:
        replies = {peer.ask("EVALSHA", hashlib.sha1(body).hexdigest(), 0)[: len(DAMAGED)] for body in bodies}
    assert replies == {b":20000\r\n", DAMAGED}
