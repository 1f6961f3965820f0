"""String commands, compared with Redis."""

import pytest

from tests.support.differential import Error, random_commands
from tests.support.sampling import seeds

FAR = 4_000_000_000


def test_arity(both):
    both.compare_arity("setnx setex psetex getset getex msetnx append getrange substr setrange lcs incrbyfloat")


def test_conditional_and_expiring_writes(both):
    both.run(f"""
        setnx k 1 / setnx k 2 / get k / sadd s m / setnx s 1 / getset s 1 / getex s / getex s ex x
        setex k 100 v / ttl k / psetex k 200000 w / ttl k / getset k x / ttl k / getset new 1
        setex k 0 v / setex k -1 v / setex k x v / psetex k 0 v / setex k 9223372036854775 v
        psetex k 9223372036854775807 v / setex s 100 v / get s
        msetnx a 1 b 2 a 3 / mget a b / msetnx c 1 b 9 / mget b c / msetnx c 1 d
        set k v ex 100 ex 200 / ttl k / set k v ex 1 px 1 / set k v keepttl ex 1 / set k v ex 1 keepttl
        getex k / ttl k / getex k persist / ttl k / getex k ex 100 / ttl k / getex k px 300000 / ttl k
        getex k exat {FAR} / expiretime k / getex k pxat {FAR}001 / pexpiretime k / getex k ex 1 ex 50 / ttl k
        getex k ex 0 / getex k ex x / getex k ex / getex k ex 1 persist / getex k persist ex 1 / getex k keepttl
        getex k ex 1 px 1 / getex k persist persist / getex missing ex 0 / getex missing foo / getex k exat 1 / exists k
    """)


def test_parts_of_a_value(both):
    both.run(f"""
        append k "" / exists k / append k abc / pexpireat k {FAR}000 / append k def / setrange k 8 x / get k
        pexpiretime k / setrange k 1 "" / setrange none 5 "" / exists none / setrange k -1 x / setrange k x x
        setrange k 536870912 x / setrange k 9223372036854775807 x / getrange k x 1 / getrange none 0 -1
        incrby n 12 / append n 3 / incr n / setrange n 0 9 / incr n / getrange n 1 -1 / substr n 0 0
        getrange k -9223372036854775808 9223372036854775807
        sadd s m / append s x / setrange s 0 x / setrange s 0 "" / getrange s 0 1
    """)
    both.run(("getrange", "k", start, end) for start in range(-11, 11, 2) for end in range(-12, 12, 3))
    both.compare("append", "k", b"x" * 300_000)
    both.compare("setrange", "k", 200_000, "yz")
    both.compare_keys("k")


def test_a_value_cannot_grow_beyond_64_mib(both):
    ours = both.ours.ask("SETRANGE", "k", 64 << 20, "x")
    assert ours.startswith(b"-ERR string exceeds maximum allowed size")
    both.compare("exists", "k")


def test_float_increments(both):
    both.run(f"""
        set k 10.50 / incrbyfloat k 0.1 / incrbyfloat k -5 / get k / strlen k / incr k / incrbyfloat k 0.4 / incr k
        set k 5.0e3 exat {FAR} / incrbyfloat k 2.0e2 / expiretime k / incrbyfloat k 1e30 / expiretime k / get k
        incrbyfloat new -0 / incrbyfloat new -1e-20 / incrbyfloat new 0x10 / incrbyfloat new .5 / incrbyfloat new +5.
        incrbyfloat k inf / incrbyfloat k nan / incrbyfloat k "" / incrbyfloat k " 1" / incrbyfloat k "1 "
        incrbyfloat k 1e5000 / incrbyfloat k 1e-5000 / incrbyfloat k "1\\x002" / incrbyfloat none inf / exists none
        set k 1e4932 / incrbyfloat k 1e4932 / incrbyfloat k 1 / set k inf / incrbyfloat k 1 / set k x / incrbyfloat k 1
        set k 0x1p4 / incrbyfloat k 0.5 / incrbyfloat k 0.5 / set k "" / incrbyfloat k 1
        sadd s m / incrbyfloat s 1 / incrbyfloat s x
    """)


def test_lcs(both):
    both.run("""
        mset a ohmytext b mynewtext / lcs a b / lcs a b len / lcs a b idx / lcs a b idx minmatchlen 4 withmatchlen
        lcs a b idx minmatchlen -1 / lcs a b withmatchlen / lcs a none / lcs none none idx / lcs a a idx
        lcs a b len idx / lcs a b minmatchlen / lcs a b minmatchlen x / lcs a b foo / sadd s m / lcs a s foo
    """)
    both.compare("mset", "a", "x" * 12_000, "b", "y" * 12_000)
    ours, theirs = both.ask("lcs", "a", "b")
    assert isinstance(ours, Error)
    assert ours == theirs


@pytest.mark.parametrize("seed", seeds(50, 1))
def test_random_commands(both, seed):
    templates = f"""
        set KEY VALUE / set KEY FLOAT / setnx KEY VALUE / getset KEY VALUE / msetnx KEY VALUE KEY VALUE / del KEY
        append KEY VALUE / setrange KEY N VALUE / getrange KEY N N / getex KEY exat {FAR} / getex KEY persist
        incrbyfloat KEY FLOAT / incrbyfloat KEY FLOAT / incrbyfloat KEY FLOAT / incrby KEY N / get KEY / expiretime KEY
        lcs KEY KEY / lcs KEY KEY idx withmatchlen minmatchlen N
    """
    pools = {
        "KEY": ["a", "b", "c"],
        "VALUE": ["", "1", "07", "1.5", "1211", "2.12"],
        "FLOAT": ["0.1", "-0.3", "1000.1", "3", "1e-17", "123456789.987654321", "9e18", "-9.2e18", "1.5e3", "-1e25"],
        "N": [-7, -1, 0, 1, 2, 5],
    }
    both.run(random_commands(seed, templates, pools, 500))
    both.compare_keys(*pools["KEY"])
