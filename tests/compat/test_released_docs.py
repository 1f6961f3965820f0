"""The examples and command lines of the previous release's user docs work, except for the changelog's removals."""

import re
import shlex
import subprocess
import tarfile
from io import BytesIO
from urllib.parse import urlsplit

import click
import pytest
from starlette.routing import compile_path

from everwrite.errors import ConfigError
from everwrite.server.commands.handlers.command_table import row_of
from everwrite.server.common.settings.global_settings import parse_pairs
from everwrite.server.services.web.route_table import ROUTES
from everwrite.server.tools.cmdline.cli import cli
from tests.compat.releases import PREVIOUS_RELEASE, RELEASES
from tests.project.test_examples import EXAMPLE, run_example
from tests.support import ROOT

BLOCK = re.compile(r"^ *```(\w*)\n(.*?)^ *```", re.DOTALL | re.MULTILINE)
SPAN = re.compile(r"`([^`]+)`")
# What may precede a program in a shell command: a prompt, variables, or its directory.
BEFORE_PROGRAM = r"(?:^|\$ |&& |\| |; )\s*(?:\w+=\S+ +)*(?:\S*/bin/|python3? -m )?"
# Such as DEST, HOST:PORT, [OPTIONS] and "...", but not a value such as LOCAL_QUORUM.
PLACEHOLDER = re.compile(r"(?<![\w-])(?!\w*(QUORUM|SERIAL|ONE)\b)[A-Z][A-Z_]*(?![\w-])|\.\.\.|\[|\$|\|")
SHELL_OPERATOR = re.compile(r" +(#|\||&|\d?>|<(?!id>)).*")


@pytest.fixture(scope="module")
def pages():
    """The text of each page for users, by path."""
    command = ["git", "archive", RELEASES[PREVIOUS_RELEASE], "README.md", "docs/*.md", ":!docs/internals"]
    try:
        archive = subprocess.run(command, cwd=ROOT, capture_output=True, check=True).stdout
    except FileNotFoundError, subprocess.CalledProcessError:
        pytest.skip(f"the git history lacks release {PREVIOUS_RELEASE}")
    with tarfile.open(fileobj=BytesIO(archive)) as files:
        return {each.name: files.extractfile(each).read().decode() for each in files if each.isfile()}


def removals():
    """The code spans in the first column of the current release's table of removals."""
    changelog = (ROOT / "CHANGELOG.md").read_text(encoding="utf-8")
    current = changelog.partition(f"\n## {PREVIOUS_RELEASE}")[0]
    table = current.partition("\n### Removed\n")[2].partition("\n#")[0]
    return [span for cell in re.findall(r"^\| (.*?) \|", table, re.MULTILINE) for span in SPAN.findall(cell)]


def failures(check, uses):
    """The uses for which `check` raises, unless they contain all words of a removal."""
    removed, found = [set(each.split()) for each in removals()], []
    for use in uses:
        try:
            check(use)
        except (click.UsageError, ConfigError, LookupError) as error:
            if not any(words <= {*use.split(), *re.split(r"[\s=.]", use)} for words in removed):
                found.append(f"{use}: {error}")
    return found


def shell_lines(pages, program):
    """The calls of a program in the pages' shell sessions."""
    call = re.compile(f"{BEFORE_PROGRAM}({program} .*)")
    for language, block in BLOCK.findall("\n".join(pages.values())):
        for line in block.replace("\\\n", " ").splitlines() if language in ("", "sh", "console", "text") else ():
            if (language != "console" or line.lstrip().startswith("$ ")) and (found := call.search(line)):
                yield SHELL_OPERATOR.sub("", found[1])


def resolve(line):
    """The command that a line names, the context of its group, and its arguments."""
    command, parent, words = cli, None, shlex.split(line)[1:]
    while isinstance(command, click.Group) and words and not words[0].startswith("-"):
        parent = click.Context(command, parent)
        _, command, words = command.resolve_command(parent, words)
    return command, parent, words


def parse_command_line(line):
    command, parent, words = resolve(line)
    context = command.make_context(command.name, words, parent)
    if command is cli.commands["config"].commands["set"]:
        parse_pairs(context.params["pairs"])


def find_options(line):
    command, parent, words = resolve(line)
    parameters = command.get_params(click.Context(command, parent))
    if unknown := set(words) - {name for each in parameters for name in (*each.opts, *each.secondary_opts)}:
        raise LookupError(unknown)


def find_route(line):
    method, path = line.split()
    if not any(method == each.method and compile_path(each.path_format)[0].fullmatch(path) for each in ROUTES):
        raise LookupError("no such route")


def find_redis_command(line):
    words = [word.encode() for word in shlex.split(line)]
    if (row := row_of(words)) is None or row.unsupported or not row.accepts(len(words)):
        raise LookupError("no such command")


def test_command_lines_parse(pages):
    prose = BLOCK.sub("", "\n".join(pages.values())).replace("\n", " ")
    # Without an option's value, a span may only name a command.
    spans = [each for each in re.findall(r"`(everwrite [^`]*)`", prose) if re.search(r"=| --\S+ [^-]", each)]
    lines = {SHELL_OPERATOR.sub("", each) for each in (*shell_lines(pages, "everwrite"), *spans)}
    lines = sorted(each for each in lines if not PLACEHOLDER.search(each))
    assert len(lines) > 100
    assert failures(parse_command_line, lines) == []


def test_commands_keep_their_options(pages):
    lines = []
    for section in re.split(r"^#+ ", pages["docs/reference/cli.md"], flags=re.MULTILINE):
        title = section.partition("\n")[0]
        if title.startswith("everwrite "):
            options = re.findall(r"(?:^[|-] `| / )(--[\w-]+)", section, re.MULTILINE)
            options += re.findall(r"--[\w-]+", "".join(re.findall(r"^Options: .*", section, re.MULTILINE)))
            lines += [title, *(f"{title} {each}" for each in options)]
    assert len(lines) > 300
    assert failures(find_options, lines) == []


def test_http_routes_exist(pages):
    lines = re.findall(r"^\| `([A-Z]+ /[^`?]*)` \|", pages["docs/reference/http.md"], re.MULTILINE)
    for words in map(shlex.split, shell_lines(pages, "curl")):
        method = words[words.index("-X") + 1] if "-X" in words else "POST" if "-d" in words else "GET"
        url = next(word for word in words if re.search(r":\d+/", word))
        lines.append(f"{method} {urlsplit('//' + url.removeprefix('http://')).path}")
    assert len(lines) > 100
    assert failures(find_route, lines) == []


def test_redis_commands_exist(pages):
    # With -x, the last argument is on standard input.
    calls = [each + " input" * (" -x " in each) for each in shell_lines(pages, "redis-cli")]
    lines = [re.sub(r"redis-cli( -x| -[hnpu] \S+)* ", "", each) for each in calls]
    assert len(lines) > 20
    assert failures(find_redis_command, lines) == []


@pytest.mark.slow
def test_changed_python_examples_run(pages, tmp_path, monkeypatch):
    """tests/project/test_examples.py runs those that the pages still have."""
    current = "\n".join(path.read_text(encoding="utf-8") for path in (ROOT / "README.md", *ROOT.glob("docs/**/*.md")))
    examples = EXAMPLE.findall("\n".join(pages.values()))
    assert len(examples) > 20
    for number, code in enumerate(examples):
        if code not in EXAMPLE.findall(current) and not any(each in code for each in removals()):
            (folder := tmp_path / str(number)).mkdir()
            monkeypatch.chdir(folder)
            run_example(code, folder)


@pytest.mark.parametrize(
    ("check", "use"),
    [
        (parse_command_line, "everwrite lab gone"),
        (parse_command_line, "everwrite status --wait=soon"),
        (parse_command_line, "everwrite config set a=b"),
        (find_options, "everwrite status --gone"),
        (find_route, "GET /v1/keys/a/gone"),
        (find_redis_command, "GET a b"),
    ],
)
def test_an_unlisted_removal_fails(check, use):
    assert len(failures(check, [use])) == 1


def test_a_listed_removal_passes(monkeypatch):
    monkeypatch.setitem(globals(), "removals", lambda: ["everwrite status --gone"])
    assert failures(find_options, ["everwrite status --wait --gone"]) == []
    assert len(failures(find_options, ["everwrite serve --gone"])) == 1
