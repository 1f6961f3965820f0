"""The top-level group of `everwrite`: its commands, which load on demand, and their help under headings."""

import pkgutil
from collections import UserDict
from typing import Any, Final

import click

__all__ = ["SECTIONS", "LazyCommands", "SectionedGroup"]

SECTIONS: Final = {
    "Run": "assess lab serve cluster preset certs version",
    "Monitor": "status tail",
    "Operate": "config user ring region ownership operations database home repair upgrade",
    "Move and protect data": "import export backup backups restore erase erasures kafka-sink",
    "Conflicts": "why conflicts bucket resolver",
    "Route clients": "dns anycast share",
    "Recover a stopped node": "doctor repair-clock",
}


class LazyCommands(UserDict[str, Any]):
    """Commands by name. A value MODULE:NAME is imported at its first use, so a command loads no other's module."""

    def __getitem__(self, name: str) -> click.Command:
        if isinstance(self.data[name], str):
            self.data[name] = pkgutil.resolve_name(f"everwrite.server.tools.cmdline.{self.data[name]}")
        command: click.Command = self.data[name]
        return command


class SectionedGroup(click.Group):
    """A group whose help lists its commands by `SECTIONS`; those in no section come last."""

    def format_commands(self, ctx: click.Context, formatter: click.HelpFormatter) -> None:
        """Write each section, with whole summaries."""
        left = dict(self.commands)
        width = max(map(len, left))
        for title, names in [*SECTIONS.items(), ("Other commands", " ".join(left))]:
            commands = [(name, left.pop(name)) for name in names.split() if name in left]
            if commands:
                with formatter.section(title):
                    formatter.write_dl([(name.ljust(width), each.get_short_help_str(200)) for name, each in commands])
