"""Which profile is in use."""

import shutil

import pytest

from everwrite.errors import ConfigError
from everwrite.server.tools.cmdline.support.profile import load_profile, remember


def write(folder, name):
    path = folder / name / "profile.json"
    path.parent.mkdir()
    nodes = '[{"name": "eu-0", "region": "eu", "address": "127.0.0.1:1"}]'
    path.write_text(f'{{"version": 1, "cluster": "{name}", "nodes": {nodes}, "password_file": "password"}}')
    return path


def test_the_first_cluster_is_remembered_until_its_directory_is_gone(tmp_path, monkeypatch):
    monkeypatch.setenv("XDG_CONFIG_HOME", str(tmp_path / "config"))
    shop, trial = write(tmp_path, "shop"), write(tmp_path, "trial")
    assert load_profile() is None
    assert [remember(each) for each in (shop, trial, shop)] == [True, False, True]
    assert load_profile().password_file == str(shop.resolve().with_name("password"))
    shutil.rmtree(shop.parent)
    assert load_profile() is None
    assert (remember(trial), load_profile().cluster) == (True, "trial")
    monkeypatch.setenv("EVERWRITE_PROFILE", "")
    assert load_profile() is None


def test_tests_remember_no_cluster(tmp_path):
    assert (remember(write(tmp_path, "shop")), load_profile()) == (False, None)


def test_the_variable_names_a_profile_that_must_be_usable(tmp_path, monkeypatch):
    monkeypatch.setenv("EVERWRITE_PROFILE", str(path := write(tmp_path, "shop")))
    assert load_profile().cluster == "shop"
    for spoil in (lambda: path.write_text('{"version": 1}'), path.unlink):
        spoil()
        with pytest.raises(ConfigError, match=r"profile\.json: is no usable profile"):
            load_profile()
