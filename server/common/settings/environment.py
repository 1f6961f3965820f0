"""The password in the environment, which child processes must not inherit."""

import os
from typing import Final

__all__ = ["PASSWORD_VARIABLE", "child_environment"]

# Not a setting, so that nothing that shows the configuration shows it.
PASSWORD_VARIABLE: Final = "EVERWRITE_PASSWORD"


def child_environment() -> dict[str, str]:
    """This process's environment without the password and the name of its file."""
    return {name: value for name, value in os.environ.items() if not name.startswith(PASSWORD_VARIABLE)}
