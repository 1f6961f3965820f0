"""Options for obstore, which reads the AWS_* variables itself but no profile. Variables take precedence."""

import os
import re
from collections.abc import Callable
from datetime import timedelta
from pathlib import Path
from typing import Any, Final

from everwrite.errors import ConfigError

__all__ = ["s3_options"]

_URL: Final = re.compile(r"https?://([\w.-]+|\[[0-9a-fA-F:.]+\])(:\d{1,5})?(/[\w./~%-]*)?", re.ASCII)
_HEADER_VALUE: Final = re.compile(r"[ -~]*")
# By key in a profile: the variables, in order of precedence.
_VARIABLES: Final = {
    "endpoint_url": ("AWS_ENDPOINT_URL_S3", "AWS_ENDPOINT_URL", "AWS_ENDPOINT"),
    "region": ("AWS_REGION", "AWS_DEFAULT_REGION"),
    "aws_access_key_id": ("AWS_ACCESS_KEY_ID",),
    "aws_secret_access_key": ("AWS_SECRET_ACCESS_KEY",),
    "aws_session_token": ("AWS_SESSION_TOKEN", "AWS_TOKEN"),
}


def s3_options(warn: Callable[[str], object]) -> dict[str, Any]:
    """Arguments of `S3Store`. Raises `ConfigError` for an unusable profile, and values on which obstore would panic."""
    profile, provider = _profile(warn) if os.environ.get("AWS_PROFILE") else ({}, None)
    # Ignoring a nested endpoint would send the backup to AWS instead of the intended store.
    is_nested = "services" in profile or "endpoint_url" in profile.get("s3", "")
    if is_nested and os.environ.keys().isdisjoint(_VARIABLES["endpoint_url"]):
        raise ConfigError("AWS_PROFILE has per-service endpoints, which are not read: set AWS_ENDPOINT_URL")
    values: dict[str, str] = {}
    for key, names in _VARIABLES.items():
        given = {name: os.environ[name] for name in names if name in os.environ}
        if not given and key in profile:
            given[f"{key} of AWS_PROFILE"] = str(profile[key])
        for name, value in given.items():
            if key == "endpoint_url" and not _URL.fullmatch(value):
                raise ConfigError(f"{name} must be unset or a URL, such as https://s3.example:9000")
            if not _HEADER_VALUE.fullmatch(value):
                raise ConfigError(f"{name} contains a line break or another character that is not printable ASCII")
            values.setdefault(key, value)
    client: dict[str, Any] = {"allow_http": values.get("endpoint_url", "").startswith("http://"), "timeout": "120s"}
    if bundle := os.environ.get("AWS_CA_BUNDLE") or profile.get("ca_bundle"):
        client["root_certificate"] = _authorities(bundle)
    location = {key: value for key, value in values.items() if not key.startswith("aws_")}
    return {"client_options": client, "credential_provider": provider, **location}


def _profile(warn: Callable[[str], object]) -> tuple[dict[str, Any], object]:
    """The settings of AWS_PROFILE, and its credential provider."""
    from botocore.exceptions import BotoCoreError, ProfileNotFound
    from botocore.session import Session
    from obstore.auth.boto3 import Boto3CredentialProvider

    try:
        session = Session()
        # botocore hands out credentials that are valid for at least 10 more minutes.
        return session.get_scoped_config(), Boto3CredentialProvider(session, ttl=timedelta(minutes=10))
    except ProfileNotFound as error:
        warn(f"AWS_PROFILE: {error}, so the AWS_* variables or the role of the host or pod are used")
        return {}, None
    except (BotoCoreError, OSError, ValueError) as error:
        raise ConfigError(f"AWS_PROFILE: cannot get credentials: {error}") from None


def _authorities(path: str) -> bytes:
    try:
        content = Path(path).expanduser().read_bytes()
    except OSError as error:
        raise ConfigError(f"AWS_CA_BUNDLE: cannot read {path}: {error.strerror}") from None
    if b"-----BEGIN CERTIFICATE-----" not in content:
        raise ConfigError(f"AWS_CA_BUNDLE: {path} has no PEM certificate")
    return content
