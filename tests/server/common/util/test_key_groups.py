"""Groups of key names show no secrets, and propose only their own prefixes."""

import random
import string

import pytest

from everwrite.server.common.settings.presets.suggestions import Sample, suggest
from everwrite.server.common.util.key_groups import group_keys, masked
from everwrite.server.requests.homes.order_use import RecentUse
from everwrite.server.services.inspection.ordering_notes import ordering_notes


@pytest.mark.parametrize(
    ("name", "pattern"),
    [
        ("queues:default", "queues:default"),
        ("PHPREDIS_SESSION:9f86d081884c7d65", "PHPREDIS_SESSION:*"),
        ("laravel-cache-Xk3pQ9zLm2Vb8RtYw4Nc", "laravel-cache-*"),
        (":1:django.contrib.sessions.cachek2j4h5g6", ":*:django.contrib.sessions.*"),
        ("api:v2:{1234}:shoppingCart", "api:v2:{*}:shoppingCart"),
        ("reset:ada@shop.example", "reset:*"),
        ("job:550e8400-e29b-41d4-a716-446655440000", "job:*"),
        (r"token:ab\xffcd", "token:*"),
        ("\u4f1a\u8bdd:7", "\u4f1a\u8bdd:*"),
        ("reset:abeduvokelim", "reset:*"),
        ("coupon:{KOLAVEDU}", "coupon:{*}"),
        ("", ""),
    ],
)
def test_variable_parts_are_masked(name, pattern):
    assert masked(name) == pattern


@pytest.mark.parametrize("letters", [string.ascii_letters + string.digits + "-_", string.ascii_lowercase, "abcdef012"])
@pytest.mark.parametrize("length", [8, 40])
@pytest.mark.parametrize("prefix", ["", "login:", "login_"])
def test_random_tokens_form_one_group(letters, length, prefix):
    draw = random.Random(length)
    names = [prefix + draw.choice(letters.strip("-_")) + "".join(draw.choices(letters, k=length)) for _ in range(600)]
    assert group_keys((2, name) for name in names) == [(2, f"{prefix}*", prefix, names)]


def test_a_prefix_covers_no_other_keys():
    names = ["jobs", "jobs_done", "lock:1", "lock:2", "user:1:lock", "rate:1", "mail:1"]
    groups = group_keys([*((0, name) for name in names), (3, "rate:1")], ["mail:queue"])
    assert {str(group): group.prefix for group in groups} == {
        "lock:* (database 0)": "lock:", "jobs (database 0)": "", "jobs_done (database 0)": "jobs_done",
        "user:*:lock (database 0)": "", "rate:* (database 0)": "", "rate:* (database 3)": "", "mail:* (database 0)": "",
    }  # fmt: skip


def test_the_status_shows_the_same_groups():
    use = RecentUse()
    use.add([], 30, [b"lock:7f3a9c01", b"lock:0b1d44e2", b"Xk3pQ9zLm2Vb8RtY:mutex"])
    first, second = ordering_notes([], use.round_trips(), 3)
    assert first.startswith("lock:* in database 0: about 20 round trips in the last minute. `everwrite config set b")
    assert second == "*:mutex in database 0: about 10 round trips in the last minute"


def test_no_preset_is_proposed_for_a_token_or_for_a_prefix_of_other_keys():
    names = [(0, b"_kombu.binding.%b" % each) for each in (b"mails", b"Xk3pQ9zLm2Vb8RtY", b"default")]
    facts = [b"%b\0queue %b" % (name, name.rpartition(b".")[2]) for _, name in names]
    found = suggest(Sample([*names, (0, b"default_size")], facts))
    assert (found.arguments, "Xk3" in str(found.uncovered)) == (["celery", "celery=mails"], False)
