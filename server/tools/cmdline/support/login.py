"""The options with which every command logs in to a node and verifies its certificate."""

import os
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass, fields
from functools import cached_property
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final

import click

from everwrite.errors import ConfigError, translating
from everwrite.server.commands.auth.passwords import read_password_file
from everwrite.server.common.settings.environment import PASSWORD_VARIABLE

if TYPE_CHECKING:
    import ssl

__all__ = ["LOGIN_HINT", "Login", "current_login", "login_options"]


LOGIN_HINT: Final = f"check --user, and the password in --password-file or {PASSWORD_VARIABLE}"
_KEY: Final = "everwrite.login"


@dataclass
class Login:
    """The values of `login_options`."""

    user: str | None = None
    password_file: Path | None = None
    tls_ca: Path | None = None
    tls_cert: Path | None = None
    tls_key: Path | None = None

    def __post_init__(self) -> None:
        self._password: bytes | None = None

    @property
    def implies_tls(self) -> bool:
        """Whether a TLS option was given. Then no node is called without TLS."""
        return any((self.tls_ca, self.tls_cert, self.tls_key))

    @cached_property
    def tls(self) -> ssl.SSLContext:
        """The TLS context. Raises `ConfigError` if a file is unusable."""
        from everwrite.util.tls import tls_context

        with translating(OSError, ConfigError):
            return tls_context(self.tls_ca, self.tls_cert, self.tls_key)

    def credentials(self) -> tuple[str, bytes] | None:
        """The user and password, or None without either. The first call raises `ConfigError` for an unusable file.

        Each call reads the file again, so that a long-running command follows a rotation.
        """
        if self.password_file is None:
            self._password = os.fsencode(os.environ.get(PASSWORD_VARIABLE, ""))
        elif self._password is None:
            self._password = read_password_file(self.password_file)[0]
        else:
            with suppress(ConfigError, OSError):
                if self.password_file.is_file():  # a pipe can be read only once
                    self._password = read_password_file(self.password_file)[0]
        return (self.user or "default", self._password) if self.user or self._password else None

    def default_to(self, password_file: str, tls_ca: str | None) -> None:
        """Take a profile's files, unless options or variables say otherwise."""
        if not (self.user or self.password_file or os.environ.get(PASSWORD_VARIABLE)):
            self.password_file = Path(password_file)
        if tls_ca and not self.tls_ca:
            self.tls_ca = Path(tls_ca)

    def arguments(self) -> list[str]:
        """The options that give another process this login, from any directory. They contain no secret."""
        given = {each.name.replace("_", "-"): getattr(self, each.name) for each in fields(self)}
        return [
            f"--{name}={value.absolute() if isinstance(value, Path) else value}"
            for name, value in given.items()
            if value is not None
        ]


def current_login() -> Login:
    """The login of the command that is running."""
    context = click.get_current_context(silent=True)
    login: Login = Login() if context is None else context.meta.setdefault(_KEY, Login())
    return login


def login_options[Command: Callable[..., Any]](command: Command) -> Command:
    """Add the options behind `current_login`. The command's function does not receive them."""
    file: dict[str, Any] = {"type": click.Path(path_type=Path), "metavar": "FILE"}
    # The TLS options have no variables: EVERWRITE_TLS_* name a node's own files.
    options: dict[str, dict[str, Any]] = {
        "--user": {"metavar": "NAME", "help": "User to log in as.  [default: default]"},
        "--password-file": {
            **file,
            "envvar": f"{PASSWORD_VARIABLE}_FILE",
            "help": f"File whose first line is the password.  [default: ${PASSWORD_VARIABLE}_FILE, or the password "
            f"in ${PASSWORD_VARIABLE}]",
        },
        "--tls-ca": {**file, "help": "Use TLS, and trust this certificate authority instead of the system's."},
        "--tls-cert": {**file, "help": "Use TLS, and present this client certificate."},
        "--tls-key": {**file, "help": "Private key of --tls-cert, unless that file contains it."},
    }
    for flag, attributes in reversed(options.items()):
        command = click.option(flag, expose_value=False, is_eager=True, callback=_remember, **attributes)(command)
    return command


def _remember(context: click.Context, option: click.Parameter, value: object) -> None:
    setattr(context.meta.setdefault(_KEY, Login()), str(option.name), value)
