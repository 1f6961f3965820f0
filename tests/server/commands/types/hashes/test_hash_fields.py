"""TTLs and float increments of hash fields, compared with Redis."""

import pytest

from tests.support.differential import random_commands
from tests.support.sampling import seeds

FAR = 4_000_000_000


def test_arity(both):
    both.compare_arity(
        "hincrbyfloat hexpire hpexpire hexpireat hpexpireat httl hpttl hexpiretime hpexpiretime hpersist"
    )


def test_float_increments(both):
    both.run(f"""
        hset h f 10.50 t text / hincrbyfloat h f 0.1 / hincrbyfloat h f -5 / hincrby h f 1 / hincrbyfloat h f 0.4
        hincrby h f 1 / hincrbyfloat h new 2.0e2 / hincrbyfloat h t 1 / hincrbyfloat h f x / hincrbyfloat h f inf
        hincrbyfloat h f nan / hset h big 1e4932 / hincrbyfloat h big 1e4932 / hincrbyfloat none f inf / exists none
        hexpireat h {FAR} fields 1 f / hincrbyfloat h f 1e30 / hexpiretime h fields 1 f / hgetall h
        set s x / hincrbyfloat s f 1 / hincrbyfloat s f x
    """)


def test_ttls_and_errors(both):
    both.run("""
        hset h a 1 b 2 / hexpire h 100 fields 2 a none / httl h fields 3 a b none / hpexpire h 200000 gt fields 2 a b
        httl h fields 1 a / hpttl h fields 2 b none / hexpire h 50 NX FIELDS 2 b b / hpersist h fields 3 b b none
        hexpire none 1 fields 2 a b / httl none fields 1 a / hpersist none fields 1 a / hexpire none 1 fields 2 a
        hexpire h 1 fields 0 a / hexpire h 1 fields x a / hexpire h 1 fields 2 a / hexpire h 1 fields 1 a b
        hexpire h -1 fields 1 a / hexpire h x fields 1 a / hexpire h 1 foo 1 a / hexpire h 1 nx fields 1
        hexpire h 1 nx xx fields 1 a / hexpire h 9223372036854775807 fields 1 a / hpexpire h 70368744177663 fields 1 a
        hpexpireat h 70368744177663 fields 1 a / hpexpireat h 70368744177664 fields 1 a / hexpiretime h fields 1 a
        httl h fields 0 a / httl h fields 2 a / httl h foo 1 a / hpersist h fields -1 a / hpersist h foo 1 a
        set s x / hexpire s x fields 1 a / httl s foo 1 a / hpersist s fields 1 a
        hexpire h 0 fields 3 a b a / exists h
    """)


def test_expired_fields_are_hidden_from_every_read(both):
    both.run("hset h a 1 b 2 / hset gone a 1 / hpexpire h 1 fields 1 a / hpexpire gone 1 fields 1 a")
    both.redis.eventually(lambda: both.ask("hget", "gone", "a") == both.ask("hget", "h", "a") == (None, None))
    both.run("""
        hlen h / hgetall h / hkeys h / hvals h / hmget h a b / hexists h a / hstrlen h a / hscan h 0 / hrandfield h 5
        httl h fields 1 a / exists gone / type gone / ttl gone / get gone / hlen gone / scan 0
        hdel h a / hsetnx gone a 5 / hgetall gone / httl gone fields 1 a
    """)


@pytest.mark.parametrize("seed", seeds(50, 1))
def test_random_commands(both, seed):
    templates = """
        hset KEY FIELD 1|2.5|x / hdel KEY FIELD... / hincrby KEY FIELD 2 / hincrbyfloat KEY FIELD 0.1|-3|1000.7|1e20
        hexpireat KEY TIME CONDITION? fields 2 FIELD FIELD / hexpireat KEY TIME fields 1 FIELD / del KEY
        hpersist KEY fields 1 FIELD / hpexpiretime KEY fields 3 a b c / hgetall KEY / hlen KEY / exists KEY
    """
    pools = {
        "KEY": ["h", "i"],
        "FIELD": ["a", "b", "c"],
        "TIME": [1, FAR, FAR + 1, FAR + 2],
        "CONDITION": ["nx", "xx", "gt", "lt"],
    }
    both.run(random_commands(seed, templates, pools, 500))
    both.compare_keys(*pools["KEY"])
