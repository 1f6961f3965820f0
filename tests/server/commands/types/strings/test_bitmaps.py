"""Bitmap commands, compared with Redis."""

import pytest

from tests.support.differential import random_commands
from tests.support.sampling import seeds


def test_arity(both):
    both.compare_arity("getbit setbit bitcount bitpos bitop bitfield bitfield_ro")


def test_edge_cases_and_errors(both):
    both.run("""
        setbit k 100 0 / strlen k / pexpireat k 4000000000000 / setbit k 7 1 / setbit k 7 1 / bitfield k set u8 8 1
        pexpiretime k / getbit k 4294967295 / getbit k 4294967296 / getbit k -1 / getbit k #1 / setbit k x 1
        setbit k 1 2 / setbit k 1 -1 / setbit k 1 x / setbit k 4294967296 1
        bitcount k x 1 / bitcount k 0 1 foo / bitcount k 0 1 bit 1 / bitcount none x 1
        bitpos k 2 / bitpos k x / bitpos k 1 x / bitpos k 1 0 x / bitpos k 1 0 x foo / bitpos k 1 0 1 bit 1
        bitpos none 0 / bitpos none 1 / bitpos none 0 5 1 / bitpos none 0 x / set e "" / bitpos e 0 / bitcount e
        bitop foo d k / bitop not d k k / bitop or k k / pexpiretime k / bitop and k none e / exists k
        bitfield k / bitfield k get u8 0 / exists k / bitfield k overflow fail set u2 100 9 / strlen k
        bitfield k get u64 0 / bitfield k get i65 0 / bitfield k get i0 0 / bitfield k get x8 0 / bitfield k get I8 0
        bitfield k get u8 -1 / bitfield k get u8 #-1 / bitfield k get u8 4294967296 / bitfield k get u8
        bitfield k set u8 0 x / bitfield k overflow foo / bitfield k overflow / bitfield k set u8 0 1 foo / get k
        bitfield_ro k get i4 #1 overflow sat / bitfield_ro k set u8 0 1 / bitfield_ro k
        sadd s m / getbit s 0 / setbit s 0 1 / bitcount s / bitpos s 1 / bitop or d k s / bitfield s / bitfield_ro s
        bitop not s k / type s / incrby n 5 / setbit n 6 1 / incr n
    """)


def test_a_bitmap_cannot_grow_beyond_64_mib(both):
    for command in (("SETBIT", "k", 1 << 29, 1), ("BITFIELD", "k", "SET", "u8", 0, 1, "SET", "u8", 1 << 31, 1)):
        assert both.ours.ask(*command).startswith(b"-ERR string exceeds maximum allowed size")
    both.compare("exists", "k")


@pytest.mark.parametrize("seed", seeds(50, 1))
def test_random_commands(both, seed):
    templates = """
        set KEY VALUE / del KEY / get KEY / setbit KEY OFFSET 0|1 / getbit KEY OFFSET
        bitcount KEY / bitcount KEY N N UNIT? / bitpos KEY 0|1 N? / bitpos KEY 0|1 N N UNIT?
        bitop and|or|xor KEY KEY... / bitop not KEY KEY / bitfield_ro KEY get TYPE PLACE
        bitfield KEY overflow wrap|sat|fail set|incrby TYPE PLACE AMOUNT get TYPE PLACE
        bitfield KEY incrby TYPE PLACE AMOUNT overflow sat|fail incrby TYPE PLACE AMOUNT
    """
    pools = {
        "KEY": ["a", "b", "c"],
        "VALUE": [b"", b"\xff" * 30, b"\0" * 30 + b"\x10", b"\xff" * 17 + b"\xf7", b"foobar"],
        "OFFSET": [0, 5, 8, 63, 64, 200, 300],
        "N": [-1000, -70, -9, -2, -1, 0, 1, 3, 8, 17, 100, 1000],
        "UNIT": ["bit", "BYTE"],
        "TYPE": ["u1", "i1", "u8", "i8", "i13", "u31", "u63", "i64"],
        "PLACE": [0, 3, 61, "#1", "#3"],
        "AMOUNT": [0, 1, -1, 100, -129, 256, 2**40, 2**62, -(2**62)],
    }
    both.run(random_commands(seed, templates, pools, 800))
    both.compare_keys(*pools["KEY"])
