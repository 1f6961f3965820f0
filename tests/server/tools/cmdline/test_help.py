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
