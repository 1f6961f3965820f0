"""Password files, and what other clusters and client libraries make of the replies of ACL."""

import pytest
import redis

from everwrite.errors import ConfigError
from everwrite.server.commands.auth.passwords import read_password_file
from tests.server.commands.auth.conftest import PASSWORD, running
from tests.support.differential import decode


@pytest.mark.slow
def test_comments_and_spaces_are_no_passwords(tmp_path, caplog):
    path = tmp_path / "password"
    path.write_bytes(b"\xef\xbb\xbf# rotated 2026-12\r\n#\n  ## old\n#s3cret\n\ntwo words \t\r\n")
    assert read_password_file(path) == [b"#s3cret", b"two words"]
    assert ("line 6" in caplog.text, "two words" in caplog.text) == (True, False)
    with running(tmp_path, password_file=path) as server, server.connect() as peer:
        assert peer.ask("AUTH", "# rotated 2026-12").startswith(b"-WRONGPASS")
        assert {peer.ask("AUTH", each) for each in ("#s3cret", "two words")} == {b"+OK\r\n"}
        assert peer.ask("AUTH", "two words \t").startswith(b"-WRONGPASS")
    for content, message in ((b"# to do\n", "only comments"), ("secret\r\n".encode("utf-16"), "UTF-16")):
        path.write_bytes(content)
        with pytest.raises(ConfigError, match=message):
            read_password_file(path)


@pytest.mark.slow
def test_a_line_of_acl_list_recreates_its_user_in_another_cluster(secured, tmp_path):
    secured.set_user("copied", "on >one >two ~a:* +get (%R~b:* +llen)")
    with secured.connect("default") as source, running(tmp_path) as other, other.connect() as target:
        [line] = [each for each in decode(source.ask("ACL", "LIST")) if each.startswith(b"user copied ")]
        rules = line.split()[2:]
        assert b"resetpass" in source.ask("ACL", "SETUSER", "shop", *rules)
        assert target.ask("ACL", "SETUSER", "copied", *rules) == b"+OK\r\n"
        assert line in decode(target.ask("ACL", "LIST"))
        assert target.ask("ACL", "SETUSER", "copied", b"!" + rules[1][1:]) == b"+OK\r\n"
        assert [target.ask("AUTH", "copied", each)[:3] for each in ("one", "two")] == [b"-WR", b"+OK"]


def test_acl_log_has_the_client_fields_that_redis_py_requires(secured):
    with secured.connect("reader") as reader:
        assert reader.ask("SET", "k", "v").startswith(b"-NOPERM")
    with redis.Redis(port=secured.node.ports["redis"], password=PASSWORD, protocol=2) as admin:
        info = admin.acl_log(1)[0]["client-info"]
    # Its older releases convert each of these without looking whether it is there.
    for name in "id age idle db sub psub multi qbuf qbuf-free obl argv-mem oll omem tot-mem".split():  # noqa: SIM905
        assert isinstance(info[name], int)
    assert info["user"] == "reader"
