"""Settings that all nodes of a lab get from its command line."""

import difflib
import tempfile
from collections.abc import Iterable
from pathlib import Path
from typing import Final

from everwrite.errors import ConfigError
from everwrite.server.common.settings.config import SETTINGS, load
from everwrite.server.common.settings.writer import to_toml
from everwrite.server.tools.labs.plan import LabPlan

__all__ = ["settings_for"]

# What differs from node to node, or what the lab itself goes by.
_OWN: Final = {
    "cluster", "region", "node", "data", "redis_port", "http_port", "peer_port", "peers", "topology", "join",
    "token_keys", "certs.ca", "certs.cert", "certs.key", "witness",
}  # fmt: skip


def settings_for(plan: LabPlan, given: Iterable[str]) -> dict[str, str]:
    """The environment variables by which the nodes of a lab get settings like `link_bytes_per_second=100000`.

    Raises `ConfigError` when a node would refuse them.
    """
    settings, chosen = {setting.path: setting for setting in SETTINGS}, dict[str, str]()
    for text in given:
        name, sign, value = text.partition("=")
        if not sign:
            raise ConfigError(f"--set {text}: must be like link_bytes_per_second=100000")
        if name in _OWN:
            raise ConfigError(f"--set {name}: the lab chooses that itself")
        if name == "password_file" or name.startswith("tls."):
            raise ConfigError(f"--set {name}: the lab polls its nodes on loopback without a password or TLS")
        if name not in settings:
            close = difflib.get_close_matches(name, settings, n=1)
            hint = f"did you mean {close[0]}?" if close else "`everwrite serve --help` lists them"
            raise ConfigError(f"--set {name}: there is no such setting; {hint}")
        chosen[name] = value
    if chosen:
        with tempfile.TemporaryDirectory() as folder:
            file = Path(folder) / "node.toml"
            for place in plan.places.values():
                file.write_text(to_toml(plan.config(place, {})), encoding="utf-8")
                load(file, flags=chosen)
    return {settings[name].variable: value for name, value in chosen.items()}
