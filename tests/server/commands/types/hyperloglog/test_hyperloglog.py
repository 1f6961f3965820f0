"""HyperLogLog commands, compared with Redis."""

import pytest

from everwrite.bindings import contents
from everwrite.errors import WrongTypeError
from everwrite.types.hyperloglog import sketch_access
from everwrite.types.hyperloglog.view import HyperLogLog
from tests.support.regions import regions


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
    ours, theirs = both.ask("pfcount", "k")
    assert ours == theirs == pytest.approx(20_000, rel=0.03)
    assert both.ask("type", "k") == (b"hyperloglog", b"string")
    assert both.ours.ask("GET", "k").startswith(b"-WRONGTYPE")
    assert b"not supported by Everwrite" in both.ours.ask("PFDEBUG", "GETREG", "k")


def test_a_sketch_keeps_its_hash_function(tmp_path):
    items = [b"x" * (at % 20) + b"%d" % at for at in range(300)]
    with regions(tmp_path, 1) as [node]:
        for name, by_default in (("own", False), ("redis", True)):
            sketch_access.allow_redis_hash(node.store, by_default=by_default)
            node.pipeline([("pfadd", name), ("pfadd", name, *items)])
            sketch_access.allow_redis_hash(node.store, by_default=not by_default)
            node.run(f"del merged / pfmerge merged {name} / copy {name} copied replace")
            node("restore", "restored", 0, node("dump", name), "replace")
            contents.add_content(
                node.store, f"{name} loaded".encode(), contents.read_content(node.store, name.encode())
            )
            assert not any(
                node("pfadd", key, *items) for key in (name, "merged", "copied", "restored", f"{name} loaded")
            )
        count = node("pfcount", "own")
        for words in ("pfcount own redis", "pfmerge own redis", "pfmerge redis own", "pfmerge new own none redis"):
            assert "different hash functions" in str(node(*words.split()))
        node.run("set text 1")
        for other, cause in ((b"redis", "different hash functions"), (b"text", "another type")):
            for union in (HyperLogLog.count, HyperLogLog.merge):
                with pytest.raises(WrongTypeError, match=cause):
                    union(HyperLogLog(node.store, b"own"), HyperLogLog(node.store, other))
        node.run("pfadd empty")
        assert node("pfcount", "own", "empty", "new") == count
