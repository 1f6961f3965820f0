"""Every command treats a TTL that a delete has missed like any other, and a new key never gets one."""

import pytest

from everwrite.bindings.idle_bitmaps import fold_idle_bitmaps
from tests.support.regions import regions
from tests.support.stores import collect_garbage, exchange, send_changes

pytestmark = pytest.mark.slow

FAR = 9_000_000_000
OF_ANY_TYPE = [
    "persist K",
    f"expireat K {FAR + 1} gt",
    f"expireat K {FAR + 1} lt",
    f"expireat K {FAR - 1} lt",
    f"expireat K {FAR + 1} nx",
    f"expireat K {FAR + 1} xx",
    "rename K K2 / rename K2 K",
    "copy K K2 / copy K2 K replace",
    "set K v keepttl",
    "set K v",
    "del K",
]
# By the command that creates the key, those that update it.
UPDATES = {
    "incr K": ["incr K", "incrbyfloat K 0.5", "append K 1", "setrange K 3 x", "setbit K 7 0", "getex K persist"],
    "setrange K 0 7": ["incr K", "incrbyfloat K 0.5", "append K 1", "setbit K 7 0", "bitfield K incrby u8 0 1"],
    "sadd K a": ["sadd K b", "srem K a / sadd K b", "sunionstore K K", "smove K K2 a / smove K2 K a"],
    "hset K a 1": ["hincrby K a 1", "hincrbyfloat K a 0.5", f"hexpireat K {FAR - 5} fields 1 a"],
    "hset K c 1": ["hdel K c / hset K b 1"],
    "zadd K 1 a": ["zincrby K 1 a", "zadd K gt 5 a", "zpopmin K / zadd K 1 b", "zunionstore K 1 K"],
    "rpush K a": ["lpush K b", "lset K 0 b", "linsert K before a b", "lmove K K left right", "lpop K / rpush K b"],
    "pfadd K a": ["pfadd K b", "pfmerge K K"],
    "xadd K * a 1": ["xadd K * b 1", "xgroup create K g 0", "xtrim K maxlen 0"],
    "json.set K $ [1]": ["json.arrappend K $ 2", "json.set K $ [3]", "json.numincrby K $[0] 1"],
    "bf.add K a": ["bf.add K b"],
}
CREATIONS = [
    *UPDATES,
    *"""incrbyfloat K 0.5; append K a; setbit K 1 1; bitfield K set u8 0 1; setnx K 1; set K 1 keepttl; mset K 1
    hincrby K a 1; hincrbyfloat K a 0.5; hsetnx K a 1; hsetex K fields 1 a 1; zincrby K 1 a; geoadd K 1 1 a; lpush K a
    pfadd K; pfmerge K; xgroup create K g 0 mkstream; bf.reserve K 0.01 10; bf.madd K a b; json.merge K $ 1
    sadd K2 a / rename K2 K; sadd K2 a / copy K2 K; sadd K2 a / smove K2 K a; sadd K2 a / sunionstore K K2
    rpush K2 1 / lmove K2 K left left; rpush K2 1 / sort K2 store K; incr K2 / rename K2 K; set K2 a / bitop not K K2
    zadd K2 1 a / zrangestore K K2 0 -1; pfadd K2 a / pfmerge K K2""".replace("\n    ", "; ").split("; "),
]


@pytest.fixture
def four(tmp_path):
    with regions(tmp_path, 4, shared=True) as found:
        yield found


def miss_ttl(survivor, deleter, key, creation):
    survivor.run(f"{creation.replace('K', key)} / expireat {key} {FAR}")
    deleter.after(survivor).run(f"sadd {key} deleted / del {key}")


def test_commands_keep_or_change_it_like_another_ttl(four):
    survivor, deleter, third, single = four
    cases = [(creation, update) for creation, updates in UPDATES.items() for update in updates + OF_ANY_TYPE]
    for number, (creation, _) in enumerate(cases):
        miss_ttl(survivor, deleter, f"{number}k", creation)
    for sender in (survivor, deleter):
        send_changes(sender.store, third.store)
    differences = []
    for number, (creation, update) in enumerate(cases):
        single.run(f"{creation} / expireat K {FAR}".replace("K", f"{number}k"))
        script = f"{update} / expiretime K".replace("K", f"{number}k")
        if (shown := third.run(script)[-1]) != single.run(script)[-1]:
            differences.append((creation, update, shown))
    assert differences == []
    assert third.store.verify().ok


@pytest.mark.parametrize("has_arrived", [False, True])
def test_a_key_that_is_created_after_the_delete_does_not_get_it(four, has_arrived):
    survivor, deleter, third, _ = four
    for number in range(len(CREATIONS)):
        miss_ttl(survivor, deleter, f"{number}k", "set K lost")
    send_changes(survivor.store, third.store)
    send_changes(deleter.store, third.store)
    for number, creation in enumerate(CREATIONS):
        (third if has_arrived else deleter).run(creation.replace("K", f"{number}k"))
    send_changes(deleter.store, third.store)
    shown = {creation: third("expiretime", f"{number}k") for number, creation in enumerate(CREATIONS)}
    assert shown == dict.fromkeys(CREATIONS, -1)


@pytest.mark.parametrize("is_idle", [False, True])
def test_folding_a_bitmap_keeps_it(four, is_idle):
    survivor, deleter, third, _ = four
    stores = [region.store for region in four]
    survivor.pipeline([("setbit", "k", 64 * n, 1) for n in range(400)])
    miss_ttl(survivor, deleter, "k", "setbit K 1 1")
    collect_garbage(*stores)
    assert third("bitcount", "k") == 401
    before = third("memory", "usage", "k")
    if is_idle:
        for store in stores:
            fold_idle_bitmaps(store)
    else:
        third.pipeline([("setbit", "k", 1, n % 2) for n in range(3000)])
    assert [region("expiretime", "k") for region in four] == [FAR] * 4
    assert third("memory", "usage", "k") < before, "it was not folded"
    exchange(*stores)
    assert [region("expiretime", "k") for region in four] == [FAR] * 4
