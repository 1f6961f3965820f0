"""The AWS_* variables. No test here opens a connection; profiles are tested in test_s3_errors.py."""

import os

import pytest

from everwrite.errors import ConfigError
from everwrite.server.services.backup.s3_settings import s3_options


@pytest.mark.parametrize(
    ("name", "value", "message"),
    [
        ("AWS_CA_BUNDLE", "absent", "cannot read absent"),
        ("AWS_CA_BUNDLE", "broken", "no PEM certificate"),
        ("AWS_ACCESS_KEY_ID", "hunter2\n", "AWS_ACCESS_KEY_ID contains a line break"),
        ("AWS_SESSION_TOKEN", "hunter2\r", "AWS_SESSION_TOKEN contains a line break"),
    ],
)
def test_unusable_settings_are_named_without_their_secrets(tmp_path, monkeypatch, name, value, message):
    monkeypatch.chdir(tmp_path)
    (tmp_path / "broken").write_text("hunter2")
    for each in [each for each in os.environ if each.startswith("AWS_")]:
        monkeypatch.delenv(each)
    monkeypatch.setenv(name, value)
    with pytest.raises(ConfigError, match=message) as caught:
        s3_options(pytest.fail)
    assert "hunter2" not in str(caught.value)
