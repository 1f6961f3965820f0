"""Presets: their files, what they change, and how keys are recognised."""

import pytest

from everwrite.errors import ConfigError
from everwrite.server.common.settings.cluster_file import parse_cluster
from everwrite.server.common.settings.global_settings import check, flat, nested
from everwrite.server.common.settings.presets.catalog import catalog, plan, select
from everwrite.server.common.settings.presets.files import read_preset
from everwrite.server.common.settings.presets.suggestions import Sample, suggest
from tests.support import ROOT


def test_all_presets_are_valid_together_and_a_second_run_changes_nothing():
    changes, homes, kept = plan(catalog().values(), {}, [], "eu")
    check(changes, {}, resolvers=[])
    assert (homes, kept) == ([], {})
    assert plan(catalog().values(), changes, homes, "us") == ({}, [], {})


def test_the_guide_lists_every_preset():
    guide = (ROOT / "docs" / "reference" / "presets.md").read_text()
    assert [name for name in catalog() if f"| `{name}` |" not in guide] == []


def test_a_custom_prefix_replaces_the_default_but_a_celery_queue_does_not():
    selected = select(["sidekiq=shop:", "celery=emails"])
    assert selected["sidekiq"].prefixes == ("shop:",)
    assert {*selected["celery"].prefixes} == {*catalog()["celery"].prefixes, "emails"}


def test_existing_settings_stay():
    settings = {"buckets.se.policy": "siblings", "buckets.r.scope": "regional"}
    found = plan(select(["Express_Session", "rq", "rq=jobs:urgent", "rq=jobs:"]).values(), settings, [])
    changes = {"buckets.jobs:.scope": "regional", "buckets.sess:.ordering": "local"}
    assert found == (changes, [], {"buckets.se.policy": "siblings"})


@pytest.mark.parametrize(
    ("name", "cause"),
    [
        ("celry", "no preset 'celry'"), ("rq=", "one prefix"), ("rq=a,b", "one"), ("shop.toml", "is a file"),
        ("faststream", "no default prefix"),
    ],
)  # fmt: skip
def test_a_cluster_file_with_a_bad_preset_is_refused(name, cause):
    cluster = parse_cluster(f'cluster="c"\nsettings.presets=["{name}"]\nregions.eu.a="127.0.0.1"', "c.toml")
    with pytest.raises(ConfigError, match=f"c.toml.*presets.*{cause}"):
        cluster.config_of(cluster.members[0], (), joins=False)


def sample_of(keys, facts):
    return Sample([(0, key) for key in keys], facts)


def sizes(groups):
    return {group.pattern: len(group.names) for group in groups}


def test_own_queues_and_prefixes_are_found():
    keys = b"_kombu.binding.tasks emails emails:3 emails_sent:1 "
    keys += b"{q}:mail:stalled-check {q}:mail:7 shop:1:django.contrib.sessions.cacheabc cart:1 cart:2"
    found = suggest(sample_of(keys.split(), [b"_kombu.binding.tasks\0queue emails"]))
    assert found.arguments == ["bullmq={q}:", "celery", "django-sessions=shop:1:django.contrib.sessions"]
    assert sizes(found.unknown) == {"cart:*": 2, "emails_sent:*": 1}
    assert found.uncovered == ["celery=emails would also apply to emails_sent:* (database 0)"]


def test_common_words_alone_do_not_suggest_sidekiq():
    keys = [b"retry", b"deadline:1", b"", b"\xff7"]
    assert suggest(sample_of(keys, [])).arguments == []
    assert sizes(suggest(sample_of([*keys, b"queues"], [])).captured) == {"deadline:*": 1}


def test_a_library_whose_prefix_cannot_be_named_is_reported():
    found = suggest(sample_of([b"a,b"], [b"a,b\0stream __data__ group"]))
    assert (found.arguments, found.presets, found.unknown) == ([], {"faststream": 1}, [])
    assert found.uncovered == ["faststream cannot name the prefix a,b"]


def test_every_preset_states_its_trade():
    assert [name for name, preset in catalog().items() if not (preset.round_trips and preset.gives_up)] == []


def test_a_retired_preset_is_ignored_in_a_configuration_and_refused_as_an_argument():
    assert select(["Limits_Strict", "django-cacheops=ops:", "rq"]).keys() == {"rq"}
    with pytest.raises(ConfigError, match="limits-strict was removed"):
        select(["limits-strict"], read_preset)


@pytest.fixture
def saved(tmp_path):
    def save(text):
        (tmp_path / "Shop.toml").write_text(text, encoding="utf-8")
        return str(tmp_path / "Shop.toml")

    return save


def test_the_built_in_presets_are_valid_as_files():
    folder = ROOT / "server" / "common" / "settings" / "presets"
    assert {name: read_preset(f"{folder}/{name}.toml") for name in catalog()} == catalog()


def test_a_file_is_applied_with_its_exceptions(saved):
    file = saved(
        '\ufeff[[rules]]\r\nprefixes = "cache:"\r\nsettings = { policy = "Delete_Wins", max_age = 5 }\r\n'
        '[[rules]]\nprefixes = ["cache:cart:"]\nsettings.policy = "siblings"\n'
        '[[rules]]\nprefixes = ["lock:"]\nhome = true'
    )
    presets = select([file], read_preset)
    changes, homes, kept = plan(presets.values(), {}, [])
    assert changes == {
        "buckets.cache:.policy": "delete-wins", "buckets.cache:.max_age": "5s",
        "buckets.cache:cart:.policy": "siblings",
    }  # fmt: skip
    assert (homes, kept) == (["lock:"], {})
    assert plan(presets.values(), changes, homes) == ({}, [], {})
    found = suggest(sample_of([b"lock:1", b"other:1"], []), presets)
    assert (found.arguments, found.presets, sizes(found.unknown)) == ([file], {file: 1}, {"other:*": 1})


@pytest.mark.parametrize(
    ("text", "cause"),
    [
        ("", "needs one or more tables"),
        ('[rules]\nprefixes = ["a"]\nhome = true', "needs one or more tables"),
        ('prefixes = ["a"]', "belongs below"),
        ('[[rules]]\nprefixes = ["a"]\nhome = true\nlibrary = "x"', "belongs above"),
        ('[[rules]]\nprefix = "a"', "rule 1: prefix: unknown key; did you mean prefixes"),
        ('[[rules]]\nprefixes = ["a"]\nscope = "regional"', "is a bucket setting"),
        ('[[rules]]\nprefixes = ["a"]', "has no effect"),
        ("[[rules]]\nhome = true", "missing required field `prefixes`"),
        ("[[rules]]\nprefixes = [1]\nhome = true", "Expected `str`, got `int`"),
        ('[[rules]]\nprefixes = ["a:*"]\nhome = true', "literal beginning"),
        ('[[rules]]\nprefixes = "a:, b:"\nhome = true', "without a comma"),
        ('[[rules]]\nprefixes = ["a"]\nhome = "eu"', "--home REGION"),
        ('[[rules]]\nprefixes = ["a"]\nsettings.scope = "local"', "settings.scope = 'local': must be global or"),
        ('[[rules]]\nprefixes = ["a"]\nsettings.polcy = "lww"', "did you mean policy"),
        ('[[rules]]\nprefixes = ["a"]\nsettings.scope = "regional"\nhome = true', "neither a home"),
        ('rules = [{prefixes="a", settings.policy="lww"}, {prefixes="a", settings.policy="siblings"}]', "gets both"),
        ('signatures = ["("]\n[[rules]]\nprefixes = ["a"]\nhome = true', "no regular expression"),
        ("[[rules]]\nprefixes = [a]", "line 2"),
    ],
)
def test_a_bad_file_is_refused_with_its_cause(saved, text, cause):
    with pytest.raises(ConfigError, match=f"Shop.toml: .*{cause}"):
        read_preset(saved(text))


def test_a_setting_that_an_earlier_preset_stored_is_ignored():
    stored = {"buckets.:1:.policy": "delete-wins", "buckets.:1:.sharing": "allow"}
    check(stored, {}, resolvers=[])
    assert flat(nested(stored)) == {"buckets.:1:.policy": "delete-wins"}
