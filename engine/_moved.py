"""Import paths of earlier releases. Each one resolves lazily to the same module object as the current path."""

from __future__ import annotations

import importlib
import importlib.util
import sys
from importlib.machinery import ModuleSpec
from pathlib import Path
from types import CodeType, ModuleType
from typing import Any, Final

MOVED: Final = {
    "everwrite.backup": "everwrite.integrity.backup",
    "everwrite.crdt.kinds": "everwrite.types.table",
    "everwrite.database": "everwrite.api.database",
    "everwrite.discarded": "everwrite.bindings.discarded",
    "everwrite.faulty_files": "everwrite.fs.faulty_files",
    "everwrite.files": "everwrite.fs.files",
    "everwrite.memory_files": "everwrite.fs.memory_files",
    "everwrite.ordered_views": "everwrite.api.ordered_views",
    "everwrite.register_views": "everwrite.api.register_views",
    "everwrite.report": "everwrite.integrity.report",
    "everwrite.server.cli": "everwrite.server.tools.cmdline.cli",
    "everwrite.server.commands.rdb.footprint": "everwrite.server.commands.types.form_table",
    "everwrite.server.commands.rdb.types": "everwrite.server.commands.types.form_table",
    "everwrite.server.config": "everwrite.server.common.settings.config",
    "everwrite.server.node": "everwrite.server.runtime.node",
    "everwrite.server.node_config": "everwrite.server.common.settings.node_config",
    "everwrite.server.requests.conflicts": "everwrite.server.services.conflicts",
    "everwrite.server.requests.search": "everwrite.server.search",
    # A running node starts these two by name, also after the package was upgraded under it.
    "everwrite.server.resolver_worker": "everwrite.server.services.conflicts.resolver_worker",
    "everwrite.server.services.resolver_worker": "everwrite.server.services.conflicts.resolver_worker",
    "everwrite.server.tools.transfer.mirror_lists": "everwrite.server.commands.types.lists.export",
    "everwrite.server.tools.transfer.mirror_streams": "everwrite.server.commands.types.streams.export",
    "everwrite.siblings": "everwrite.bindings.siblings",
    "everwrite.snapshot": "everwrite.api.snapshot",
    "everwrite.stability": "everwrite.crdt.stability",
    "everwrite.version_vector": "everwrite.crdt.version_vector",
    "everwrite.watched_files": "everwrite.fs.watched_files",
    "everwrite.write_batch": "everwrite.bindings.write_batch",
}
# The packages of `everwrite.server` up to release 0.3. Their modules moved with them.
MOVED_PACKAGES: Final = {
    "auth": "commands.auth",
    "backup": "services.backup",
    "cluster_config": "control.config_sync",
    "cmdline": "tools.cmdline",
    "commands": "commands.handlers",
    "conf": "common.settings",
    "conflicts": "requests.conflicts",
    "connections": "requests.connections",
    "discovery": "services.discovery",
    "dns": "common.dns",
    "eviction": "requests.eviction",
    "failover": "control.region_health",
    "feed": "services.feed",
    "homes": "requests.homes",
    "inspection": "services.inspection",
    "labs": "tools.labs",
    "leases": "replication.leadership",
    "peers": "replication.protocol",
    "placement": "common.placement",
    "process": "common.process",
    "pubsub": "requests.pubsub",
    "quorum": "requests.quorum",
    "rdb": "commands.rdb",
    "reactor": "requests.reactor",
    "redis": "commands.resp",
    "replicator": "replication.replicator",
    "ring_control": "control.rings",
    "routing": "requests.routing",
    "scatter": "requests.scatter",
    "scripting": "commands.scripting",
    "server_commands": "services.admin",
    "sessions": "requests.sessions",
    "sink": "tools.sink",
    "standby": "control.database_moves",
    "subsystems": "runtime.subsystems",
    "traffic": "control.traffic",
    "transfer": "tools.transfer",
    "util": "common.util",
    "web": "services.web",
}
# The packages of release 0.5 whose modules are now in subfolders, or in or below the listed packages.
SPLIT_PACKAGES: Final[dict[str, tuple[str, ...]]] = {
    "crdt": ("types",),
    "feed": ("types",),
    "keys": ("types",),
    "replica": (),
    "server.commands.handlers": ("server.commands.types",),
    "server.commands.resp": ("server.commands.races",),
    "server.replication.protocol": (),
    "server.replication.replicator": (),
    "server.requests.conflicts": ("server.services.conflicts",),
    "server.requests.eviction": ("server.control.eviction",),
    "server.requests.quorum": ("server.requests.rpc", "server.requests.overload"),
    "server.requests.routing": ("server.requests.reactor",),
    "server.requests.search": ("server.search",),
    "server.services.web": (),
    "server.tools.cmdline": (),
    "server.tools.transfer": (),
}
_SERVER: Final = "everwrite.server."


def _folder_of(package: str) -> Path:
    top, *rest = package.split(".")
    # In an editable install, the server is not inside the engine's folder.
    root = importlib.import_module("everwrite.server" if top == "server" else "everwrite").__path__[0]
    return Path(root, *rest) if top == "server" else Path(root, top, *rest)


def _after_split(name: str) -> str | None:
    """The current path of a module that has left one of `SPLIT_PACKAGES`."""
    package, _, module = name.removeprefix("everwrite.").rpartition(".")
    if not name.startswith("everwrite.") or package not in SPLIT_PACKAGES or module.startswith("_"):
        return None
    files = (f"{module}.py", f"{module}.pyx")
    if any((_folder_of(package) / file).exists() for file in (*files, f"{module}/__init__.py")):
        return None
    for heir in (package, *SPLIT_PACKAGES[package]):
        folder = _folder_of(heir)
        for found in (path for file in files for path in folder.rglob(file)):
            return ".".join(["everwrite", heir, *found.relative_to(folder).with_suffix("").parts])
    return None


def current_path(name: str) -> str | None:
    """The import path that has replaced `name`, or None if `name` is not an old path."""
    if name in MOVED or not name.startswith(_SERVER):
        return MOVED.get(name) or _after_split(name)
    package, dot, module = name.removeprefix(_SERVER).partition(".")
    # `commands` is now the group around the old package, and its subpackages are not old paths.
    is_current = package == "commands" and ("." in module or (_folder_of("server.commands") / module).is_dir())
    if package not in MOVED_PACKAGES or is_current:
        return _after_split(name)
    path = f"{_SERVER}{MOVED_PACKAGES[package]}{dot}{module}"
    return current_path(path) or (path if importlib.util.find_spec(path) else None)


class _Importer:
    """Finder and loader of the old paths."""

    def find_spec(self, name: str, path: object = None, target: object = None) -> ModuleSpec | None:
        # Not derived from importlib.abc.Loader, whose import would slow down `import everwrite`.
        loader: Any = self
        current = current_path(name)
        return ModuleSpec(name, loader, origin=current) if current else None

    def create_module(self, spec: ModuleSpec) -> None:
        return None

    def exec_module(self, module: ModuleType) -> None:
        spec: Any = module.__spec__
        sys.modules[spec.name] = importlib.import_module(spec.origin)

    def get_code(self, name: str) -> CodeType | None:
        """Support `python -m OLD_PATH`."""
        spec: Any = importlib.util.find_spec(current_path(name) or name)
        code: CodeType | None = spec.loader.get_code(spec.name)
        return code


def install() -> None:
    """Make the old paths importable, ahead of any stale extension module that still has such a name."""
    sys.meta_path.insert(0, _Importer())


def submodule(package: str, name: str) -> ModuleType:
    """Resolve `package.name` for a package's `__getattr__`. Raises AttributeError unless it is an old path."""
    if current_path(f"{package}.{name}") is None:
        raise AttributeError(f"module {package!r} has no attribute {name!r}")
    return importlib.import_module(f"{package}.{name}")
