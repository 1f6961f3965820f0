"""Edits of one user in regions that are cut off from each other."""

import random
from contextlib import ExitStack

import pytest

from everwrite.server.commands.auth import directory, rules
from everwrite.server.commands.auth.directory import Directory, encode_user, stored_users
from everwrite.server.commands.auth.edits import EDITS_MAX
from everwrite.server.commands.auth.policy import Policy
from everwrite.server.commands.auth.rules import User, apply_rules
from tests.server.commands.auth.conftest import PASSWORD
from tests.support.sampling import seeds
from tests.support.stores import exchange, open_store

NEW = User(bytes(16))
START = "on >old ~shop:* &news +@read +set"
DELETE = None


class Region:
    def __init__(self, store):
        self.store, self.directory = store, Directory(store, Policy())
        self.directory.keeps_histories = True

    def user(self, name=b"u"):
        self.directory.refresh()
        return self.directory.users.get(name)

    def edit(self, text, name=b"u"):
        before, applied = self.user(name), []
        after = None if text is DELETE else apply_rules(before or NEW, text.encode().split(), applied)
        assert self.directory.put(name, encode_user(before), encode_user(after), applied) is None


@pytest.fixture
def regions(monkeypatch):
    monkeypatch.setattr(rules, "derive", lambda _salt, digest: digest)  # scrypt is slow on purpose
    with ExitStack() as stack:
        yield [Region(stack.enter_context(open_store(number))) for number in (1, 2, 3)]


def heal(*regions):
    exchange(*(region.store for region in regions))


def effect(user):
    if user is None:
        return None
    selectors = [(each.allowed(), {*each.keys}, {*each.channels}, each.databases) for each in user.selectors]
    return user.enabled, user.nopass, {*user.passwords}, selectors


def made_by(text):
    return effect(None if text is DELETE else apply_rules(NEW, text.encode().split()))


@pytest.mark.parametrize("swapped", [False, True])
@pytest.mark.parametrize(
    ("one", "other", "result"),
    [
        (DELETE, "~report:*", DELETE),
        (DELETE, f"reset {START}", DELETE),
        ("<old >new", "~report:*", f"{START} <old >new ~report:*"),
        ("<old", ">old >more", f"{START} <old >more"),
        ("resetpass >new", "nopass", f"{START} resetpass >new"),
        ("resetpass", ">unseen", f"{START} resetpass"),
        ("off", "on +del", f"{START} off +del"),
        ("-get", "-set", f"{START} -get -set"),
        ("-@dangerous", "+@all", f"{START} +@all -@dangerous"),
        ("-get +del", "+get -del +incr", f"{START} -get +incr"),
        ("-select +del", "+select|0 -del", START),
        ("resetkeys %R~shop:*", "allkeys", f"{START} resetkeys %R~shop:*"),
        ("resetchannels &alerts", "allchannels", f"{START} resetchannels &alerts"),
        ("db=1,2", "db=2,3", f"{START} db=2"),
        ("clearselectors", "(+@all)", START),
        ("(+del)", ">more", f"{START} (+del) >more"),
        ("reset on >new ~* +@all", "reset on >new ~* +@all", "on >new ~* +@all"),
    ],
)
def test_both_edits_apply_and_a_revocation_wins(regions, one, other, result, swapped):
    regions[0].edit(START)
    heal(*regions)
    regions[swapped].edit(one)
    regions[not swapped].edit(other)
    heal(*regions)
    assert [effect(region.user()) for region in regions] == [made_by(result)] * 3
    assert stored_users(regions[2].store) == regions[2].directory.records
    regions[2].edit(f"reset {START}")
    heal(*regions)
    assert [effect(region.user()) for region in regions] == [made_by(START)] * 3


def test_a_deletion_covers_a_user_that_has_not_arrived(regions):
    regions[0].edit(DELETE)
    regions[1].edit(START)
    heal(*regions)
    assert [region.user() for region in regions] == [None] * 3


def test_a_script_that_recreates_a_user_can_run_in_every_region(regions):
    for region in regions:
        region.edit(DELETE)
        region.edit(START)
    heal(*regions)
    assert [effect(region.user()) for region in regions] == [made_by(START)] * 3


def test_a_forgotten_revocation_still_ends_the_login(regions):
    regions[0].edit(START)
    heal(*regions)
    regions[0].edit("<old")
    for number in range(EDITS_MAX + 1):
        regions[0].edit(f"~a{number}")
        regions[1].edit(f"~b{number}")
    regions[1].edit("~last")
    heal(*regions)
    assert [region.user().passwords for region in regions] == [()] * 3


def test_a_losing_edit_is_found_among_more_users_than_one_refresh_reads(regions, monkeypatch):
    monkeypatch.setattr(directory, "REREAD_USERS", 2)
    names = [b"u%d" % number for number in range(5)]
    for text, region in (START, regions[0]), ("off", regions[0]), ("~x", regions[1]):
        for name in names:
            region.edit(text, name)
        if text == START:
            heal(*regions)
    heal(*regions)
    for _ in range(3):
        regions[1].directory.refresh()
    assert [regions[1].directory.users[name].enabled for name in names] == [False] * 5


def test_nothing_new_is_stored_before_the_upgrade_is_finalized(regions):
    regions[0].directory.keeps_histories = False
    regions[0].edit(START)
    assert [key for key, _ in regions[0].store.system_items(b"user")] == [b"user/u"]


@pytest.mark.parametrize("seed", seeds(200, 4))
def test_regions_converge_with_every_grant_and_no_removed_password(regions, seed):
    rng = random.Random(seed)
    regions[0].edit("on " + " ".join(f">p{number}" for number in range(12)))
    heal(*regions)
    for number in range(12):
        rng.choice(regions).edit(f"<p{number} ~k{number}" if number % 2 else f"&c{number}")
        if rng.random() < 0.4:
            heal(*rng.sample(regions, 2))
    heal(*regions)
    wanted = "on " + " ".join(f">p{number} &c{number} ~k{number + 1}" for number in range(0, 12, 2))
    assert len({region.user() for region in regions}) == 1
    assert effect(regions[0].user()) == made_by(wanted)


@pytest.mark.parametrize("rule", ["resetpass", "nopass", "reset on +@all", f">{PASSWORD} <{PASSWORD}"])
def test_a_rule_that_cannot_remove_the_files_password_is_refused(secured, rule):
    with secured.connect("default") as peer:
        before = peer.ask("ACL", "LIST")
        assert b"ACL rules cannot remove" in peer.ask("ACL", "SETUSER", "default", *rule.split())
        assert peer.ask("ACL", "LIST") == before
