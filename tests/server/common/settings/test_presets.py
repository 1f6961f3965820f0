"""Presets: their files, what they change, and how keys are recognised."""

import pytest

from everwrite.errors import ConfigError
from everwrite.server.common.settings.cluster_file import parse_cluster
from everwrite.server.common.settings.global_settings import check
from everwrite.server.common.settings.presets.catalog import catalog, plan, select
from everwrite.server.common.settings.presets.suggestions import suggest
from tests.support import ROOT


def test_all_presets_are_valid_together_and_a_second_run_changes_nothing():
    changes, homes, kept = plan(catalog().values(), {}, [], "eu")
    check(changes, {}, regions=["eu"], resolvers=[])
    assert (homes, kept) == (["LIMITS:", "redbeat:"], {})
    assert plan(catalog().values(), changes, homes, "us") == ({}, [], {})


def test_the_guide_lists_every_preset():
    guide = (ROOT / "docs" / "guides" / "applications.md").read_text()
    assert [name for name in catalog() if f"| `{name}` |" not in guide] == []


def test_a_custom_prefix_replaces_the_default_but_a_celery_queue_does_not():
    selected = select(["sidekiq=shop:", "celery=emails"])
    assert selected["sidekiq"].prefixes == ("shop:",)
    assert {*selected["celery"].prefixes} == {*catalog()["celery"].prefixes, "emails"}


def test_existing_settings_stay():
    settings = {"buckets.se.policy": "siblings", "buckets.r.scope": "regional"}
    found = plan(select(["Express_Session", "rq", "rq=jobs:urgent", "rq=jobs:"]).values(), settings, [])
    assert found == ({"buckets.jobs:.scope": "regional"}, [], {"buckets.se.policy": "siblings"})


@pytest.mark.parametrize(("name", "cause"), [("celry", "no preset 'celry'"), ("rq=", "one prefix"), ("rq=a,b", "one")])
def test_a_cluster_file_with_a_bad_preset_is_refused(name, cause):
    cluster = parse_cluster(f'cluster="c"\nsettings.presets=["{name}"]\nregions.eu.a="127.0.0.1"', "c.toml")
    with pytest.raises(ConfigError, match=f"c.toml.*presets.*{cause}"):
        cluster.config_of(cluster.members[0], (), joins=False)


def test_own_queues_and_prefixes_are_found():
    keys = b"_kombu.binding.tasks\6\26emails _kombu.binding.reply.celery.pidbox\6\26r emails emails_sent:1 "
    keys += b"{q}:mail:stalled-check {q}:mail:7 shop:1:django.contrib.sessions.cacheabc cart:1 cart:2 socket.io#/#"
    found = suggest(keys.split())
    assert found.arguments == [
        "bullmq={q}:", "celery", "celery=emails", "django-sessions=shop:1:django.contrib.sessions", "socket.io",
    ]  # fmt: skip
    assert (found.unknown, found.captured) == ({"cart:": 2, "emails_sent:": 1}, {"emails_sent:": 1})


def test_common_words_alone_do_not_suggest_sidekiq():
    keys = [b"retry", b"deadline:1", b"", b"\xff7"]
    assert suggest(keys).arguments == []
    assert suggest([*keys, b"queues"]).captured == {"deadline:": 1}
