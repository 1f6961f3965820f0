"""`everwrite user`: manage users with the ACL commands of a node's Redis port."""

import json
import os
import socket
from collections.abc import Callable
from pathlib import Path
from typing import Any, ClassVar

import click

from everwrite.errors import AuthenticationError, ProtocolError, ServerError
from everwrite.server.commands.auth.passwords import digest_of, read_password_file
from everwrite.server.tools.cmdline.support.login import LOGIN_HINT, current_login, login_options
from everwrite.server.tools.cmdline.support.node_api import (
    TIMEOUT_SECONDS,
    NodeAddress,
    default_to_profile,
    endpoint_of,
    redis_address,
)
from everwrite.server.tools.cmdline.support.options import (
    DRY_RUN_NOTE,
    echo_line,
    echo_result,
    echo_table,
    output_option,
)

__all__ = ["user"]


# The client keeps trying an unreachable node for the whole timeout of a call, so the first call gets a short one.
LOGIN_SECONDS = 3.0


class _EitherAddress(NodeAddress):
    """A node's HTTP address, or its Redis address, for a Redis port that a proxy maps to another."""

    def convert(self, value: str, param: click.Parameter | None, ctx: click.Context | None) -> str:
        if value.strip().lower().startswith(("redis://", "rediss://")):
            return _RedisAddress().convert(value, param, ctx)
        return super().convert(value, param, ctx)


class _RedisAddress(NodeAddress):
    schemes: ClassVar[dict[str, int]] = {"redis": 7379, "rediss": 7379}
    tls_scheme = "rediss://"


def _options[Command: Callable[..., Any]](command: Command) -> Command:
    return click.option(
        "--node", "address", type=_EitherAddress(), metavar="HOST:PORT", default="127.0.0.1:7379",
        callback=default_to_profile,
        help="HTTP or Redis address of any node, or its URL.  [default: a node of the profile, or 127.0.0.1:7379]",
    )(login_options(output_option(command)))  # fmt: skip


@click.group()
def user() -> None:
    """List, create, change and delete ACL users."""


@user.command("list")
@_options
def list_users(address: str, output: str) -> None:
    """List the users and their rules.

    Passwords that a node has from --password-file or its environment are not stored, and are not counted.
    """

    [names] = _acl(address, ("USERS",))
    replies = _acl(address, *(("GETUSER", name) for name in names))
    users = [_described(name, reply) for name, reply in zip(names, replies, strict=True) if reply is not None]
    rows = [("user", "state", "stored passwords", "rules")]
    for each in users:
        passwords = "nopass" if each["nopass"] else str(len(each["passwords"]))
        rules = " ".join([_rules(each), *(f"({_rules(selector)})" for selector in each["selectors"])])
        rows.append((each["name"], "on" if each["enabled"] else "off", passwords, rules))
    echo_table(output, users, rows)


@user.command()
@click.argument("name")
@_options
def show(name: str, address: str, output: str) -> None:
    """Show the rules and password hashes of the user NAME."""
    [reply] = _acl(address, ("GETUSER", os.fsencode(name)))
    if reply is None:
        raise ServerError(f"{address}: there is no user {name!r}")
    found = _described(os.fsencode(name), reply)
    lines = [("user", name), ("state", "on" if found["enabled"] else "off")]
    lines += [
        ("password", each) for each in found["passwords"] or ["any (nopass)" if found["nopass"] else "none stored"]
    ]
    lines += [(field, found[field] or "none") for field in ("commands", "keys", "channels")]
    lines += [("databases", found["databases"])] if "databases" in found else []
    lines += [("selector", _rules(each)) for each in found["selectors"]]
    echo_result(output, found, *(f"{label:9} {value}" for label, value in lines))


# Rules such as -hset begin with a hyphen, so this command has no -h.
@user.command("set", context_settings={"ignore_unknown_options": True, "help_option_names": ["--help"]})
@click.argument("name")
@click.argument("rules", nargs=-1, type=click.UNPROCESSED)
@click.option("--ask-password", is_flag=True, help="Prompt for a password to add.")
@click.option(
    "--add-password-file", "added", type=click.Path(path_type=Path), metavar="FILE",
    help="Add each line of this file as a password.",
)  # fmt: skip
@click.option(
    "--remove-password-file", "removed", type=click.Path(path_type=Path), metavar="FILE",
    help="Remove the passwords in this file.",
)  # fmt: skip
@_options
def set_user(
    name: str,
    rules: tuple[str, ...],
    ask_password: bool,
    added: Path | None,
    removed: Path | None,
    address: str,
    output: str,
) -> None:
    """Create or change the user NAME by Redis's ACL RULES, in order.

    A new user is off and has no rights. The rule `reset` starts over, and `resetpass` removes all passwords.

    \b
        everwrite user set shop on '~shop:*' +@all -@dangerous --ask-password
    """
    for word in (name, *rules):
        if word.startswith((">", "<")):
            raise click.UsageError(
                "other processes can see arguments: give passwords with --ask-password, --add-password-file or "
                "--remove-password-file"
            )
        if word.startswith("--"):
            raise click.NoSuchOption(word.partition("=")[0])
    changes = [(b"!", each) for each in read_password_file(removed)] if removed else []
    changes += [(b"#", each) for each in read_password_file(added)] if added else []
    if ask_password:
        typed = click.prompt("New password", hide_input=True, confirmation_prompt=True, err=True)
        changes.append((b"#", os.fsencode(typed)))
    hashes = [operator + digest_of(password).hex().encode() for operator, password in changes]
    _acl(address, ("SETUSER", *map(os.fsencode, (name, *rules)), *hashes))
    # The user is not read back: the change may have revoked this very login.
    echo_line(json.dumps({"name": name, "saved": True}) if output == "json" else f"saved user {name}")


@user.command()
@click.argument("name")
@click.option("--dry-run", is_flag=True, help="Only show whether the user exists.")
@_options
def delete(name: str, dry_run: bool, address: str, output: str) -> None:
    """Delete the user NAME, if it exists, and close its connections."""
    if dry_run:
        if name == "default":
            raise click.ClickException("the user default cannot be deleted")
        exists = _acl(address, ("GETUSER", os.fsencode(name))) != [None]
        if output == "json":
            echo_line(json.dumps({"name": name, "deleted": False, "would_delete": exists, "dry_run": True}))
        else:
            echo_line(f"would delete user {name}" if exists else f"there is no user {name}")
            click.echo(DRY_RUN_NOTE)
        return
    [count] = _acl(address, ("DELUSER", os.fsencode(name)))
    text = f"deleted user {name}" if count else f"there is no user {name}"
    echo_line(json.dumps({"name": name, "deleted": bool(count)}) if output == "json" else text)


def _acl(address: str, *subcommands: tuple[str | bytes, ...]) -> list[Any]:
    """Run ACL subcommands at a node and return their replies."""
    from everwrite.client import Client

    if address.startswith("https://") or (not address.startswith("rediss://") and _speaks_http(address)):
        address = redis_address(address)
    login = current_login()
    username, password = login.credentials() or (None, None)
    tls = login.tls if address.startswith("rediss://") or login.implies_tls else None
    with Client(address, username=username, password=password, ssl=tls, learn_nodes=False) as client:
        try:
            client.execute("ACL", "WHOAMI", timeout=LOGIN_SECONDS)
        except AuthenticationError as error:
            if not str(error).startswith("NOPERM"):
                problem = "invalid user or password" if username else "a password is required"
                raise AuthenticationError(f"{address}: {problem}: {LOGIN_HINT}") from None
        except (ProtocolError, ConnectionError, TimeoutError) as error:
            hint = "name a node's HTTP address with --node, as https://HOST:PORT if it uses TLS"
            raise type(error)(f"{error}\n{hint}") from None
        return [client.execute("ACL", *words, timeout=TIMEOUT_SECONDS) for words in subcommands]


def _speaks_http(address: str) -> bool:
    """Whether a port answers a Redis command with an HTTP error. The opposite probe would look like an attack."""
    node = endpoint_of(address)
    try:
        with (
            socket.create_connection((node.host, node.port), LOGIN_SECONDS) as plain,
            node.tls.wrap_socket(plain, server_hostname=node.host) if node.tls else plain as peer,
        ):
            peer.sendall(b"PING\r\n\r\n")
            return peer.recv(1) == b"H"
    except OSError:
        return False  # the client reports the cause


def _described(name: bytes, reply: dict[bytes, Any]) -> dict[str, Any]:
    """A reply of ACL GETUSER as a JSON object."""
    return {
        "name": _text(name),
        "enabled": b"on" in reply[b"flags"],
        "nopass": b"nopass" in reply[b"flags"],
        "passwords": [_text(each) for each in reply[b"passwords"]],
        **_selector(reply),
        "selectors": [_selector(each) for each in reply[b"selectors"]],
    }


def _selector(reply: dict[bytes, Any]) -> dict[str, str]:
    limit = {"databases": _text(reply[b"databases"]) or "resetdbs"} if b"databases" in reply else {}
    return {field: _text(reply[field.encode()]) for field in ("keys", "channels", "commands")} | limit


def _rules(selector: dict[str, Any]) -> str:
    return " ".join(filter(None, (selector.get(field) for field in ("keys", "channels", "databases", "commands"))))


def _text(data: bytes) -> str:
    return data.decode(errors="backslashreplace")
