"""A change of one user leaves the others as they are, and does no work for them."""

import random

from everwrite.server.commands.auth import directory
from everwrite.server.commands.auth.directory import Directory, encode_user
from everwrite.server.commands.auth.policy import Policy
from tests.server.commands.auth.test_databases import user_with
from tests.support.stores import open_store


def test_the_policy_follows_any_sequence_of_changes():
    policy, chance, keys = Policy(), random.Random(1), {}
    names = [b"%d" % number for number in range(0, 300, 11)]
    for step in range(200):
        changed = {name: chance.choice([None, b"k%d" % step]) for name in chance.sample(names, 3)}
        policy.set_users(
            {n: key and user_with(f"+get ~{key.decode()}") for n, key in changed.items()}, requires_login=True
        )
        keys |= changed
        for name, key in keys.items():
            assert policy.knows(name) == bool(key)
            assert (policy.check(name, [b"GET", key or b""]) is None) == bool(key)
            assert policy.check(name, [b"GET", b"other"]) is not None


def test_a_change_decodes_only_its_user(monkeypatch):
    record, decoded, told = encode_user(user_with("on nopass")), [], []
    with open_store(1) as store:
        users = Directory(store, Policy())
        for number in range(20):
            users.put(b"%d" % number, b"", record)
        users.refresh()
        users.watchers.append(told.append)
        users.put(b"7", record, b"")
        monkeypatch.setattr(directory, "decode_user", decoded.append)
        users.refresh()
    assert decoded == [b""]
    assert [[*before] for before in told] == [[b"7"]]
    assert len(users.users) == 20


def test_a_user_that_comes_and_goes_between_two_refreshes_is_removed():
    record = encode_user(user_with("on nopass"))
    with open_store(1) as store:
        users = Directory(store, Policy())
        users.put(b"brief", b"", record)
        users.refresh_user(b"brief")
        assert users.is_valid(b"brief", b"")
        users.put(b"brief", record, b"")
        users.refresh()
        assert not users.is_valid(b"brief", b"")


def test_an_idle_store_is_not_read_again(monkeypatch):
    monkeypatch.setattr(directory, "REREAD_USERS", 2)
    record = encode_user(user_with("on nopass"))
    with open_store(1) as store:
        users = Directory(store, Policy())
        for number in range(5):
            users.put(b"%d" % number, b"", record)
        for _ in range(3):
            users.refresh()
        with monkeypatch.context() as idle:
            idle.delattr(directory, "system_items")
            users.refresh()
        users.put(b"4", record, b"")
        users.refresh()
    assert sorted(users.records) == [b"0", b"1", b"2", b"3"]
