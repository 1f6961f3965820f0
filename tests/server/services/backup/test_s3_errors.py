"""Retries, profiles and private authorities, against a scripted server on loopback. Needs the `s3` extra."""

import os
import ssl
import threading
from http.server import BaseHTTPRequestHandler, HTTPServer
from importlib.util import find_spec
from urllib.parse import parse_qs, urlsplit

import pytest
import trustme

from everwrite.errors import BackupError, ConfigError
from everwrite.server.services.backup import s3_bucket
from everwrite.server.services.backup.destinations import open_destination
from everwrite.server.services.backup.s3_settings import s3_options
from tests.cluster.processes import HOST, lacks

pytestmark = pytest.mark.soak
BODY = b"<ListBucketResult></ListBucketResult>"


class Scripted(BaseHTTPRequestHandler):
    """Answers with the server's next fault: "STATUS CODE", "close" or "truncate". Succeeds once there is none."""

    def answer(self):
        self.rfile.read(int(self.headers.get("Content-Length", 0)))
        self.server.signatures.append(self.headers["Authorization"])
        fault, _, code = (self.server.faults.pop(0) if self.server.faults else "").partition(" ")
        if fault != "close":
            body = f"<Error><Code>{code}</Code></Error>".encode() if code else self.listing()
            self.send_response_only(int(fault) if code else 200)
            self.send_header("Content-Length", len(body) + (fault == "truncate"))
            self.send_header("ETag", '"1"')
            self.end_headers()
            self.wfile.write(body)

    def listing(self):
        """One of the server's `names` on each page."""
        query = parse_qs(urlsplit(self.path).query)
        names, [token], [after] = (
            self.server.names,
            query.get("continuation-token", [""]),
            query.get("start-after", [""]),
        )
        if not (rest := [name for name in names[names.index(token) + 1 if token else 0 :] if name > after]):
            return BODY
        more = f"<NextContinuationToken>{rest[0]}</NextContinuationToken>" * (len(rest) > 1)
        item = f"<Key>{rest[0]}</Key><Size>1</Size><LastModified>2026-01-01T00:00:00Z</LastModified>"
        return f"<ListBucketResult><Contents>{item}</Contents>{more}</ListBucketResult>".encode()

    do_GET = do_PUT = do_DELETE = answer


@pytest.fixture
def s3(tmp_path, monkeypatch):
    find_spec("obstore") or lacks("obstore is missing: pip install '.[s3]'")
    authority, tls = trustme.CA(), ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    authority.issue_cert(HOST).configure_cert(tls)
    authority.cert_pem.write_to_path(tmp_path / "ca.pem")
    for name in [name for name in os.environ if name.startswith("AWS_") or name.lower().endswith("_proxy")]:
        monkeypatch.delenv(name)
    monkeypatch.setattr(s3_bucket, "BACKOFF", s3_bucket.BACKOFF._replace(first=0.0001))
    with HTTPServer((HOST, 0), Scripted) as server:
        server.socket, server.faults, server.signatures = tls.wrap_socket(server.socket, server_side=True), [], []
        server.names = []
        url = f"https://{HOST}:{server.server_port}"
        # Even a lookup of credentials must stay on loopback.
        monkeypatch.setenv("AWS_EC2_METADATA_DISABLED", "true")
        monkeypatch.setenv("AWS_EC2_METADATA_SERVICE_ENDPOINT", url)
        variables = {"ENDPOINT_URL": url, "METADATA_ENDPOINT": url, "CA_BUNDLE": str(tmp_path / "ca.pem")}
        for name, value in (variables | {"ACCESS_KEY_ID": "id", "SECRET_ACCESS_KEY": "secret"}).items():
            monkeypatch.setenv(f"AWS_{name}", value)
        threading.Thread(target=server.serve_forever, args=(0.01,)).start()
        yield server
        server.shutdown()


@pytest.mark.parametrize("failures", [1, 6])
@pytest.mark.parametrize("order", ["0123456789", "7294058163"])
def test_an_interrupted_listing_is_complete_in_any_order(s3, failures, order):
    bucket = s3_bucket.S3Bucket("bucket", "shop", print)
    s3.names, s3.faults = [f"shop/log/{digit}" for digit in order], ["", "", "", *["503 SlowDown"] * failures] * 3
    assert [*bucket.sizes("log")] == [name.removeprefix("shop/") for name in s3.names]
    # A brief failure repeats only its page.
    assert failures > 1 or len(s3.signatures) == 10 + 3


def test_every_request_outlasts_transient_errors(s3):
    bucket = open_destination("s3://bucket", (warnings := []).append)
    for request, result in (
        (lambda: bucket.get("a"), BODY),
        (lambda: bucket.sizes("a"), {}),
        (bucket.top_level, set()),
        (lambda: bucket.put("a", b"data"), None),
        (lambda: bucket.delete("a"), None),
    ):
        s3.faults += ["close", "503 SlowDown", "400 RequestTimeout", "429 TooMany", "500 InternalError"]
        if isinstance(result, dict | set):
            s3.faults *= 3  # obstore repeats a page of a listing a few times by itself
        s3.faults += ["truncate"] * (result is not None)
        assert (request(), s3.faults) == (result, [])
    assert len(warnings) == 5


@pytest.mark.parametrize("fault", ["403 AccessDenied", "404 NoSuchBucket", "501 NotImplemented"])
def test_other_errors_are_not_retried(s3, fault):
    s3.faults.append(fault)
    with pytest.raises(BackupError, match=f"s3://bucket/a: {fault[4:]}$"):
        open_destination("s3://bucket").get("a")


def test_retries_end_at_their_limit_and_on_exit(s3, monkeypatch):
    s3.faults += ["503 SlowDown"] * 1000
    (stopped := open_destination("s3://bucket")).stop_retrying()
    with pytest.raises(BackupError, match=r"SlowDown$"):
        stopped.get("a")
    monkeypatch.setattr(s3_bucket, "RETRY_SECONDS", 0.05)
    with pytest.raises(BackupError, match="SlowDown; gave up after"):
        open_destination("s3://bucket").get("a")


def test_an_unknown_authority_is_named(s3, monkeypatch):
    monkeypatch.delenv("AWS_CA_BUNDLE")
    with pytest.raises(BackupError, match=r"certificate is refused \(UnknownIssuer\); AWS_CA_BUNDLE"):
        open_destination("s3://bucket").get("a")


PROFILES = """
[profile shop]
region = far
endpoint_url = {url}
[profile process]
region = far
endpoint_url = {url}
credential_process = echo '{{"Version": 1, "AccessKeyId": "process", "SecretAccessKey": "s"}}'
[profile failing]
credential_process = false
[profile keyless]
region = far
[profile nested]
services = local
aws_access_key_id = id
aws_secret_access_key = hunter2
[profile folded]
aws_access_key_id = hunter2
  more
aws_secret_access_key = hunter2
"""


@pytest.fixture
def profiles(s3, tmp_path, monkeypatch):
    """Selects the profile `shop`, and unsets the variables that would override it."""
    monkeypatch.chdir(tmp_path)
    (tmp_path / "config").write_text(PROFILES.format(url=os.environ["AWS_ENDPOINT_URL"]))
    (tmp_path / "keys").write_text("[shop]\naws_access_key_id=shop\naws_secret_access_key=hunter2%\n")
    (tmp_path / "broken").write_text("hunter2")
    for name in ("AWS_ACCESS_KEY_ID", "AWS_SECRET_ACCESS_KEY", "AWS_ENDPOINT_URL"):
        monkeypatch.delenv(name)
    files = {"AWS_CONFIG_FILE": "config", "AWS_SHARED_CREDENTIALS_FILE": "keys", "BOTO_CONFIG": "absent"}
    for name, value in (files | {"AWS_PROFILE": "shop"}).items():
        monkeypatch.setenv(name, value)


@pytest.mark.parametrize(
    ("variables", "key", "region"),
    [
        ({}, "shop", "far"),
        ({"AWS_PROFILE": "process"}, "process", "far"),
        ({"AWS_ACCESS_KEY_ID": "own", "AWS_SECRET_ACCESS_KEY": "s", "AWS_REGION": "near"}, "own", "near"),
    ],
)
def test_a_profile_gives_what_the_variables_do_not(s3, profiles, monkeypatch, variables, key, region):
    for name, value in variables.items():
        monkeypatch.setenv(name, value)
    open_destination("s3://bucket", pytest.fail).get("a")
    [signature] = s3.signatures
    assert (f"Credential={key}/" in signature, f"/{region}/s3/" in signature) == (True, True)


def test_a_missing_profile_leaves_the_credentials_to_obstore(profiles, monkeypatch):
    monkeypatch.setenv("AWS_PROFILE", "absent")
    assert s3_options((warnings := []).append)["credential_provider"] is None
    assert ["(absent) could not be found" in each for each in warnings] == [True]


@pytest.mark.parametrize(
    ("name", "value", "message"),
    [
        ("AWS_PROFILE", "nested", "set AWS_ENDPOINT_URL"),
        ("AWS_PROFILE", "folded", "aws_access_key_id of AWS_PROFILE contains a line break"),
        ("AWS_PROFILE", "failing", "cannot get credentials: .*custom-process"),
        ("AWS_PROFILE", "keyless", "cannot get credentials"),
        ("AWS_CONFIG_FILE", "broken", "Unable to parse config file: broken"),
    ],
)
def test_an_unusable_profile_is_named_without_its_secrets(profiles, monkeypatch, name, value, message):
    monkeypatch.setenv(name, value)
    with pytest.raises(ConfigError, match=message) as caught:
        s3_options(pytest.fail)
    assert "hunter2" not in str(caught.value)
