"""TTLs in three regions, with real clients."""

import itertools

import pytest

from tests.cluster.shared_lab.test_convergence import same_everywhere
from tests.support import eventually


@pytest.mark.slow
def test_a_region_that_is_cut_off_does_not_destroy_an_extended_key(connected_lab):
    lab = connected_lab
    us, eu, _ = lab.clients()
    keys = "ttl:session", "ttl:cart"
    us.set("ttl:session", "data")
    us.sadd("ttl:cart", "tea")
    assert us.wait(2, 30_000) == 2
    lab.cut_all()
    # The other region does not hear of the short TTL, so its extension is in time however slow the machine is.
    assert all(us.pexpire(key, 100) for key in keys)
    eventually(lambda: not us.exists(*keys))
    assert all(eu.expire(key, 600) for key in keys)
    assert us.sadd("ttl:cart", "milk") == 1
    lab.heal()
    same_everywhere(lab, lambda client: client.get("ttl:session"), b"data")
    # The milk began a lifetime without a TTL.
    same_everywhere(lab, lambda client: (client.smembers("ttl:cart"), client.ttl("ttl:cart")), ({b"tea", b"milk"}, -1))


@pytest.mark.slow
def test_rate_limiter_counters_all_expire_and_are_removed(connected_lab):
    clients = connected_lab.clients()
    keys = [f"ttl:limit:{user}" for user in range(5)]
    for client, key in itertools.islice(zip(itertools.cycle(clients), itertools.cycle(keys)), 600):
        if client.incr(key) == 1:
            client.pexpire(key, 30)
    same_everywhere(connected_lab, lambda client: client.exists(*keys), 0)

    def removed(client):
        return all(b"expired" not in str(client.execute_command("EW.WHY", key)).encode() for key in keys)

    same_everywhere(connected_lab, removed, True)
