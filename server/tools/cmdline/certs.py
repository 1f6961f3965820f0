"""`everwrite certs`: the certificates of nodes, and the keys of session tokens."""

from pathlib import Path

import click

__all__ = ["certs"]


@click.group()
def certs() -> None:
    """Create peer certificates and session token keys."""


folder_argument = click.argument("folder", metavar="DIR", type=click.Path(path_type=Path))
force_option = click.option("--force", is_flag=True, help="Overwrite existing files.")


@certs.command("init")
@folder_argument
@click.option("--cluster", default="everwrite", show_default=True, help="Name of the cluster.")
@force_option
def certs_init(folder: Path, cluster: str, force: bool) -> None:
    """Create a cluster's certificate authority.

    Writes ca.pem and ca.key to DIR, and tokens.key unless it exists. Every node needs ca.pem and tokens.key. Keep
    ca.key off the nodes: its holder can issue node certificates.
    """
    from everwrite.server.common.settings.certs import add_token_key, init_authority

    for path in init_authority(folder, cluster=cluster, force=force):
        click.echo(path)
    if not (folder / "tokens.key").exists():
        click.echo(add_token_key(folder))


@certs.command("tokens")
@folder_argument
def certs_tokens(folder: Path) -> None:
    """Add a signing key for session tokens.

    The key is added to tokens.key in DIR, which all nodes use as token_keys. The first key signs, and all are accepted.
    Once every node has the new key, move its line to the top.
    """
    from everwrite.server.common.settings.certs import add_token_key

    click.echo(add_token_key(folder))


@certs.command("node")
@folder_argument
@click.option("--region", required=True, help="Region of the node.")
@click.option("--name", help="Id of the node.  [default: <region>-0]")
@click.option(
    "--host",
    "hosts",
    multiple=True,
    help="A name or address of the node; can be repeated.  [default: localhost, 127.0.0.1, ::1]",
)
@click.option("--days", type=click.IntRange(1, 36500), default=825, show_default=True, help="Validity in days.")
@force_option
def certs_node(folder: Path, region: str, name: str | None, hosts: tuple[str, ...], days: int, force: bool) -> None:
    """Issue a node's certificate.

    The certificate authority in DIR signs it. Writes NAME.pem and NAME.key to DIR.
    """
    from everwrite.server.common.settings.certs import DEFAULT_HOSTS, make_node

    made = make_node(
        folder, region=region, node=name or f"{region}-0", hosts=hosts or DEFAULT_HOSTS, days=days, force=force
    )
    click.echo(made.cert)
    click.echo(made.key)
