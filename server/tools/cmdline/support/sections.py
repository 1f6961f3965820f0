"""The top-level help of `everwrite`: its commands under headings."""

from __future__ import annotations

from typing import Final

import click

__all__ = ["SECTIONS", "SectionedGroup"]

SECTIONS: Final = {
    "Run": "assess lab serve cluster preset certs version",
    "Monitor": "status tail",
    "Operate": "config user ring region ownership operations database home repair upgrade",
    "Move and protect data": "import export backup backups restore erase erasures kafka-sink",
    "Conflicts": "why conflicts bucket resolver",
    "Route clients": "dns anycast share",
    "Recover a stopped node": "doctor repair-clock",
}


class SectionedGroup(click.Group):
    """A group whose help lists its commands by `SECTIONS`; those in no section come last."""

    def format_commands(self, ctx: click.Context, formatter: click.HelpFormatter) -> None:
        """Write each section, with whole summaries."""
        left = {name: command for name, command in self.commands.items() if not command.hidden}
        width = max(map(len, left))
        for title, names in [*SECTIONS.items(), ("Other commands", " ".join(left))]:
            commands = [(name, left.pop(name)) for name in names.split() if name in left]
            if commands:
                with formatter.section(title):
                    formatter.write_dl([(name.ljust(width), each.get_short_help_str(200)) for name, each in commands])
