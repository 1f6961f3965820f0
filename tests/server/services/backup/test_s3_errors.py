"""Retries, profiles and private authorities, against a scripted server on loopback. Needs the `s3` extra."""

import os
import ssl
import threading
from http.server import BaseHTTPRequestHandler, HTTPServer
from importlib.util import find_spec
from urllib.parse import parse_qs, urlsplit

import pytest
import trustme

from everwrite.errors import BackupError
from everwrite.server.services.backup import s3_bucket
from everwrite.server.services.backup.destinations import open_destination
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
        after = query.get("continuation-token", query.get("start-after", [""]))[0]
        if not (rest := [name for name in self.server.names if name > after]):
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
        variables = {"ENDPOINT_URL": url, "METADATA_ENDPOINT": url, "CA_BUNDLE": str(tmp_path / "ca.pem")}
        for name, value in (variables | {"ACCESS_KEY_ID": "id", "SECRET_ACCESS_KEY": "secret"}).items():
            monkeypatch.setenv(f"AWS_{name}", value)
        threading.Thread(target=server.serve_forever, args=(0.01,)).start()
        yield server
        server.shutdown()


@pytest.mark.parametrize("failures", [1, 6])
def test_a_listing_goes_on_at_the_page_that_failed(s3, failures):
    bucket = s3_bucket.S3Bucket("bucket", "shop", print)
    s3.names, s3.faults = [f"shop/log/{number}" for number in range(10)], ["", "", "", *["503 SlowDown"] * failures] * 3
    assert [*bucket.sizes("log")] == [name.removeprefix("shop/") for name in s3.names]
    assert len(s3.signatures) == 10 + 3 * failures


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


def test_requests_are_signed_with_the_keys_of_a_profile(s3, tmp_path, monkeypatch):
    (tmp_path / "aws").write_text("[profile p]\nregion=far\n[p]\naws_access_key_id=shop\naws_secret_access_key=s\n")
    for name in ("AWS_ACCESS_KEY_ID", "AWS_SECRET_ACCESS_KEY"):
        monkeypatch.delenv(name)
    for name in ("AWS_CONFIG_FILE", "AWS_SHARED_CREDENTIALS_FILE"):
        monkeypatch.setenv(name, str(tmp_path / "aws"))
    monkeypatch.setenv("AWS_PROFILE", "p")
    open_destination("s3://bucket").get("a")
    [signature] = s3.signatures
    assert ("Credential=shop/" in signature, "/far/s3/" in signature) == (True, True)
