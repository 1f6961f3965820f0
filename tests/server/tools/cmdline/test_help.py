"""`--help` of every command group."""

import click
from click.testing import CliRunner

from everwrite.server.tools.cmdline.cli import cli


def groups(group, path=()):
    yield path, group
    for name, command in group.commands.items():
        if isinstance(command, click.Group):
            yield from groups(command, (*path, name))


def help_of(path):
    return CliRunner().invoke(cli, [*path, "--help"], terminal_width=78).output


def test_every_command_is_in_a_section():
    text = help_of(())
    assert "\nOperate:\n" in text
    assert "Other commands" not in text, "add it to SECTIONS"


def test_every_summary_is_a_whole_sentence_on_one_line():
    cut = []
    for path, group in groups(cli):
        lines = [line.split(maxsplit=1) for line in help_of(path).splitlines()]
        for name, command in group.commands.items():
            summary = " ".join(command.help.partition("\n\n")[0].split())
            if not command.hidden and ([name, summary] not in lines or not summary.endswith(".")):
                cut.append(f"{' '.join(path)} {name}: {summary}")
    assert not cut, "\n".join(cut)


def commands():
    return {" ".join([*path, name]): each for path, group in groups(cli) for name, each in group.commands.items()}


def test_node_is_an_http_address_everywhere():
    options = {
        name: option
        for name, command in commands().items()
        for option in command.params
        if "--node" in option.opts and not option.hidden
        # There it is the setting with the node's own id.
        if name not in ("serve", "config show")
    }
    assert {"status", "user list", "import", "export", "kafka-sink", "backup", "dns"} < options.keys()
    for name, option in options.items():
        for given, taken in ("db:1", "db:1"), ("http://[::1]:1/", "[::1]:1"), ("https://db:1", "https://db:1"):
            assert option.type.convert(given, option, None) == taken, name
        assert "HTTP" in option.help, name


def test_no_command_is_hidden():
    assert [name for name, command in commands().items() if command.hidden] == []
