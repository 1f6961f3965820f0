"""`everwrite database`: take over the regional databases of a lost region, and hand them back."""

from typing import Any

import click

from everwrite.server.tools.cmdline.support.node_api import await_order, node_option, require_named_node
from everwrite.server.tools.cmdline.support.options import echo_json, echo_line, echo_result, output_option, stacked
from everwrite.server.tools.cmdline.support.plans import (
    dry_run_option,
    review,
    yes_option,
)
from everwrite.util.quantities import plural

__all__ = ["database"]

NUMBER = click.IntRange(0, 15)


# The arguments that name an instance, `--node` and `--output`.
instance_arguments = stacked(
    click.argument("number", type=NUMBER), click.argument("region"), node_option, output_option
)


_merge_option = click.option(
    "--merge",
    is_flag=True,
    help="Let late writes of a former home take effect if the new one has no copy without them.",
)


@click.group()
def database() -> None:
    """Take over a lost region's databases, and hand them back."""


@database.command("take-over")
@instance_arguments
@click.option(
    "--as", "alias", type=click.IntRange(1, 15), required=True, help="An unused database number, for the workers."
)
@click.option("--to", metavar="REGION", help="The region that takes over. Default: that of --node.")
@click.option("--force", is_flag=True, help="Also if REGION is reachable, or another region has more of its writes.")
@_merge_option
@dry_run_option
@yes_option
def take_over(number: int, address: str, output: str, merge: bool, dry_run: bool, yes: bool, **fields: Any) -> None:
    """Serve database NUMBER of a lost REGION elsewhere.

    The standby copy becomes the database --as of another region, where unchanged workers can drain it. Writes of
    REGION that arrive later are set aside: see `everwrite conflicts list --unreplicated`.
    """
    if fields["to"] is None:
        require_named_node("--to")
    body = {"database": number, **fields} | _merging(merge)
    review(address, {"take_over": body}, output, dry_run=dry_run, yes=yes)
    _tell_served(_post(address, "take-over", **body), output)


@database.command("hand-back")
@instance_arguments
@click.option("--force", is_flag=True, help="Also if its present home is unreachable, or clients there use it.")
@_merge_option
@dry_run_option
@yes_option
def hand_back(number: int, address: str, output: str, merge: bool, dry_run: bool, yes: bool, **fields: Any) -> None:
    """Return database NUMBER to its REGION.

    REGION becomes their home again, and continues with the keys as they are. If it was expelled, this frees the number
    of --as: the database must be empty, or --force deletes its keys, except under a prefix whose `keeper` is REGION.
    """
    body = {"database": number, **fields} | _merging(merge)
    review(address, {"hand_back": body}, output, dry_run=dry_run, yes=yes)
    _tell_served(_post(address, "hand-back", **body), output)


@database.command()
@click.argument("number", type=NUMBER)
@click.argument("region", required=False)
@node_option
@output_option
@click.option("--force", is_flag=True, help="Also if more unreplicated writes may arrive.")
def discard(number: int, region: str | None, address: str, output: str, force: bool) -> None:
    """Delete the writes that were set aside.

    The keys that clients see stay. `everwrite conflicts list --unreplicated` shows the writes, with NUMBER and REGION.
    REGION is needed for a regional database; without it, NUMBER 0 means all buckets.
    """
    found = _post(address, "discard", database=number, region=region, force=force)
    echo_result(output, found, f"deleted {plural(found['keys'], 'sealed key')}")


def _merging(merge: bool) -> dict[str, Any]:
    return {"merge": True} if merge else {}  # release 0.6 refuses the field


def _post(address: str, action: str, **body: object) -> Any:
    return await_order(address, "POST", f"/v1/databases/{action}", body)


def _tell_served(found: Any, output: str) -> None:
    if output == "json":
        echo_json(found)
        return
    number, region = found["database"], found["region"]
    if found.get("expelled"):
        state = "is empty" if found["keys"] == 0 else "may still have keys: take it over to reach them"
        echo_line(f"{region} was expelled, so no region serves its database {number}, which {state}")
    else:
        echo_line(f"{found['served_by']} serves database {number} of {region} as database {found['served_as']}")
    if found["sealed"]:
        echo_line("writes that had not replicated are kept: `everwrite conflicts list --unreplicated`")
