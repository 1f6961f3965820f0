"""A real browser, whose pages try to use a node without a password."""

import json
import threading
from functools import partial
from http.server import SimpleHTTPRequestHandler, ThreadingHTTPServer

import pytest

from tests.server.commands.auth.conftest import running
from tests.support.browser import browser_page, expect

pytestmark = pytest.mark.soak

PAGE = """<iframe name=sink></iframe>
<form method=post enctype=text/plain target=sink action="NODE/v1/share"><input name='{"share": 0, "x": "' value='"}'>
</form><p id=result></p><script>
document.forms[0].submit();
Promise.allSettled([
  fetch("NODE/v1/share", {method: "POST", mode: "no-cors", body: '{"share": 0}'}),
  fetch("NODE/v1/keys/k", {method: "PUT", body: "changed"}),
  fetch("NODE/v1/keys/k"),
]).then(all => result.textContent = "results " + all.map(each => each.status).join(" "));
</script>"""


def test_pages_of_other_origins_can_neither_read_nor_write(tmp_path):
    handler = partial(SimpleHTTPRequestHandler, directory=tmp_path)
    with running(tmp_path) as server, ThreadingHTTPServer(("127.0.0.1", 0), handler) as pages, browser_page() as page:
        port = server.node.ports["http"]
        assert server.http("PUT", "/v1/keys/k", body=b"private")[0] < 300
        before = server.http("GET", "/v1/share")
        (tmp_path / "page.html").write_text(PAGE.replace("NODE", f"http://127.0.0.1:{port}"))
        threading.Thread(target=pages.serve_forever).start()
        try:
            page.goto(f"http://page.example:{pages.server_port}/page.html")
            expect(page.locator("#result")).to_have_text("results rejected rejected rejected")
        finally:
            pages.shutdown()
        assert server.http("GET", "/v1/share") == before
        assert server.http("GET", "/v1/keys/k") == (200, b"private")
        # After DNS rebinding, a page's requests go to the node under the page's own name.
        for path in ("/", "/v1/status", "/v1/cluster", "/v1/lab"):
            assert page.goto(f"http://page.example:{port}{path}").json()["error"]["code"] == "foreign_origin"
        assert page.goto(f"http://127.0.0.1:{port}/v1/share").json() == json.loads(before[1])
