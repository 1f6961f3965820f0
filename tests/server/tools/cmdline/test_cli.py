"""The command line: exit status and output."""

from __future__ import annotations

import json
import os
import re
import subprocess
import sys
from pathlib import Path

import msgspec
import pytest

import everwrite
from everwrite.api.database import open_database
from everwrite.server.common.placement.file import RingFile, encode_rings
from everwrite.server.common.placement.ring import RingNode, initial_ring
from everwrite.server.common.settings.config import SETTINGS
from everwrite.server.common.settings.main_settings import MAIN_CLUSTER_SETTINGS, MAIN_NODE_SETTINGS
from everwrite.server.replication.protocol.identity.expulsions import expel
from everwrite.server.replication.protocol.protocol import Identity
from everwrite.server.replication.protocol.reports import announce_origin
from everwrite.server.tools.cmdline import cli
from tests.support import ROOT

PAGE = (ROOT / "docs" / "reference" / "cli.md").read_text(encoding="utf-8")


class Command:
    """The command line, run in this process, in a folder of its own and without settings from outside."""

    def __init__(self, folder: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]) -> None:
        self.folder = folder
        self._monkeypatch = monkeypatch
        self._capsys = capsys
        monkeypatch.chdir(folder)
        monkeypatch.setenv("COLUMNS", "100")
        for name in [name for name in os.environ if name.startswith("EVERWRITE_")]:
            monkeypatch.delenv(name)

    def run(self, *arguments: str | Path, **environment: str) -> tuple[int, str, str]:
        """Exit status, standard output, standard error."""
        with self._monkeypatch.context() as patch:
            patch.setattr(sys, "argv", ["everwrite", *map(str, arguments)])
            for name, value in environment.items():
                patch.setenv(name, value)
            with pytest.raises(SystemExit) as caught:
                cli.main()
        assert isinstance(caught.value.code, int)
        return caught.value.code, *self._capsys.readouterr()

    def output(self, *arguments: str | Path, **environment: str) -> str:
        """What a command prints that must succeed."""
        status, out, err = self.run(*arguments, **environment)
        assert (status, err) == (0, "")
        return out

    def refusal(self, expected: int, *arguments: str | Path, **environment: str) -> str:
        """The message of a command that must fail with this status, and must leave nothing behind."""
        before = sorted(self.folder.rglob("*"))
        status, out, err = self.run(*arguments, **environment)
        assert (status, out) == (expected, ""), err
        assert sorted(self.folder.rglob("*")) == before
        return err


@pytest.fixture
def ew(tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]) -> Command:
    return Command(tmp_path, monkeypatch, capsys)


def test_version(ew: Command) -> None:
    assert ew.output("version").startswith("everwrite ")
    assert ew.output("--version").startswith("everwrite")
    assert set(json.loads(ew.output("version", "--output=json"))) == {"everwrite", "python"}


@pytest.mark.parametrize(
    "command", [(), ("serve",), ("lab",), ("lab", "start"), ("certs", "node"), ("config", "show"), ("version",)]
)
def test_every_command_has_help(ew: Command, command: tuple[str, ...]) -> None:
    text = ew.output(*command, "--help")
    assert "Usage:" in text


@pytest.mark.slow
def test_help_imports_nothing_slow() -> None:
    for command in ("--help", "lab"):
        program = (
            "import sys\nfrom everwrite.server.tools.cmdline import cli\n"
            f"try:\n cli.cli.main(['lab', '--help'] if {command!r} == 'lab' else ['--help'], standalone_mode=True)\n"
            "except SystemExit:\n pass\n"
            "slow = {'trio', 'rich', 'cryptography', 'starlette', 'msgspec', 'numpy'} & set(sys.modules)\n"
            "assert not slow, slow\n"
        )
        subprocess.run([sys.executable, "-c", program], check=True, stdout=subprocess.DEVNULL)


@pytest.mark.slow
def test_a_node_imports_the_libraries_for_peers_only_on_demand() -> None:
    program = "import sys, everwrite.server.runtime.node; assert not {'cryptography', 'numpy'} & set(sys.modules)"
    subprocess.run([sys.executable, "-c", program], check=True)


@pytest.mark.slow
def test_a_node_imports_no_client_and_no_other_command() -> None:
    unused = {"httpx2", "everwrite.client.blocking", "everwrite.server.tools.cmdline.data"}
    program = (
        "import sys, everwrite.server.tools.cmdline.cli, everwrite.server.runtime.node\n"
        "everwrite.server.tools.cmdline.cli.cli.commands['serve']\n"
        f"assert not (loaded := {unused} & set(sys.modules)), loaded\n"
        "assert everwrite.Client is sys.modules['everwrite.client.blocking'].Client\n"
        "assert not hasattr(everwrite.client, 'missing')"
    )
    subprocess.run([sys.executable, "-c", program], check=True)


def test_each_command_is_registered_under_its_own_name() -> None:
    assert [command.name for command in cli.cli.commands.values()] == list(cli.cli.commands)


def test_serve_lists_every_setting(ew: Command) -> None:
    text = ew.output("serve", "--help")
    assert [setting.flag for setting in SETTINGS if setting.flag + " " not in text] == []


def test_the_main_settings_come_first(ew: Command) -> None:
    assert len({*MAIN_NODE_SETTINGS, *MAIN_CLUSTER_SETTINGS}) == 20
    first = ew.output("serve", "--help").partition("Main settings:")[2].partition("Other settings:")[0]
    assert re.findall(r"^  --([\w-]+)", first, re.MULTILINE) == [each.replace("_", "-") for each in MAIN_NODE_SETTINGS]
    shown = [line.partition(" ")[0] for line in ew.output("config", "show").splitlines()]
    main = [each for each in MAIN_NODE_SETTINGS if each in shown]
    assert shown[: len(main)] == main
    text = ew.output("config", "set", "--help")
    assert [each for each in MAIN_CLUSTER_SETTINGS + MAIN_NODE_SETTINGS if each not in text] == []


def test_a_certificate_is_named(ew: Command) -> None:
    ew.output("certs", "init", "certs")
    assert "eu-7.pem" in ew.output("certs", "node", "certs", "--region=eu", "--name=eu-7")


def test_config_show_says_where_values_come_from(ew: Command, tmp_path: Path) -> None:
    file = tmp_path / "node.toml"
    file.write_text('region = "apac"\nhttp_port = 1\n')
    text = ew.output("config", "show", "--origin", "--config", file, "--redis-port=5", EVERWRITE_HTTP_PORT="6")
    lines = text.splitlines()
    assert f'region = "apac"  # file {file}' in lines
    assert "redis_port = 5  # --redis-port" in lines
    assert "http_port = 6  # EVERWRITE_HTTP_PORT" in lines
    assert "peer_port = 7381  # default" in lines


def test_config_show_as_json(ew: Command) -> None:
    shown = json.loads(ew.output("config", "show", "--output=json", EVERWRITE_REGION="apac"))
    assert shown["node"] == "apac-0"
    both = json.loads(ew.output("config", "show", "--output=json", "--origin", EVERWRITE_REGION="apac"))
    assert both["settings"] == shown
    assert both["origins"]["region"] == "EVERWRITE_REGION"


@pytest.mark.parametrize("output", ["text", "json"])
def test_config_show_hides_credentials_unless_asked(ew: Command, output: str) -> None:
    flags = f"--output={output}", "--alert-webhook=https://u:s3cret@127.0.0.1/s3cret", "--alert-command=page s3cret"
    assert "s3cret" not in ew.output("config", "show", "--origin", *flags)
    assert ew.output("config", "show", "--secrets", *flags).count("s3cret") == 3


def test_config_show_is_a_file_that_gives_the_same(ew: Command, tmp_path: Path) -> None:
    flags = ["--peer=apac=127.0.0.1:1", "--peer=eu/eu-0=[::1]:2", "--certs-ca=/a", "--certs-cert=/b", "--certs-key=/c"]
    first = ew.output("config", "show", "--data=/d", *flags)
    (tmp_path / "node.toml").write_text(first)
    assert ew.output("config", "show", EVERWRITE_CONFIG="node.toml") == first


@pytest.mark.parametrize("command", [("serve",), ("config", "show")])
def test_wrong_settings_end_with_status_2(ew: Command, tmp_path: Path, command: tuple[str, ...]) -> None:
    file = tmp_path / "node.toml"
    file.write_text("redis_prot = 1\n")
    assert f"{file}: redis_prot: there is no such setting" in ew.refusal(2, *command, "--config", file)
    file.write_text('data = "elsewhere"\nregion = ')
    assert f"{file}: line 2" in ew.refusal(2, *command, "--config", file)
    assert "can't be read" in ew.refusal(2, *command, "--config", "absent.toml")
    assert '--redis-port = "x": must be' in ew.refusal(2, *command, "--redis-port=x")
    assert "EVERWRITE_DATA: " in ew.refusal(2, *command, EVERWRITE_DATA=str(file))
    assert "No such option" in ew.refusal(2, *command, "--redis-prot=1")
    assert "there is no password" in ew.refusal(2, *command, "--host=0.0.0.0")


def test_serve_checks_its_certificates_first(ew: Command, tmp_path: Path) -> None:
    ew.output("certs", "init", "c")
    assert ew.output("certs", "node", "c", "--region=apac") == "c/apac-0.pem\nc/apac-0.key\n"
    flags = ["--certs-ca=c/ca.pem", "--certs-cert=c/apac-0.pem", "--certs-key=c/apac-0.key"]
    message = ew.refusal(2, "serve", "--region=eu-west", *flags)
    assert "is for everwrite://everwrite/apac/apac-0" in message
    (tmp_path / "c" / "apac-0.key").write_text("garbage")
    assert "c/apac-0.key" in ew.refusal(2, "serve", "--region=apac", *flags)


def test_serve_checks_the_keys_of_tokens_before_it_makes_anything(ew: Command, tmp_path: Path) -> None:
    (tmp_path / "bad.key").write_text("unsigned\nmine\n")
    assert "bad.key: line 2: must be a key of" in ew.refusal(2, "serve", "--token-keys=bad.key")
    assert "`everwrite certs tokens` makes such a file" in ew.refusal(2, "serve", "--token-keys=none")
    assert [path.name for path in tmp_path.iterdir()] == ["bad.key"]


def test_certificates_are_kept_without_force(ew: Command, tmp_path: Path) -> None:
    assert ew.output("certs", "init", "c", "--cluster=shop") == "c/ca.pem\nc/ca.key\nc/tokens.key\n"
    assert "exists already" in ew.refusal(2, "certs", "init", "c")
    assert "can't be read" in ew.refusal(2, "certs", "node", "d", "--region=apac")
    assert "must be 1 to 63" in ew.refusal(2, "certs", "node", "c", "--region=APAC")
    first = (tmp_path / "c" / "tokens.key").read_text()
    ew.output("certs", "init", "c", "--force")
    assert ew.output("certs", "tokens", "c") == "c/tokens.key\n"
    assert (tmp_path / "c" / "tokens.key").read_text().startswith(first)


def test_lab_commands_without_a_lab_end_with_status_4(ew: Command) -> None:
    for command in (["status"], ["heal"], ["cut", "us-east", "apac"], ["kill", "apac"], ["start", "apac"]):
        assert "everwrite-lab: no lab runs here" in ew.refusal(4, "lab", *command)
    assert "elsewhere: no lab runs here" in ew.refusal(4, "lab", "--data=elsewhere", "status")
    assert "elsewhere: no lab runs here" in ew.refusal(4, "lab", "status", "--data=elsewhere")


def test_a_lab_that_cannot_be_is_refused_before_anything_is_made(ew: Command) -> None:
    assert "--nodes 10: must be from 1 to 9" in ew.refusal(2, "lab", "--nodes=10")
    assert "--base-port 65535" in ew.refusal(2, "lab", "--base-port=65535")
    assert "name two regions" in ew.refusal(2, "lab", "heal", "apac")


@pytest.mark.slow
def test_the_lane_shows_and_writes_what_only_expelled_stores_have(ew: Command) -> None:
    with open_database(ew.folder / "store") as store, open_database(ew.folder / "old") as old:
        store[b"k"] = b"1"
        old[b"\xff"] = b"\0"
        old.set(b"s").add(b"b", b"a")
        old.hyperloglog(b"seen").add(b"x")
        names = old.store_id, store.store_id
    both = "--expelled=old", "--into=store"
    assert "which wasn't expelled" in ew.refusal(2, "conflicts", "list", *both)
    with open_database(ew.folder / "store") as store:
        expel(store, "apac", {names[0]: "apac-0"})
    shown = [json.loads(line) for line in ew.output("conflicts", "list", *both, "--output=json").splitlines()]
    assert [(each["key"], each["then"]["value"]) for each in shown] == [
        ({"text": "s"}, ["a", "b"]),
        ({"text": "seen"}, 1),
        ({"base64": "/w=="}, "\0"),
    ]
    assert ew.output("conflicts", "list", *both).endswith(
        "2 keys to write with `everwrite conflicts restore`, 1 to resolve manually\n"
    )
    assert "cannot be combined with --prefix" in ew.refusal(2, "conflicts", "list", *both, "--prefix=s")
    assert "give both" in ew.refusal(2, "conflicts", "restore", both[0])
    assert "cannot be combined with an argument" in ew.refusal(2, "conflicts", "restore", "ID", *both)
    assert "give an ID" in ew.refusal(2, "conflicts", "restore")
    assert '  "s" (set): nothing -> set of 2\n' in ew.output("conflicts", "restore", *both)
    with open_database(ew.folder / "store") as store:
        assert (set(store.set(b"s")), store[b"\xff"]) == ({b"a", b"b"}, b"\0")
        # As the node of a region with more nodes than replicas leaves it.
        entry = [1, 1, True, b"\xff\xf7", b"\xff\xf7", b"\0\0", b"\0\0"]
        store.system_set(b"filled/%012x" % names[1], msgspec.msgpack.encode(entry))
    assert "store: 6 % of the keys are in none of these" in ew.refusal(2, "conflicts", "list", *both)
    assert "no store here" in ew.refusal(1, "conflicts", "list", "--expelled=nowhere", "--into=store")


def test_the_lane_waits_for_what_others_may_still_send_of_a_node_that_has_left(ew: Command) -> None:
    """The lost store got the first write of a key, others the second one, and the store that it goes to neither."""
    with (
        open_database(ew.folder / "gone") as gone,
        open_database(ew.folder / "old") as old,
        open_database(ew.folder / "store") as store,
    ):
        announce_origin(gone, Identity("test", "eu", "eu-3"))
        everwrite.sync(gone, store)
        gone[b"k"] = b"1"
        everwrite.sync(gone, old)
        gone[b"k"] = b"2"
        expel(store, "apac", {old.store_id: "apac-0"})
    ring = initial_ring("eu", [RingNode("eu-1")], 16, 1)
    RingFile(ew.folder / "store", "ring").save(encode_rings([ring]))
    refusal = ew.refusal(2, "conflicts", "restore", "--expelled=old", "--into=store")
    assert "that of eu/eu-3, which has left its region or was replaced" in refusal
    assert "add --incomplete if no node has them" in refusal
    with open_database(ew.folder / "gone") as gone, open_database(ew.folder / "store") as store:
        assert b"k" not in store
        everwrite.sync(gone, store)
    assert ew.output("conflicts", "restore", "--expelled=old", "--into=store").startswith("0 keys written")
    with open_database(ew.folder / "store") as store:
        assert store[b"k"] == b"2"


@pytest.mark.slow
def test_a_reader_that_goes_away_is_no_traceback() -> None:
    reader, writer = os.pipe()
    os.close(reader)
    command = [sys.executable, "-m", "everwrite", "config", "show"]
    outcome = subprocess.run(command, stdout=writer, stderr=subprocess.PIPE, check=False)
    os.close(writer)
    assert outcome.returncode == 1
    assert outcome.stderr == b""


def test_the_page_has_every_exit_status() -> None:
    statuses = {value for name, value in vars(cli).items() if name.startswith("EXIT_")} | {0}
    section = PAGE[PAGE.index("## Exit status") : PAGE.index("## Login options")]
    assert {int(number) for number in re.findall(r"^\| (\d+) \|", section, re.MULTILINE)} == statuses
