"""The command `everwrite`.

Exit status, the same for all commands:
0 done, also when it was so already; 1 failed; 2 wrong usage or configuration, nothing was changed;
3 a port, the data folder or the lab's folder is in use by another process; 4 no lab runs on the folder;
5 a store is damaged, whether or not it was salvaged; 130 ended by a second Ctrl-C.

Whatever takes long to import is imported by the command that needs it.
"""

import gc
import io
import json
import os
import sys
from typing import NoReturn

import click

from everwrite.errors import ConfigError, EverwriteError, LockedError, NotRunningError, PortInUseError
from everwrite.server.tools.cmdline.support.options import output_option
from everwrite.server.tools.cmdline.support.sections import LazyCommands, SectionedGroup
from everwrite.util.terminal import escape_lines

__all__ = ["EXIT_DAMAGED", "main"]

EXIT_FAILED = 1
EXIT_USAGE = 2
EXIT_IN_USE = 3
EXIT_NOT_RUNNING = 4
EXIT_DAMAGED = 5
EXIT_INTERRUPTED = 130

# Between young collections. Python's default of 700 promotes the objects of requests in flight.
GC_ALLOCATIONS = 10_000
# The commands of other modules, as MODULE:NAME in this package.
COMMANDS = {
    "anycast": "traffic.anycast:anycast",
    "assess": "data.assess:assess",
    "backup": "data.backup:backup",
    "backups": "data.backups:backups",
    "bucket": "conflicts:bucket",
    "certs": "certs:certs",
    "cluster": "cluster:cluster",
    "config": "config:config",
    "conflicts": "conflicts:conflicts",
    "database": "database:database",
    "dns": "traffic.dns:dns",
    "doctor": "doctor:doctor",
    "erase": "data.erase:erase",
    "erasures": "data.erase:erasures",
    "export": "data.transfer:export",
    "home": "home:home",
    "import": "data.transfer:import_",
    "kafka-sink": "data.kafka_sink:kafka_sink",
    "lab": "lab:lab",
    "operations": "operations:operations",
    "ownership": "ownership:ownership",
    "preset": "preset:preset",
    "region": "region:region",
    "repair": "repair:repair",
    "repair-clock": "repair_clock:repair_clock",
    "resolver": "resolver:resolver",
    "restore": "data.restore:restore",
    "ring": "ring:ring",
    "serve": "serve:serve",
    "share": "traffic.share:share",
    "status": "status:status",
    "tail": "data.tail:tail",
    "upgrade": "upgrade:upgrade",
    "user": "user:user",
    "why": "conflicts:why",
}


def main() -> NoReturn:
    """Run the command line; ends the process with a status as the module's docstring says."""
    gc.set_threshold(GC_ALLOCATIONS)
    # Nothing here uses BLAS, whose thread pool spins on every core when numpy is imported.
    os.environ.setdefault("OPENBLAS_NUM_THREADS", "1")
    try:
        # Returns what `ctx.exit` was given.
        status = cli.main(standalone_mode=False) or 0
    except click.exceptions.Exit as exit_:
        status = exit_.exit_code
    except click.ClickException as error:
        shown = io.StringIO()
        error.show(shown)
        click.echo(escape_lines(shown.getvalue()), nl=False, err=True)
        status = EXIT_USAGE
    except click.Abort, KeyboardInterrupt:
        status = EXIT_INTERRUPTED
    except BrokenPipeError:
        # The reader of our output has gone, as `head` does. Python would complain once more at exit.
        os.dup2(os.open(os.devnull, os.O_WRONLY), sys.stdout.fileno())
        status = EXIT_FAILED
    except EverwriteError as error:
        click.echo(escape_lines(f"everwrite: {error}"), err=True)
        status = _status_of(error)
    sys.exit(status)


def _status_of(error: EverwriteError) -> int:
    match error:
        case NotRunningError():
            return EXIT_NOT_RUNNING
        case LockedError() | PortInUseError():
            return EXIT_IN_USE
        case ConfigError():
            return EXIT_USAGE
    return EXIT_FAILED


def _show_version(context: click.Context, _option: click.Parameter, wanted: bool) -> None:
    if wanted:
        context.invoke(version)
        context.exit()


@click.group(
    cls=SectionedGroup, commands=LazyCommands(COMMANDS), context_settings={"help_option_names": ["-h", "--help"]}
)
@click.option(
    "--version", is_flag=True, is_eager=True, expose_value=False, callback=_show_version, help="Print the version."
)
def cli() -> None:
    """Everwrite: a multi-region, active-active key-value database."""


@cli.command()
@output_option
def version(output: str) -> None:
    """Print the version."""
    import platform

    from everwrite.server.common.settings.version import software_version

    number = software_version()
    python = platform.python_version()
    click.echo(
        json.dumps({"everwrite": number, "python": python})
        if output == "json"
        else f"everwrite {number}, Python {python}"
    )


if __name__ == "__main__":
    main()
