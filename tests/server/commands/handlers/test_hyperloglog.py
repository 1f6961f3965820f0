"""HyperLogLog commands, compared with Redis."""

import pytest


def test_arity(both):
    both.compare_arity("pfadd pfcount pfmerge")


def test_small_sets_and_errors(both):
    both.run("""
        pfadd a / pfadd a / exists a / pfcount a / pfadd a x y z / pfadd a x / pfadd a "" / pfcount a / pfcount none
        pfadd b z w / pfcount a b none / pexpireat b 4000000000000 / pfmerge b a none / pfcount b / pexpiretime b
        pfmerge empty / exists empty / pfmerge also none empty / exists also / pfcount also / del a / pfcount a
        set text x / sadd s m / pfadd text x / pfadd text / pfadd s x / pfcount b text / pfcount s text
        pfmerge text b / pfmerge new b s / pfmerge s text / exists new
    """)


def test_a_repeated_count_follows_every_change(both):
    both.run("""
        pfadd a x / pfcount a / pfcount a / pfadd a y / pfcount a / pfadd b z / pfcount b / pfmerge a b / pfcount a
        rename b a / pfcount a / del a / pfcount a / pfadd a v w / pfcount a / set a text / pfcount a
    """)


def test_listed_differences(both):
    for start in range(0, 20_000, 5000):
        both.compare("pfadd", "k", *range(start, start + 5000))
    assert both.ask("pfcount", "k") == pytest.approx((20_000, 20_000), rel=0.03)
    assert both.ask("type", "k") == (b"hyperloglog", b"string")
    assert both.ours.ask("GET", "k").startswith(b"-WRONGTYPE")
    assert b"not supported by Everwrite" in both.ours.ask("PFDEBUG", "GETREG", "k")
