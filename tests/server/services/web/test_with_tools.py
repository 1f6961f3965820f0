"""The HTTP API under outside tools: schemathesis on /openapi.json, and nginx as an edge cache."""

import base64
import re
import subprocess
import sys
from contextlib import contextmanager
from pathlib import Path

import pytest

from tests.cluster.processes import lacks, program
from tests.server.commands.auth.conftest import PASSWORD, running
from tests.server.services.web.conftest import Api, connected
from tests.support import ROOT, eventually, free_port

pytestmark = pytest.mark.soak

LOGIN = {"Authorization": "Basic " + base64.b64encode(f"default:{PASSWORD}".encode()).decode()}


@pytest.fixture
def secured(tmp_path):
    (tmp_path / "password").write_text(PASSWORD)
    with running(tmp_path, password_file=tmp_path / "password") as server:
        yield server


# The check of authentication sends wrong passwords, which are answered slowly: it runs in the smaller phase only.
@pytest.mark.parametrize(
    "options", [["--phases=fuzzing"], ["--phases=examples,coverage", "--exclude-checks=ignored_auth"]]
)
def test_the_api_conforms_to_its_openapi_document(secured, tmp_path, options):
    schemathesis = Path(sys.executable).with_name("schemathesis")
    if not schemathesis.exists():
        lacks("schemathesis is not installed (pip install schemathesis)")
    port = secured.node.ports["http"]
    with connected(port) as connection:
        paths = Api(connection)("GET", "/openapi.json", **LOGIN)[1]["paths"]
    endless = [path for path, methods in paths.items() if "text/event-stream" in str(methods)]
    command = [
        schemathesis, "--config-file", Path(__file__).with_name("schemathesis.toml"), "run",
        f"http://127.0.0.1:{port}/openapi.json", "--auth", f"default:{PASSWORD}", "--no-color",
        *options,
        *(f"--exclude-path={path}" for path in endless),
    ]  # fmt: skip
    done = subprocess.run(command, cwd=tmp_path, capture_output=True, text=True, check=False, timeout=600)
    assert done.returncode == 0, done.stdout + done.stderr
    assert secured.node.web.http.statistics().application_errors == 0


@contextmanager
def nginx(folder, upstream):
    """A client of nginx, configured as docs/guides/cache.md says."""
    port = free_port()
    page = (ROOT / "docs" / "guides" / "cache.md").read_text(encoding="utf-8")
    [block] = re.findall(r"```nginx\n(.*?)```", page, re.DOTALL)
    block = block.replace("/var/cache/nginx/everwrite", str(folder / "cache"))
    block = block.replace("listen 8080", f"listen 127.0.0.1:{port}").replace(":7380", f":{upstream}")
    temporary = "".join(
        f"{kind}_temp_path {folder / kind};" for kind in ("client_body", "proxy", "fastcgi", "uwsgi", "scgi")
    )
    (folder / "nginx.conf").write_text(
        f"daemon off; master_process off; pid {folder / 'pid'}; events {{}}"
        f"http {{ access_log off; {temporary} {block} }}"
    )
    command = [program("nginx", "nginx-light"), "-c", folder / "nginx.conf", "-e", folder / "errors"]
    with subprocess.Popen(command) as process, connected(port) as connection:
        try:
            eventually((folder / "pid").exists, what="nginx listens")
            yield Api(connection)
        finally:
            process.terminate()


def test_behind_nginx(secured, tmp_path):
    def read(path, **headers):
        status, body = edge("GET", path, **(LOGIN | headers))
        return status, body, edge.headers["x-cache"]

    port = secured.node.ports["http"]
    with nginx(tmp_path, port) as edge, connected(port) as connection:
        origin = Api(connection)
        changes = {"buckets.page:.max_age": "1h", "buckets.brief:.max_age": "2s"}
        assert origin("POST", "/v1/config", {"changes": changes}, **LOGIN)[0] == 200
        eventually(lambda: origin("GET", "page:0", **LOGIN) and "max-age" in origin.headers["cache-control"])
        for key in ("page:1", "brief:1", "other"):
            assert edge("PUT", key, b"old", **LOGIN)[0] == 204
        assert [read("page:1"), read("page:1")] == [(200, b"old", "MISS"), (200, b"old", "HIT")]
        assert read("page:1", If_None_Match=edge.headers["etag"]) == (304, b"", "HIT")
        assert edge.error("GET", "page:1") == (401, "unauthorized")

        assert edge("PUT", "page:1", b"new", X_Everwrite_Token="", **LOGIN)[0] == 204
        token = edge.headers["x-everwrite-token"]
        assert read("page:1", X_Everwrite_Token=token)[:2] == (200, b"new")
        assert read("page:1?consistency=LOCAL_QUORUM")[:2] == (200, b"new")
        assert read("page:1") == (200, b"old", "HIT")
        assert [read("other"), read("other")] == [(200, b"old", "MISS")] * 2

        eventually(lambda: read("brief:1") == (200, b"old", "REVALIDATED"), what="nginx revalidates by the ETag")
        assert origin("PUT", "brief:1", b"new", **LOGIN)[0] == 204
        eventually(lambda: read("brief:1")[1] == b"new", what="the cached value expires")
